package proxy

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/proxy/drain"
)

// Relay forwards connections between other proxies and proxies with dial_out.
type Relay interface {
	drain.Forwarder
	// Leave tells the other proxies to use another relay, and waits a few seconds for them to do so.
	Leave(ctx context.Context)
}

// newSessions returns the sessions for which Leave waits.
func (p *Proxy) newSessions() *drain.Sessions {
	var forwarders []drain.Forwarder
	if p.cfg.Entrance != nil {
		forwarders = append(forwarders, p.cfg.Entrance)
	}
	if p.cfg.Relay != nil {
		forwarders = append(forwarders, p.cfg.Relay)
	}
	return drain.NewSessions(p.gate.CountConnections, forwarders...)
}

// Draining returns the number of open SSH, database, Kubernetes and TCP sessions, and how long they may still
// run. ok is false until Leave is called.
func (p *Proxy) Draining() (sessions int, left time.Duration, ok bool) {
	deadline, ok := p.sessions.Deadline()
	if !ok {
		return 0, 0, false
	}
	return p.sessions.Count(), time.Until(deadline), true
}

// warnOfStop tells a session's user when this proxy will close the session, until stop is called.
func (p *Proxy) warnOfStop(notify func(line string)) (stop func()) {
	return p.sessions.Warn(func(left time.Duration) {
		notify("iapmesh: A proxy is shutting down, and this connection will close in " +
			phrase.Duration(max(left.Round(time.Second), time.Second)) + ", at " +
			p.cfg.Now().Add(left).UTC().Format("15:04:05 UTC") + ". Finish your work, or connect again.")
	})
}
