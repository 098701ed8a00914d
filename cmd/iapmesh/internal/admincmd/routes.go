package admincmd

import (
	"context"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func routeColumns() []string {
	return []string{"NAME", "HOSTS", "UPSTREAMS", "HEALTH", "ACCESS", "+SOURCE", "+HASH"}
}

// fetchRoutes returns the summaries of the listed routes, keyed by name. name is empty if all routes are
// listed.
func fetchRoutes(
	ctx context.Context, c *cli.Context, name string, listed *iapmeshv1.GetResourcesResponse,
) (_ map[string]access.Route, err error) {
	var routes []access.Route
	if mesh := (&access.Mesh{API: c.LeaderConn()}); name == "" {
		routes, err = mesh.Routes(ctx)
	} else {
		routes, err = mesh.RoutesIn(ctx, listed)
	}
	if err != nil {
		return nil, err
	}
	out := map[string]access.Route{}
	for _, r := range routes {
		out[r.Name] = r
	}
	return out, nil
}

// notEvaluated describes the parts of a resource that are too new for this version to evaluate. For a route,
// it includes the resources that the route depends on.
func notEvaluated(r *iapmeshv1.Resource, routes map[string]access.Route) []string {
	if route, ok := routes[r.Name]; ok {
		return route.NotEvaluated
	}
	if _, gap := skew.Decode(r); gap != nil {
		return []string{gap.String()}
	}
	return nil
}

// warnOfNotEvaluated prints each distinct NotEvaluated message of the named resource as a warning. An empty
// name selects all resources.
func warnOfNotEvaluated(c *cli.Context, all []listedResource, name string) {
	var texts []string
	for _, r := range all {
		if name == "" || name == r.Name || name == r.Kind+"/"+r.Name {
			texts = append(texts, r.NotEvaluated...)
		}
	}

	slices.Sort(texts)
	for _, text := range slices.Compact(texts) {
		c.Note("warning: %s. %s", text, skew.Advice)
	}
}

func routeCells(r *listedResource, addresses []string) []any {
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
