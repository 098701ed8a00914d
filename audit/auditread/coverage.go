package auditread

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Control nodes before release 0.7 recorded less, so a search of the time before their upgrade has gaps.

// detailVersion is the detail key that holds the node's version in the first record of a run, since release
// 0.7.
const detailVersion = "version"

// selectsKind reports whether a query can return a record of one of the kinds.
func selectsKind(req *iapmeshv1.QueryRequest, kinds ...audit.Kind) bool {
	return req.Kind == "" || slices.Contains(kinds, audit.Kind(req.Kind))
}

// selectsControlRecords reports whether a query can return a record of an administrator's call or a join.
func selectsControlRecords(req *iapmeshv1.QueryRequest) bool {
	onlyRequests := req.Errors || req.RateLimited || req.Path != "" || req.RequestId != "" ||
		strings.HasPrefix(req.Text, "/")
	return !onlyRequests && selectsKind(req, auditfacts.KindChange, audit.KindAdmin, audit.KindJoin,
		audit.KindRevocation, audit.KindRotation)
}

// filtersBySource reports whether a query selects records by their source address.
func filtersBySource(req *iapmeshv1.QueryRequest) bool {
	_, addressErr := netip.ParseAddr(req.Text)
	_, networkErr := netip.ParsePrefix(req.Text)
	return req.SourceAddress != "" || addressErr == nil || networkErr == nil
}

// checkControlNodes reports what older control nodes did not record in the period of the search.
func (s *planning) checkControlNodes(ctx context.Context) {
	unrecorded := unrecordedByOldControlNodes(s.Request)
	if unrecorded == "" || s.NeverUpgraded {
		return
	}

	switch until, complete := s.oldRunsEnd(ctx); {
	case !until.IsZero():
		s.addGap("until %s, a control node ran an older release, which did not record %s", phrase.Time(until),
			unrecorded)
		s.ended = map[string]time.Time{s.Gaps[len(s.Gaps)-1]: until}
	case !complete:
		s.addGap("an aggregator did not respond, so it is unknown whether control nodes recorded %s for the "+
			"whole period", unrecorded)
	}
}

// unrecordedByOldControlNodes describes the information that a query selects but release 0.6 does not record.
// It returns "" if there is none.
func unrecordedByOldControlNodes(req *iapmeshv1.QueryRequest) string {
	if !selectsControlRecords(req) || req.Kind == string(audit.KindJoin) || req.Device != "" {
		return ""
	}

	var what []string
	byAdmin := strings.HasPrefix(req.User, "admin/") || strings.HasPrefix(req.Text, "admin/")
	refusals := req.Decision == audit.Deny && req.Route == "" && req.ProvisioningKey == "" ||
		req.Decision == "" && (byAdmin || filtersBySource(req))
	if refusals && selectsKind(req, audit.KindAdmin) {
		what = append(what, "refused administrative calls")
	}
	// With a source filter, the aggregators already report the changes that have no address.
	if req.Decision != audit.Deny && req.Kind == string(auditfacts.KindChange) && !filtersBySource(req) {
		what = append(what, "the source address of changes")
	}
	return strings.Join(what, " or ")
}

// searches reports whether the query covers a node's log.
func (s *planning) searches(n *iapmeshv1.Node) bool {
	req := s.Request
	return (req.Node == "" || req.Node == n.Id) && (req.Region == "" || req.Region == n.Region)
}

// oldRunsEnd returns when the last control node stopped running an older release, or the zero time if none
// ran one during the search period. Older releases are recognized by run records without a version.
func (s *planning) oldRunsEnd(ctx context.Context) (until time.Time, complete bool) {
	complete = true
	for _, n := range s.ControlNodes {
		if !s.searches(n) {
			continue
		}
		runs, answered := s.lookUp(ctx,
			&iapmeshv1.QueryRequest{Kind: string(audit.KindRun), Node: n.Id}, s.Aggregators)
		complete = complete && answered
		slices.SortFunc(runs, func(a, b audit.Record) int { return b.Time.Compare(a.Time) })

		end := time.Now() // the current run's record may not have arrived yet
		if isGone(n) {
			end = n.StateSince.AsTime()
		}
		for _, run := range slices.CompactFunc(runs, func(a, b audit.Record) bool { return a.Time.Equal(b.Time) }) {
			if run.Detail[detailVersion] == "" && s.overlaps(run.Time, end) && end.After(until) {
				until = end
			}
			end = run.Time
		}
	}
	return until, complete
}

// overlaps reports whether the period of the search includes any time between from and to.
func (s *planning) overlaps(from, to time.Time) bool {
	req := s.Request
	return (req.From == nil || req.From.AsTime().Before(to)) && (req.To == nil || from.Before(req.To.AsTime()))
}

func isGone(n *iapmeshv1.Node) bool {
	return n.State == iapmeshv1.NodeState_NODE_STATE_LEFT || n.State == iapmeshv1.NodeState_NODE_STATE_REVOKED
}

// HasShippedUntil reports whether a node's last report shows that the aggregators have all of its records
// before a time. If so, the node's silence does not affect a search that ends then. Either argument may be
// nil.
func HasShippedUntil(n *iapmeshv1.NodeStatus, to *timestamppb.Timestamp) bool {
	const margin = time.Minute + keyring.Skew // refusals are counted in memory for a minute
	return to != nil && n.GetReport() != nil && n.Report.SpoolDepth == 0 &&
		to.AsTime().Before(n.ReportedAt.AsTime().Add(-margin))
}

// HasBacklog reports whether a live node holds records that no aggregator is accepting. n may be nil.
func HasBacklog(n *iapmeshv1.NodeStatus) bool {
	return (n.GetLive() || n.GetLeader()) &&
		n.GetReport().GetAuditLagMs() > uint64(health.MaxAuditLag.Milliseconds())
}
