package gate

// anonymousGap is the audit gap reason for a request that exceeds the spool's share for anonymous requests.
const anonymousGap = "anonymous"

// anonymousRoom returns an error while anonymous requests have used up their share of the spool.
func (g *Gate) anonymousRoom() error {
	if s, ok := g.cfg.Spool.(anonymousShare); ok {
		return s.AdmitsAnonymous()
	}
	return nil
}

// checkShare treats an anonymous request as if the spool were full once anonymous requests have used up their
// share. It returns ErrNotRecorded, or counts a gap if the route serves without records. Call it right after
// begin.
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

// eventGapReason returns the audit gap reason for an event that was not recorded.
func (p *Permit) eventGapReason() string {
	if p.request.Caller.Session == nil && p.gate.anonymousRoom() != nil {
		return anonymousGap
	}
	return "event"
}
