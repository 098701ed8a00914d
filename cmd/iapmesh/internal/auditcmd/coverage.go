package auditcmd

import (
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// planSearch resolves the key names in a search, and determines what the results may be missing.
func planSearch(
	ctx context.Context, c *cli.Context, status *iapmeshv1.Status, aggregators []*iapmeshv1.Node,
	req *iapmeshv1.QueryRequest,
) (*auditread.Plan, error) {
	planner := auditread.Planner{
		NeverUpgraded: status.Compatibility.GetCreatedAfterPreviousRelease(),
		Keys: func(ctx context.Context) ([]*iapmeshv1.ProvisioningKey, error) {
			resp, err := cli.Unary(ctx, c, iapmeshv1.KeyServiceClient.ListKeys, &iapmeshv1.ListKeysRequest{})
			return resp.GetKeys(), err
		},
	}

	for _, n := range aggregators {
		planner.Aggregators = append(planner.Aggregators,
			auditread.Aggregator{Node: n, Client: iapmeshv1.NewAuditServiceClient(c.NodeConn(n))})
	}
	for _, n := range status.Nodes {
		planner.Regions = append(planner.Regions, n.Node.Region)
		if cli.HasRole(n.Node, iapmeshv1.Role_ROLE_CONTROL) {
			planner.ControlNodes = append(planner.ControlNodes, n.Node)
		}
	}
	slices.Sort(planner.Regions)
	planner.Regions = slices.Compact(planner.Regions)

	return planner.Plan(ctx, req)
}

// coverageGaps collects the reasons why search results may be incomplete, and reports each reason once.
type coverageGaps struct {
	c        *cli.Context
	plan     *auditread.Plan
	messages []string // from the aggregators
	reported []string

	cutOff bool      // the limit has cut off older records
	oldest time.Time // of the answer's records
}

// observe notes a record of the answer, to learn the period that the answer spans.
func (g *coverageGaps) observe(r *iapmeshv1.QueryResponse) {
	limit := uint64(g.plan.Request.Limit)
	g.cutOff = g.cutOff || limit > 0 && r.Matches > limit
	if !g.oldest.IsZero() {
		return
	}
	if record, err := audit.Decode(r.Record); err == nil {
		g.oldest = record.Time
	}
}

func (g *coverageGaps) add(coverage *iapmeshv1.SearchCoverage) {
	for _, gap := range coverage.Gaps {
		if !slices.Contains(g.messages, gap.Message) {
			g.messages = append(g.messages, gap.Message)
		}
	}
}

// report prints the new messages as warnings. It also writes them to CSV output, because the file outlives
// the terminal output.
func (g *coverageGaps) report() error {
	var since time.Time
	if g.cutOff {
		since = g.oldest
	}
	return g.reportSince(since)
}

// reportSince is like report, but omits the gaps that ended before a time.
func (g *coverageGaps) reportSince(since time.Time) error {
	for _, text := range slices.Concat(g.plan.GapsSince(since), g.messages) {
		if slices.Contains(g.reported, text) {
			continue
		}

		g.reported = append(g.reported, text)
		g.c.Note("warning: %s", text)
		if g.c.Output != "csv" {
			continue
		}
		if err := auditread.WriteCSVIncomplete(g.c.Stdout, time.Now(), text); err != nil {
			return err
		}
	}
	return nil
}
