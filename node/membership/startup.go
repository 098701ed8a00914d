package membership

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/cluster/followsource"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/state"
)

// A node that was off for longer than longDowntime waits up to stateWait for the current state, because its
// link to the control nodes, such as a VPN, may come up later than its link to the users.
const (
	longDowntime = 10 * time.Minute
	stateWait    = time.Minute
)

// answerWait is how long any starting node stays unready while the control nodes neither answer nor refuse.
const answerWait = 15 * time.Second

// AwaitsAnswer reports whether a starting node lacks the current state, and cannot tell yet whether the mesh
// has a leader. An overloaded machine looks like a cut link at first, so the first timeouts prove nothing.
func (m *Membership) AwaitsAnswer() bool {
	return time.Since(m.started) < answerWait && !m.hasCurrentState() && !m.Leader.KnowsNoLeader()
}

// hasCurrentState reports whether the node's view, or its copy of another control node's, is up to date.
func (m *Membership) hasCurrentState() bool {
	return m.noteCaughtUp() || m.Adopted != nil && isCurrent(m.Adopted)
}

// awaitsState reports whether the node was off for a long time, and is still waiting for the current state.
func (m *Membership) awaitsState() bool {
	until := m.waitUntil.Load()
	if until == nil {
		return false
	}

	if m.hasCurrentState() || !m.Now().Before(*until) {
		m.waitUntil.Store(nil)
		return false
	}
	return true
}

func isCurrent(f *state.Freshness) bool {
	age, known := f.AgeSinceStart()
	return known && age < followsource.StaleAfter
}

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

	if !isCurrent(m.Freshness) {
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
		if st := m.Source.StatusOverride(); st != nil && st.Evicted() {
			return
		}
		if !m.CatchingUp() && !m.awaitsState() {
			return
		}
	}
}
