package auditcmd

import (
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/auditread"
	"github.com/iapmesh/iapmesh/internal/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// warnOfSilentProxies names the proxies whose newest records may not have reached an aggregator. only is the
// id of the one node that was searched, or empty. It is no failure: a proxy can be off for weeks.
func warnOfSilentProxies(c *cli.Context, status *iapmeshv1.Status, only string) error {
	var names []string
	for _, n := range status.Nodes {
		searched := only == "" || only == n.Node.Id
		if searched && cli.IsTrusted(n.Node) && cli.HasRole(n.Node, iapmeshv1.Role_ROLE_PROXY) && !n.Live && !n.Leader {
			names = append(names, n.Node.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	text := "no response from " + health.Some(names) + ": the newest records may be missing"
	c.Note("warning: %s", text)
	if c.Output == "csv" { // the file outlasts the message
		return auditread.WriteCSVIncomplete(c.Stdout, time.Now(), text)
	}
	return nil
}
