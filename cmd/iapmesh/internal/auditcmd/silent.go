package auditcmd

import (
	"time"

	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// warnOfSilentProxies warns about nodes whose newest records may not have reached an aggregator: proxies that
// do not respond, and live nodes with a backlog. It considers only the node, region and period that req
// selects. Neither is an error, because a proxy can be offline for weeks.
func warnOfSilentProxies(c *cli.Context, status *iapmeshv1.Status, req *iapmeshv1.QueryRequest) error {
	var silent, waiting []string
	for _, n := range status.Nodes {
		searched := (req.Node == "" || req.Node == n.Node.Id) && (req.Region == "" || req.Region == n.Node.Region)
		switch {
		case !searched || !cli.IsTrusted(n.Node) || auditread.HasShippedUntil(n, req.To):
		case auditread.HasBacklog(n):
			waiting = append(waiting, n.Node.Name)
		case cli.HasRole(n.Node, iapmeshv1.Role_ROLE_PROXY) && !n.Live && !n.Leader:
			silent = append(silent, n.Node.Name)
		}
	}

	var texts []string
	if len(silent) > 0 {
		texts = append(texts, "no response from "+health.Some(silent)+": the newest records may be missing")
	}
	if len(waiting) > 0 {
		texts = append(texts, "records on "+health.Some(waiting)+" are waiting for an aggregator, so this "+
			"answer may be incomplete. For the cause, run: iapmesh status")
	}

	for _, text := range texts {
		c.Note("warning: %s", text)
		if c.Output != "csv" {
			continue
		}
		// Mark the CSV file itself, because it outlives the warning.
		if err := auditread.WriteCSVIncomplete(c.Stdout, time.Now(), text); err != nil {
			return err
		}
	}
	return nil
}
