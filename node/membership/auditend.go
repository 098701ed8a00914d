package membership

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// lastReportWithin bounds how much longer a node takes to stop if no leader answers.
	lastReportWithin = 2 * time.Second
	// lastReportRounds is how often a control node asks the others: it may just have transferred leadership.
	lastReportRounds = 3
)

// ReportClosed tells the leader where the audit log ends, after Run has returned and the spool is closed. If
// that fails, the mesh does not know the end until the node runs again or leaves.
func (m *Membership) ReportClosed(ctx context.Context, end *iapmeshv1.AuditLogEnd) {
	last := m.lastReport.Load()
	if last == nil || m.Duplicate() != nil {
		return // no leader has accepted this process, so it must not speak for the node
	}
	report := proto.CloneOf(last)
	report.AuditLogEnd = end
	ctx, cancel := context.WithTimeout(ctx, lastReportWithin)
	defer cancel()
	others := slices.DeleteFunc(m.Leader.Candidates(),
		func(c leaderclient.ControlNode) bool { return c.NodeID == m.Identity.NodeID })
	for round := 1; ; round++ {
		if slices.ContainsFunc(others,
			func(c leaderclient.ControlNode) bool { return m.reportOnce(ctx, c, report) == nil }) {
			return
		}
		if !m.isControl() || len(others) == 0 || round == lastReportRounds ||
			wait.Sleep(ctx, leaderclient.RetryEvery) != nil {
			m.Logger.Info("no leader has heard where the audit log of this node ends")
			return
		}
	}
}

func (m *Membership) reportOnce(
	ctx context.Context, to leaderclient.ControlNode, report *iapmeshv1.NodeReport,
) error {
	client, err := m.Leader.Node(to)
	if err != nil {
		return err
	}
	stream, err := client.Report(ctx)
	if err != nil {
		return err
	}
	if err := stream.Send(&iapmeshv1.ReportRequest{Report: report}); err != nil {
		return err
	}
	_, err = stream.Recv()
	return err
}
