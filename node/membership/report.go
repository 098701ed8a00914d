package membership

import (
	"context"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	saveFreshEvery = report.IdleEvery
	awaitAgeEvery  = 100 * time.Millisecond
	duplicateRetry = 5 * time.Second
	// AnswerWithin is how long a node waits for another node's response before considering it unresponsive.
	AnswerWithin = 5 * time.Second
)

// ClockOffset returns how far this node's clock is ahead of the leader's, or 0 if that is unknown.
func (m *Membership) ClockOffset() time.Duration {
	if clock := m.leaderClock.Load(); clock != nil {
		return -clock.Ahead(m.Now())
	}
	return 0
}

// WrongClock reports whether this node's clock is so far from the leader's that it may reject valid sessions.
func (m *Membership) WrongClock() bool { return m.ClockOffset().Abs() > keyring.Skew }

// LastAnswer returns when a leader last acknowledged a report, or the zero time if none has.
func (m *Membership) LastAnswer() time.Time {
	if at := m.answered.Load(); at != nil {
		return *at
	}
	return time.Time{}
}

// LeaderSilence returns how long this node has been without a leader, or false if that is unknown. It equals
// the age of the view, unless the node cannot reach the leader but follows a control node that can.
func (m *Membership) LeaderSilence() (time.Duration, bool) {
	age, known := m.Freshness.Age()
	if known && time.Since(m.LastAnswer())-age > trustedFor {
		if silence, ok := m.Freshness.SinceLeader(); ok {
			return max(age, silence), true
		}
	}
	return age, known
}

// report streams this node's reports to the current leader, reconnecting when the leader changes. On control
// nodes, the responses also determine the age of the view; other nodes get it from the node that they follow.
// This loop also drives leader discovery for the rest of the node.
func (m *Membership) report(ctx context.Context) error {
	for ctx.Err() == nil {
		err := m.Leader.Track(ctx, m.reportTo)
		if ctx.Err() != nil {
			break
		}

		m.Quiet.Debug("the status report stream to the leader ended", "error", err)
		pause := leaderclient.RetryEvery
		if fault.Is(err, fault.Conflict) {
			m.setDuplicate(err)
			if m.Votes != nil && m.Votes() {
				// A virtual machine was resumed from a memory snapshot. Exit, because the next process does not vote
				// until the leader accepts its reports.
				return err
			}
			pause = duplicateRetry
		}
		_ = wait.Sleep(ctx, pause)
	}
	return nil
}

// reportTo sends reports to one leader until the stream breaks. It always returns an error.
func (m *Membership) reportTo(
	ctx context.Context, c iapmeshv1.MeshServiceClient, found func(), o ...grpc.CallOption,
) error {
	return report.Reporter{
		Describe: m.Describe, Changed: m.Source.Changed, Leader: m.knownLeader, Nodes: m.meshSize, Now: m.Now,
		Control: m.isControl(), Patience: m.Leader.Patience,
		Answered: func(asked time.Time, whole *iapmeshv1.NodeReport, resp *iapmeshv1.ReportResponse) {
			m.lastReport.Store(whole)
			m.accept(asked, resp)
			found()
		},
	}.Run(ctx, c, o...)
}

func (m *Membership) knownLeader() (id string) {
	if m.Leader.Leader != nil {
		id, _ = m.Leader.Leader()
	}
	return id
}

func (m *Membership) meshSize() int {
	if m.Leader == nil || m.Leader.Nodes == nil {
		return 0
	}
	return m.Leader.Nodes()
}

func (m *Membership) accept(asked time.Time, resp *iapmeshv1.ReportResponse) {
	now := time.Now()
	m.answered.Store(&now)
	m.Freshness.LeaderAnswered(asked)
	if clock := txn.MeasureClock(resp.GetClock()); clock != nil {
		m.leaderClock.Store(clock)
	}
	m.setDuplicate(nil)
	if resp.GetExpired() {
		wait.Signal(m.expired)
	}
	if pong := resp.GetPong(); m.isControl() && !pong.GetStale() {
		m.Freshness.Answered(asked, state.RevisionOf(pong.GetRevision()),
			time.Duration(pong.GetAgeMs())*time.Millisecond)
	}
	m.noteCaughtUp()
}

// keepFreshness saves the age of the view periodically and at shutdown. It does so during an outage too,
// because the file also tells the next process how long the node was off. It is a separate task so that
// reports continue, and can mention the problem, while the disk hangs.
func (m *Membership) keepFreshness(ctx context.Context) error {
	for range wait.NowAndTicks(ctx, awaitAgeEvery) {
		if m.saveFreshness() {
			break
		}
	}
	for range wait.Ticks(ctx, saveFreshEvery) {
		m.saveFreshness()
	}

	m.saveFreshness()
	return nil
}

// saveFreshness writes the age of the view to disk, and reports whether there was an age to write. It writes
// nothing while the node waits for the current state, or a second restart would skip the wait.
func (m *Membership) saveFreshness() bool {
	if m.awaitsState() {
		return false
	}
	data := m.Freshness.Save()
	if data == nil {
		return false
	}

	if err := identity.WriteFile(m.Identity.Path(freshnessFile), data); err != nil {
		m.Quiet.Warn("could not save the age of the view", "error", err)
	}
	return true
}

// Duplicate returns Conflict if the leader has rejected this process because another process is running as
// the same node. That happens if the data directory or virtual machine was copied. The leader accepts reports
// only from the first process. The second process serves no requests, uploads its audit log, and keeps
// retrying.
func (m *Membership) Duplicate() error {
	if st := m.duplicate.Load(); st != nil {
		return fault.New(fault.Conflict, "%s", st.Reason)
	}
	return nil
}

// setDuplicate records whether the leader considers this process a duplicate. refused is nil if the leader
// accepts its reports.
func (m *Membership) setDuplicate(refused error) {
	before := m.duplicate.Load()
	switch {
	case refused == nil && before != nil:
		m.duplicate.Store(nil)
		m.Logger.Info("the other process with this node's identity has exited; serving requests again")
	case refused != nil && before == nil:
		m.answered.Store(nil)
		m.duplicate.Store(&state.MembershipStatus{Node: m.Identity.NodeID, State: keyring.NodeQuarantined,
			Reason: refused.Error(), Since: time.Now()})
		m.Logger.Error("this process refuses all requests", "reason", refused)
	default:
		return
	}
	wait.Signal(m.duplicateChanged)
}
