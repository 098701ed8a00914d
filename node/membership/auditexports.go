package membership

import (
	"google.golang.org/protobuf/proto"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// lastReportWithExports returns the last report that a leader acknowledged, or nil if there is none. It
// refreshes the state of the audit exports, because a stopped aggregator has since delivered, or failed to
// deliver, its last records.
func (m *Membership) lastReportWithExports() *iapmeshv1.NodeReport {
	last := m.lastReport.Load()
	if len(last.GetAuditExports().GetExports()) == 0 {
		return last
	}

	last = proto.CloneOf(last)
	last.AuditExports = m.Describe().AuditExports
	return last
}
