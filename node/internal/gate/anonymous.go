package gate

// anonymousGap is the reason of a gap for a request beyond the anonymous share of the spool.
const anonymousGap = "anonymous"

// anonymousRoom returns an error while anonymous requests have used up their share of the spool.
func (g *Gate) anonymousRoom() error {
	if s, ok := g.cfg.Spool.(anonymousShare); ok {
		return s.AdmitsAnonymous()
	}
	return nil
}

// checkShare treats an anonymous request beyond the share as if the spool were full: it returns
// ErrNotRecorded, or counts a gap if the route serves without records. Call it right after begin.
func (t *trail) checkShare() error {
	if t.held.Actor.Subject != "" {
		return nil
	}
	err := t.gate.anonymousRoom()
	if err == nil {
		return nil
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	t.gate.records.Put(t.held)
	t.held = nil
	t.fail(err, anonymousGap, false)
	return t.err
}

// eventGapReason returns the reason of the gap for an event that was not recorded.
func (p *Permit) eventGapReason() string {
	if p.request.Caller.Session == nil && p.gate.anonymousRoom() != nil {
		return anonymousGap
	}
	return "event"
}
