package membership

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/followsource"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// CatchingUp reports whether the mesh has a leader, but this node's view has not been current since the node
// started. The view may then lack revocations that were committed while the node was down. Without a leader
// there is nothing to wait for, so CatchingUp reports false.
func (m *Membership) CatchingUp() bool {
	if m.noteCaughtUp() {
		return false
	}

	// Until the first search for the leader has ended, any control node's response suggests that there is one.
	lastHeard := m.LastAnswer()
	if at := m.statusAnswered.Load(); lastHeard.IsZero() && at != nil {
		lastHeard = *at
	}
	return time.Since(lastHeard) < trustedFor && !m.Leader.InOutage()
}

// noteCaughtUp reports whether the view is current, or has been at an earlier call.
func (m *Membership) noteCaughtUp() bool {
	if m.caughtUp.Load() {
		return true
	}

	age, known := m.Freshness.AgeSinceStart()
	if !known || age >= followsource.StaleAfter {
		return false
	}
	m.caughtUp.Store(true)
	return true
}

// awaitCatchUp delays a starting node's first requests while it is catching up, for at most startWithin. Not
// every load balancer checks readiness, but a node that the leader cannot reach must still serve eventually.
func (m *Membership) awaitCatchUp(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, startWithin)
	defer cancel()

	for range wait.NowAndTicks(ctx, startLook) {
		if st := m.Source.StatusOverride(); st != nil && st.Evicted() || !m.CatchingUp() {
			return
		}
	}
}
