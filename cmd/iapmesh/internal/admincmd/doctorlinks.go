package admincmd

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// withoutLinkSymptoms drops the findings that a node cannot be reached, if every node that has tried is behind
// a cut link. The link has its own finding. s may be nil.
func withoutLinkSymptoms(checks []*iapmeshv1.Check, s *iapmeshv1.Status) []*iapmeshv1.Check {
	cut := map[[2]string]bool{}
	for _, l := range s.GetLinks().GetLinks() {
		cut[[2]string{l.From, l.To}] = l.State == iapmeshv1.LinkState_LINK_STATE_CUT
	}

	regionOf := map[string]string{} // by the reference to a node in Check.Objects
	for _, n := range s.GetNodes() {
		if !gone(n.Node) {
			regionOf[diag.Node.Ref(n.Node.Id)] = n.Node.Region
			regionOf[diag.Upstream.Ref(upstream.NodeURL+n.Node.Name)] = n.Node.Region
		}
	}

	connects := []string{diag.CheckUpstream, diag.CheckAggregator, diag.CheckGossipPort, diag.CheckUserPort}
	return slices.DeleteFunc(slices.Clone(checks), func(c *iapmeshv1.Check) bool {
		target := slices.IndexFunc(c.Objects, func(ref string) bool { return regionOf[ref] != "" })
		if c.Result != iapmeshv1.CheckResult_CHECK_RESULT_FINDING || !slices.Contains(connects, c.Code) ||
			target < 0 || len(c.Nodes) == 0 {
			return false
		}

		return !slices.ContainsFunc(c.Nodes, func(checker string) bool {
			from, _, _ := strings.Cut(checker, "/") // REGION/NAME
			return !cut[[2]string{from, regionOf[c.Objects[target]]}]
		})
	})
}
