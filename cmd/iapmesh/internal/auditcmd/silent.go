package auditcmd

import (
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/auditread"
	"github.com/iapmesh/iapmesh/internal/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// warnOfSilentProxies warns about proxies whose newest records may not have reached an aggregator. It
// considers only the node and the period that req selects. Silent proxies are not an error, because a proxy
// can be offline for weeks.
func warnOfSilentProxies(c *cli.Context, status *iapmeshv1.Status, req *iapmeshv1.QueryRequest) error {
	var names []string
	for _, n := range status.Nodes {
		searched := (req.Node == "" || req.Node == n.Node.Id) && !auditread.HasShippedUntil(n, req.To)
		if searched && cli.IsTrusted(n.Node) && cli.HasRole(n.Node, iapmeshv1.Role_ROLE_PROXY) && !n.Live && !n.Leader {
			names = append(names, n.Node.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	text := "no response from " + health.Some(names) + ": the newest records may be missing"
	c.Note("warning: %s", text)
	if c.Output == "csv" { // mark the CSV file itself, because it outlives the warning
		return auditread.WriteCSVIncomplete(c.Stdout, time.Now(), text)
	}
	return nil
}
