package membership

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/internal/report"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	saveFreshEvery = report.IdleEvery - report.LookEvery
	awaitAgeEvery  = 100 * time.Millisecond
	duplicateRetry = 5 * time.Second
	// AnswerWithin is how long a node waits for an answer of another one before it counts as silent.
	AnswerWithin = 5 * time.Second
)

// ClockOffset is how far this node's clock is ahead of the leader's; 0 if that is not known.
func (m *Membership) ClockOffset() time.Duration {
	if clock := m.leaderClock.Load(); clock != nil {
		return -clock.Ahead(m.Now())
	}
	return 0
}

// LastAnswer is when a leader last answered a report; zero: never.
func (m *Membership) LastAnswer() time.Time {
	if at := m.answered.Load(); at != nil {
		return *at
	}
	return time.Time{}
}

// report tells the leader what this node serves, to one leader after another. On control nodes, the answers
// say how old the view is; other nodes ask the node that they follow. This is also the node's shared search
// for the leader.
func (m *Membership) report(ctx context.Context) error {
	for ctx.Err() == nil {
		err := m.Leader.Track(ctx, m.reportTo)
		if ctx.Err() != nil {
			break
		}
		m.Quiet.Debug("report stream ended", "error", err)
		pause := leaderclient.RetryEvery
		if fault.Is(err, fault.Conflict) {
			m.setDuplicate(err)
			if m.Votes != nil && m.Votes() {
				// A virtual machine was resumed with its memory. The process that starts next does not vote before the
				// leader accepts its reports.
				return err
			}
			pause = duplicateRetry
		}
		_ = wait.Sleep(ctx, pause)
	}
	return nil
}

// reportTo reports to one leader until the stream breaks, which it always returns as an error.
func (m *Membership) reportTo(
	ctx context.Context, c iapmeshv1.MeshServiceClient, found func(), o ...grpc.CallOption,
) error {
	var saved time.Time
	countStream := sync.OnceFunc(func() { m.streams.Add(1) })
	return report.Reporter{
		Describe: m.Describe, Changed: m.Source.Changed, Leader: m.knownLeader, Nodes: m.meshSize, Now: m.Now,
		Control: m.isControl(), Patience: m.Leader.Patience,
		Answered: func(asked time.Time, whole *iapmeshv1.NodeReport, resp *iapmeshv1.ReportResponse) {
			m.lastReport.Store(whole)
			m.accept(asked, resp)
			found()
			countStream()
			if time.Since(saved) >= saveFreshEvery {
				saved = time.Now()
				wait.Signal(m.fresh)
			}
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
}

// keepFreshness is a task of its own, so that reports go on while the disk hangs, and say so.
func (m *Membership) keepFreshness(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.fresh:
			m.saveFreshness(ctx)
		}
	}
}

// saveFreshness waits until the age of the view is known, which on a new node can be after its first report.
// A node that restarts without the file cannot tell when it lost the leader.
func (m *Membership) saveFreshness(ctx context.Context) {
	data := m.Freshness.Save()
	for data == nil {
		if wait.Sleep(ctx, awaitAgeEvery) != nil {
			return
		}
		data = m.Freshness.Save()
	}

	if err := identity.WriteFile(m.Identity.Path(freshnessFile), data); err != nil {
		m.Quiet.Warn("could not save the age of the view", "error", err)
	}
}

// Duplicate says that another process runs as this node, because its data directory or its virtual
// machine was copied. The leader accepts the reports of the first one only. The second one serves nobody,
// uploads its audit log, and asks again. Nil: the leader has not refused this process.
func (m *Membership) Duplicate() error {
	if st := m.duplicate.Load(); st != nil {
		return fault.New(fault.Conflict, "%s", st.Reason)
	}
	return nil
}

// setDuplicate takes the leader's answer: refused is nil if it accepts the reports of this process.
func (m *Membership) setDuplicate(refused error) {
	before := m.duplicate.Load()
	switch {
	case refused == nil && before != nil:
		m.duplicate.Store(nil)
		m.Logger.Info("the other process that ran as this node has ended: this one serves again")
	case refused != nil && before == nil:
		m.answered.Store(nil)
		m.duplicate.Store(&state.MembershipStatus{Node: m.Identity.NodeID, State: keyring.NodeQuarantined,
			Reason: refused.Error(), Since: time.Now()})
		m.Logger.Error("this process serves nobody", "reason", refused)
	default:
		return
	}
	wait.Signal(m.duplicateChanged)
}
