package robustness_test

import (
	"fmt"
	"slices"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// absences are the ways in which a node can miss a block for a long time, with their durations.
var absences = map[string]time.Duration{"cut": 24*time.Hour + time.Minute, "off": 3 * 24 * time.Hour}

// startupWait is the longest time that a node waits for the current state after it was off.
const startupWait = time.Minute

// stayAway blocks a user while a proxy is "off" for days or "cut" off for a day. That proxy must not serve the
// user afterwards, although it cannot hear of the block. The arguments are the node and the kind of absence.
//
// It must be the last step, because most credentials expire meanwhile.
func (c *cluster) stayAway(args []string) error {
	c.must(c.settle(nil))
	m := c.nodeFor(args[0], nil)
	if m == nil || !m.isProxy() {
		return errNotApplicable
	}
	if m.isControl() && c.etcd == nil {
		c.awaitVoters()
	}

	c.mesh.SyncProviderClock()
	browsers, err := c.newSessions(2)
	if err != nil {
		return err
	}
	victim, bystander := c.accountAt(openPath, browsers[0].user), c.accountAt(openPath, browsers[1].user)

	c.setCut(m, true)
	if args[1] == "off" {
		c.kill(m)
	}
	c.finishRevocation(c.beginRevocation("block", browsers[0]))
	c.skipTime(absences[args[1]])

	// The rest of the mesh was healthy, and must not have become stale.
	for _, other := range c.servingProxies() {
		if other != m {
			c.eventually("liveness", func() error { return bystander.try(c.t.Context(), other) })
		}
	}

	if !m.up {
		c.must(c.restart([]string{m.Name}))
	}
	for _, wait := range []time.Duration{0, startupWait} {
		c.mesh.Drift(wait)
		if victim.try(c.t.Context(), m) == nil {
			c.t.Fatalf("safety: %s serves the %s more than a day after the block", m.nodeName(), victim)
		}
		if m.ready() == nil {
			c.t.Fatalf("safety: %s is ready with a state that is more than a day old", m.nodeName())
		}
	}

	c.setCut(m, false)
	c.eventually("liveness", func() error {
		if victim.try(c.t.Context(), m) == nil {
			c.t.Fatalf("safety: %s serves the %s while it catches up", m.nodeName(), victim)
		}
		return bystander.try(c.t.Context(), m)
	})
	return nil
}

// skipTime moves all clocks forward, and waits until the reachable control nodes have valid certificates.
func (c *cluster) skipTime(d time.Duration) {
	c.mesh.Drift(d)
	markUnspecified(c.model.filter(func(cred *credential) bool { return cred.kind != adminProfile }))

	c.eventually("liveness", func() error {
		status, err := c.mesh.TryStatus()
		for _, m := range c.reachableControls() {
			if !slices.ContainsFunc(status.GetNodes(), func(n *iapmeshv1.NodeStatus) bool {
				return n.Node.Id == m.id() && n.Report.GetCertificateExpiresAt().AsTime().After(c.mesh.Now())
			}) {
				return fmt.Errorf("%s has not renewed its certificate (status error: %w)", m.nodeName(), err)
			}
		}
		return nil
	})
}
