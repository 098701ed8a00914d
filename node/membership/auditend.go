package membership

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// lastReportWithin limits how long the final report delays a shutdown if no leader responds.
	lastReportWithin = 2 * time.Second
	// lastReportRounds is how many times a control node tries the other control nodes. It retries because it
	// may have just transferred leadership.
	lastReportRounds = 3

	// Timeout and retry interval for closing a deleted node's audit log. The node never runs again, so it must
	// retry now, for example during an election.
	closeDeletedWithin = 5 * time.Second
	closeDeletedEvery  = time.Second
)

// ReportClosed tells the leader where the audit log ends. Call it after Run has returned and the spool is
// closed. If it fails, the mesh does not learn the end until the node runs again or leaves.
func (m *Membership) ReportClosed(ctx context.Context, end *iapmeshv1.AuditLogEnd) {
	last := m.lastReportWithExports()
	if last == nil || m.Duplicate() != nil {
		return // no leader has accepted this process, so it must not report for the node
	}

	if !m.deletedInView() {
		within, cancel := context.WithTimeout(ctx, lastReportWithin)
		defer cancel()

		final := proto.CloneOf(last)
		final.AuditLogEnd = end
		if m.sendFinalReport(within, final) {
			return
		}
		if !m.askIfDeleted(within) { // the node may have been stopped before it learned of its deletion
			m.Logger.Info("stopping without a leader; the end of the audit log is reported after the next start")
			return
		}
	}

	// The end of the log does not matter for a node that is only an aggregator.
	if (m.isControl() || m.Identity.HasRole(keyring.RoleProxy)) && !m.closeDeletedLog(ctx, end) {
		m.Logger.Warn("the mesh has not confirmed where the audit log of this node ends: run iapmesh leave " +
			"before you delete its data directory")
	}
}

// sendFinalReport sends a trusted node's final report, and reports whether a leader accepted it.
func (m *Membership) sendFinalReport(ctx context.Context, final *iapmeshv1.NodeReport) bool {
	others := m.otherControlNodes()
	for round := 1; ; round++ {
		if slices.ContainsFunc(others,
			func(c leaderclient.ControlNode) bool { return m.reportOnce(ctx, c, final) == nil }) {
			return true
		}
		if !m.isControl() || len(others) == 0 || round == lastReportRounds ||
			wait.Sleep(ctx, leaderclient.RetryEvery) != nil {
			return false
		}
	}
}

func (m *Membership) reportOnce(
	ctx context.Context, to leaderclient.ControlNode, final *iapmeshv1.NodeReport,
) error {
	client, err := m.Leader.Node(to)
	if err != nil {
		return err
	}
	stream, err := client.Report(ctx)
	if err != nil {
		return err
	}
	if err := stream.Send(&iapmeshv1.ReportRequest{Report: final}); err != nil {
		return err
	}
	_, err = stream.Recv()
	return err
}

// isDeleted reports whether a node has left permanently, and not because of a restore. A node that may rejoin
// sends the end of its log with its join request instead: closing the log would make its departure permanent.
func isDeleted(n *keyring.Node) bool {
	return n != nil && n.State == keyring.NodeLeft && !n.LeftByRule() &&
		n.Reason != report.ReasonUnknownNode && n.Reason != keyring.ReasonLeftBehind
}

func (m *Membership) deletedInView() bool {
	v := m.Source.Load()
	return v != nil && isDeleted(v.Keyring.Node(m.Identity.NodeID))
}

func (m *Membership) askIfDeleted(ctx context.Context) bool {
	// Do not ask if this node is quarantined or revoked. This status request does not report that the node has
	// stopped serving, so it would withdraw the node's earlier confirmation that it has.
	if v := m.Source.Load(); v != nil {
		if own := v.Keyring.Node(m.Identity.NodeID); own != nil && !own.Trusted() {
			return false
		}
	}

	return m.anyControlNode(ctx, func(ctx context.Context, control leaderclient.ControlNode) bool {
		st, err := askStatusOf(ctx, m.Identity, m.Dialer, control)
		return err == nil && isDeleted(&keyring.Node{State: state.NodeStateOf(st.State), Reason: st.Reason})
	})
}

// closeDeletedLog sends the end of a deleted node's audit log, and reports whether the mesh has recorded it.
// The leader rejects a deleted node's reports, so this uses the same request as "iapmesh leave".
func (m *Membership) closeDeletedLog(ctx context.Context, end *iapmeshv1.AuditLogEnd) bool {
	ctx, cancel := context.WithTimeout(ctx, closeDeletedWithin)
	defer cancel()

	log := lastLog{id: m.Identity, dialer: m.Dialer, end: end}
	return m.anyControlNode(ctx, func(ctx context.Context, control leaderclient.ControlNode) bool {
		for range wait.NowAndTicks(ctx, closeDeletedEvery) {
			if resp, err := log.closeAt(ctx, control); err == nil && log.isClosedBy(resp.AuditLogEnd) {
				return true
			}
		}
		return false
	})
}

// anyControlNode calls f for all other control nodes concurrently, and reports whether a call returned true.
// The first such call cancels the others.
func (m *Membership) anyControlNode(
	ctx context.Context, f func(context.Context, leaderclient.ControlNode) bool,
) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var found atomic.Bool
	var calls sync.WaitGroup
	for _, control := range m.otherControlNodes() {
		calls.Go(func() {
			if f(ctx, control) {
				found.Store(true)
				cancel()
			}
		})
	}
	calls.Wait()
	return found.Load()
}

func (m *Membership) otherControlNodes() []leaderclient.ControlNode {
	return slices.DeleteFunc(m.Leader.Candidates(),
		func(c leaderclient.ControlNode) bool { return c.NodeID == m.Identity.NodeID })
}
