package auditread

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/auditfacts"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Releases before 0.7 limit search results in two ways. Their aggregators filter only by a record's top-level
// fields, which an upgrade fixes for all records. Their control nodes record less, which is permanent.

// The maximum numbers of nodes and keys to list in a message.
const (
	listedNodes = 3
	listedKeys  = 10
)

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

// checkAggregators reports what older aggregators omit, and rewrites the query so that they can run it.
func (s *planning) checkAggregators() {
	var old []string
	for _, a := range s.Aggregators {
		if !isCurrent(a.Node) {
			old = append(old, a.Node.Name)
		}
	}
	if len(old) == 0 {
		return
	}

	req, who := s.Request, nodesRun("aggregator", old)
	if missed := missedByOldAggregators(req); len(missed) > 0 {
		s.addGap("%s an older release, so the answer may lack: %s", who, strings.Join(missed, "; "))
	}
	if others := slices.Concat(req.ProvisioningKeys, req.TextKeys); len(others) > 0 {
		s.addGap("%s an older release and cannot search for all keys of a name: also search for the IDs %s",
			who, phrase.Some(others, listedKeys))
	}

	if req.Kind == string(auditfacts.KindChange) {
		req.Kind = string(audit.KindAdmin)
	}
}

// missedByOldAggregators lists the records that a query should select, but that release 0.6 does not find.
func missedByOldAggregators(req *iapmeshv1.QueryRequest) (missed []string) {
	add := func(applies bool, what string) {
		if applies {
			missed = append(missed, what)
		}
	}
	control, bySource := selectsControlRecords(req), filtersBySource(req)
	byName := req.Text != "" && !bySource && !looksLikeID(req.Text) && req.Text[0] != '/'
	byKey := req.ProvisioningKey != "" || byName && !strings.ContainsAny(req.Text, "@/")
	byUser := req.User != "" || byName && strings.ContainsAny(req.Text, "@/")
	ofRequest := byKey || byUser || bySource || req.Device+req.SessionId+req.Path != ""

	add(req.Kind == string(auditfacts.KindChange), "rotations, revocations and joins")
	add(byKey && control, "the issue, rotation and revocation of keys, and joins")
	add(byKey, "keys that a restore removed")
	add(byKey && selectsKind(req, audit.KindDecision), "calls with a revoked key")
	add(byUser && control, "changes that were made to the user")
	add(bySource && control, "joins and changes from this address")
	add(ofRequest && req.Decision == "" && selectsKind(req, audit.KindOutcome),
		"the status and size of slow or failed requests")
	add(req.Route != "" && control && req.Decision == "", "changes to the route")
	add(req.Decision != "" && control && selectsKind(req, audit.KindJoin), "joins")
	add(req.Decision == audit.Deny && selectsKind(req, audit.KindRefusals), "counted refusals")
	return missed
}

// checkControlNodes reports what older control nodes did not record in the period of the search.
func (s *planning) checkControlNodes(ctx context.Context) {
	unrecorded := unrecordedByOldControlNodes(s.Request)
	if unrecorded == "" {
		return
	}

	var old []string
	for _, n := range s.ControlNodes {
		if s.searches(n) && !isGone(n) && !isCurrent(n) {
			old = append(old, n.Name)
		}
	}
	if len(old) > 0 {
		s.addGap("%s an older release, which does not record %s", nodesRun("control node", old), unrecorded)
		return
	}
	if s.NeverUpgraded {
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

// nodesRun returns the start of a sentence, such as "aggregator a runs" or "aggregators a, b run".
func nodesRun(role string, names []string) string {
	verb := " run"
	if len(names) == 1 {
		verb = " runs"
	}
	return phrase.Noun(len(names), role) + " " + phrase.Some(names, listedNodes) + verb
}

// HasShippedUntil reports whether a node's last report shows that the aggregators have all of its records
// before a time. If so, the node's silence does not affect a search that ends then. Either argument may be
// nil.
func HasShippedUntil(n *iapmeshv1.NodeStatus, to *timestamppb.Timestamp) bool {
	const margin = time.Minute + keyring.Skew // refusals are counted in memory for a minute
	return to != nil && n.GetReport() != nil && n.Report.SpoolDepth == 0 &&
		to.AsTime().Before(n.ReportedAt.AsTime().Add(-margin))
}
