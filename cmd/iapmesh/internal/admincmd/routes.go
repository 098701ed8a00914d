package admincmd

import (
	"context"
	"strings"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
)

func routeColumns() []string {
	return []string{"NAME", "HOSTS", "UPSTREAMS", "HEALTH", "WHO MAY OPEN IT", "+SOURCE", "+HASH"}
}

// fetchRoutes returns the routes by name. If this program cannot read the configuration, there are none: it can
// still print the resources.
func fetchRoutes(ctx context.Context, c *cli.Context) (map[string]access.Route, error) {
	routes, err := (&access.Mesh{API: c.LeaderConn()}).Routes(ctx)
	if fault.Is(err, fault.Invalid) {
		c.Note("warning: %s", err)
	} else if err != nil {
		return nil, err
	}
	out := map[string]access.Route{}
	for _, r := range routes {
		out[r.Name] = r
	}
	return out, nil
}

func routeCells(r *fetched, addresses []string) []any {
	urls := make([]string, len(r.Upstreams))
	for i, u := range r.Upstreams {
		urls[i] = u.URL
	}
	if len(urls) > 1 && r.Upstreams[0].Server != "" {
		urls = []string{phrase.Count(len(urls), "server")}
	}
	state, health := access.Health(r.Upstreams)
	colour := map[string]cli.Style{access.Healthy: cli.Green, access.Failing: cli.Yellow, access.Unreported: cli.Dim}[state]
	return []any{r.Name, strings.Join(addresses, ","), strings.Join(urls, ","), cli.Cell{Text: health, Style: colour},
		r.Who, r.Source, r.Hash}
}
