package disruption

import (
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/feature"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// copyLagShownAfter is how long an aggregator runs before its report lists the aggregators whose records it
	// has not copied: a minute, and the interval between reports.
	copyLagShownAfter = 65 * time.Second
	// uploadsStuckAfter is how long records wait for an aggregator before they no longer count as in transit.
	uploadsStuckAfter = 10 * time.Second
)

// auditCopies objects to erasing an aggregator unless a running aggregator that stays has its records.
func (o outage) auditCopies() (objections []Objection) {
	others := where(withRole(o.members, iapmeshv1.Role_ROLE_AGGREGATOR), not(o.isErased))
	running := where(others, runsAggregator)
	replicates := slices.Contains(o.status.Compatibility.GetFeaturesInUse(), feature.AuditStore)

	for _, n := range withRole(o.erased, iapmeshv1.Role_ROLE_AGGREGATOR) {
		copying := where(running, func(other node) bool { return !lagsBehind(other, n) })
		objection := Objection{Code: AuditRecords}
		switch {
		case len(running) == 0:
			objection.Text = noOtherAggregator(others)
		case !replicates:
			objection.Text = "the aggregators do not replicate them. First upgrade the control nodes."
		case slices.ContainsFunc(copying, showsCopyLag) && !vanished(n):
			continue
		case !runsAggregator(n):
			objection.Unsure = true
			objection.Text = fmt.Sprintf("it is down. Start it, or run iapmesh delete node %s, which compares "+
				"the copies.", n.Node.Name)
		case len(copying) > 0:
			objection.Unsure = true
			objection.Text = "the other aggregators have only just started. Try again in a minute."
		default:
			objection.Text = fmt.Sprintf("copying them to %s is behind. Wait until iapmesh status no longer "+
				"warns about that.", names(running))
		}

		objection.Text = onlyCopy(n) + objection.Text
		objections = append(objections, objection)
	}
	return objections
}

func onlyCopy(n node) string {
	return "Aggregator " + n.Node.Name + " may have the only copy of audit records, because "
}

func noOtherAggregator(down []node) string {
	if len(down) == 0 {
		return "no other aggregator stays. Add another aggregator first."
	}
	return "these aggregators are down: " + names(down) + ". Start one of them first."
}

// runsAggregator reports whether an aggregator is running, and has the role in its node.yaml.
func runsAggregator(n node) bool {
	return health.Answers(n) && !n.Node.AuditLogEnd.GetClosed() &&
		slices.Contains(n.Report.GetRoles(), iapmeshv1.Role_ROLE_AGGREGATOR)
}

func lagsBehind(copier, source node) bool {
	isSource := func(u *iapmeshv1.UncopiedAggregator) bool { return u.NodeId == source.Node.Id }
	return slices.ContainsFunc(copier.Report.GetUncopiedAggregators(), isSource)
}

// showsCopyLag reports whether an aggregator has run for long enough to report that it lags behind.
func showsCopyLag(n node) bool {
	return n.Report.GetClock().AsTime().Sub(n.Report.GetStartedAt().AsTime()) >= copyLagShownAfter
}

// vanished reports whether a node has stopped reporting without a clean shutdown. It may have gone on
// writing or storing records behind a cut link.
func vanished(n node) bool { return !n.Live && !n.Leader && !n.Node.AuditLogEnd.GetClosed() }

// unsentRecords objects to erasing a node whose own records may not have reached an aggregator.
func (o outage) unsentRecords() (objections []Objection) {
	aggregators := withRole(o.members, iapmeshv1.Role_ROLE_AGGREGATOR)
	canUpload := slices.ContainsFunc(aggregators, runsAggregator)

	for _, n := range o.erased {
		end := n.Node.AuditLogEnd
		stuck := time.Duration(n.Report.GetAuditLagMs())*time.Millisecond >= uploadsStuckAfter
		unsent := end.GetStored() < end.GetSize() && (stuck || !canUpload || end.GetClosed())

		objection := Objection{Code: UnsentRecords,
			Text: "Node " + n.Node.Name + " has audit records that no aggregator has received. "}
		switch {
		case o.status.WithoutLeader && n.Live, !verify.MakesDecisions(n.Node):
			continue
		case o.status.WithoutLeader, !unsent && vanished(n):
			objection.Unsure = true
			objection.Text = "Node " + n.Node.Name + " is not reporting, and may have audit records that no " +
				"aggregator has received. Unless its disk is lost, start or reconnect it first."
		case !unsent:
			continue
		case len(aggregators) == 0:
			objection.Text += "Add an aggregator first."
		case health.IsUp(n) || health.IsDraining(n):
			objection.Text += "Keep it running until an aggregator has them."
		default:
			objection.Text += "Start it, so that it can upload them."
		}
		objections = append(objections, objection)
	}
	return objections
}
