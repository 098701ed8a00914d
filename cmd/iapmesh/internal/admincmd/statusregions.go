package admincmd

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxNodesInSummary is how many nodes the status of a large mesh lists above the table of regions.
const maxNodesInSummary = 20

// statusFlags holds the flags that select which nodes the status command shows.
type statusFlags struct {
	nodes  bool
	region string
}

// statusRequest returns a request for only the data that the output shows. JSON and -o wide use the full
// status.
func statusRequest(c *cli.Context, f statusFlags) *iapmeshv1.GetStatusRequest {
	if c.Output != "table" || c.Wide {
		return &iapmeshv1.GetStatusRequest{Region: f.region}
	}
	return &iapmeshv1.GetStatusRequest{OmitGone: true, Region: f.region,
		Summary: f.region != "" || !f.nodes}
}

// showStatus prints a status with the nodes selected by the flags.
func showStatus(c *cli.Context, s *iapmeshv1.Status, f statusFlags) error {
	l := listStatus(c, s)
	switch {
	case f.region != "":
		l.items = slices.DeleteFunc(l.items, func(i *item) bool { return statusIn(i).Node.Region != f.region })
		s.Nodes = slices.DeleteFunc(s.Nodes, func(n *iapmeshv1.NodeStatus) bool { return n.Node.Region != f.region })
		l.below = nil
		if len(s.Nodes) == 0 {
			return cli.Hint(fault.New(fault.NotFound, "region %q has no nodes", f.region),
				"To see the regions: iapmesh status")
		}
	case len(s.Regions) > 0 && !s.WithoutLeader:
		summarizeRegions(l, s)
	}
	return printListing(c, l)
}

func statusIn(i *item) *iapmeshv1.NodeStatus {
	return i.answer.(cli.JSONMessage).Message.(*iapmeshv1.NodeStatus)
}

// summarizeRegions shortens the list of nodes and adds a table of regions. Both list unhealthy entries first.
func summarizeRegions(l *listing, s *iapmeshv1.Status) {
	slices.SortStableFunc(l.items, func(a, b *item) int { return cmp.Compare(nodeRank(statusIn(a)), nodeRank(statusIn(b))) })
	l.items = l.items[:min(len(l.items), maxNodesInSummary)]

	regions := slices.SortedStableFunc(slices.Values(s.Regions), func(a, b *iapmeshv1.RegionStatus) int {
		return cmp.Compare(health.RegionRank(a), health.RegionRank(b))
	})
	others := -len(l.items)
	for _, r := range regions {
		others += int(r.Nodes)
	}

	cutOff := map[string]bool{} // by region; a summary includes every node that is not reporting
	for _, n := range s.Nodes {
		if n.CutOff && cli.HasRole(n.Node, iapmeshv1.Role_ROLE_PROXY) {
			cutOff[n.Node.Region] = true
		}
	}

	nodes, below := *l, l.below
	nodes.below = []string{fmt.Sprintf("not shown: %s (iapmesh status --nodes, or --region REGION)",
		phrase.Count(others, "other node")), ""}
	l.table = func(t *cli.Table) {
		nodes.draw(t)
		t.Head("REGION", "STATE", "NODES UP", "BEHIND", "SESSIONS", "REQUESTS/S")
		for _, r := range regions {
			t.Row(r.Name, regionCell(r, cutOff[r.Name]), fmt.Sprintf("%d of %d", r.Up, r.Nodes), r.Behind, r.Sessions,
				fmt.Sprintf("%.1f", r.RequestsPerSecond))
		}
		for _, line := range below {
			t.Styled(cli.Dim, "%s", line)
		}
	}
}

// nodeRank returns a sort key that puts unhealthy nodes first, and control nodes and aggregators before
// proxies.
func nodeRank(n *iapmeshv1.NodeStatus) (rank int) {
	if health.Answers(n) && !n.Unreached && !health.IsDraining(n) {
		rank = 2
	}
	if !cli.HasRole(n.Node, iapmeshv1.Role_ROLE_CONTROL) && !cli.HasRole(n.Node, iapmeshv1.Role_ROLE_AGGREGATOR) {
		rank++
	}
	return rank
}

func regionCell(r *iapmeshv1.RegionStatus, cutOff bool) cli.Cell {
	switch {
	case r.Proxies == 0:
		return cli.Cell{Text: "no proxy"}
	case r.Serving == 0 && cutOff:
		return cli.Cell{Text: "running, but cut off", Style: cli.Red}
	case r.Serving == 0:
		return cli.Cell{Text: "down", Style: cli.Red}
	case r.Serving < r.Proxies:
		return cli.Cell{Text: fmt.Sprintf("%d of %d proxies serve", r.Serving, r.Proxies), Style: cli.Yellow}
	}
	return cli.Cell{Text: "serves", Style: cli.Green}
}
