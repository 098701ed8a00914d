package gate

// anonymousGap is the audit gap reason for a request that exceeds the spool's share for anonymous requests.
const anonymousGap = "anonymous"

// checkShare treats an anonymous request as if the spool were full once anonymous requests have used up their
// share. It returns ErrNotRecorded, or counts a gap if the route serves without records. Call it right after
// begin.
func (t *trail) checkShare() error {
	if t.held.Actor.Subject != "" {
		return nil
	}
	err := t.gate.cfg.Spool.AdmitsAnonymous()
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
	if p.request.Caller.Session == nil && p.gate.cfg.Spool.AdmitsAnonymous() != nil {
		return anonymousGap
	}
	return "event"
}
