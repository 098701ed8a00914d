package reverse_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// plannedMesh has three control nodes, proxies such as r2-7, and sites such as site-0, with a route to each.
type plannedMesh struct {
	view    *state.View
	planner reverse.Planner
}

func newNode(id, region string, role keyring.Role) *keyring.Node {
	return &keyring.Node{ID: id, Name: id, Region: region, Roles: []keyring.Role{role}, State: keyring.NodeActive}
}

func newPlannedMesh(regions, each, sites int) *plannedMesh {
	nodes, config := map[string]*keyring.Node{}, &resource.Configuration{}

	for i := range 3 {
		id := fmt.Sprint("control-", i)
		nodes[id] = newNode(id, "r0", keyring.RoleControl)
	}
	for i := range regions * each {
		region := fmt.Sprint("r", i/each)
		id := fmt.Sprint(region, "-", i%each)
		nodes[id] = newNode(id, region, keyring.RoleProxy)
	}

	for i := range sites {
		id, region := fmt.Sprint("site-", i), fmt.Sprint("plant-", i/2)
		nodes[id] = newNode(id, region, keyring.RoleProxy)
		nodes[id].Addresses.DialOut, nodes[id].Private = true, true
		if i%2 == 0 {
			r := &resource.Route{Upstreams: []resource.Upstream{{Region: region}}}
			r.Name = region
			config.Routes = append(config.Routes, r)
		}
	}

	return &plannedMesh{view: &state.View{Config: config,
		Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Nodes: nodes})}}
}

func (w *plannedMesh) Load() *state.View        { return w.view }
func (w *plannedMesh) Changed() <-chan struct{} { return nil }

// change applies f to the node with this ID. If the node does not exist, it is added as a proxy.
func (w *plannedMesh) change(id string, f func(*keyring.Node)) {
	nodes, n := maps.Clone(w.view.Keyring.Nodes), *newNode(id, regionOf(id), keyring.RoleProxy)
	if old := nodes[id]; old != nil {
		n = *old
	}
	f(&n)
	nodes[id] = &n
	w.view = &state.View{Config: w.view.Config,
		Keyring: w.view.Keyring.Next(revision.Revision{}, keyring.Contents{Nodes: nodes})}
}

func regionOf(id string) string {
	region, _, _ := strings.Cut(id, "-")
	return region
}

func (w *plannedMesh) plan(site int) *reverse.Plan {
	return w.planner.Plan(w.view, fmt.Sprint("site-", site))
}

// wanted lists the nodes to which a site connects while the given nodes are unreachable.
func (w *plannedMesh) wanted(site int, unreachable ...string) []string {
	return w.plan(site).Wanted(func(id string) bool { return slices.Contains(unreachable, id) })
}

func TestConnectionCountIsBoundedInLargeMesh(t *testing.T) {
	t.Parallel()
	const (
		sites, proxies = 2000, 3000
		own            = 3 // connections per node: to the control node that it follows, the leader and an aggregator
		spares         = 2
		legs           = 2 // hops per connection of a site that uses the entrance
	)

	for _, regions := range []int{6, 120} {
		w, connections, load := newPlannedMesh(regions, proxies/regions, sites), proxies*own, map[string]int{}
		for site := range sites {
			wanted := w.wanted(site)
			connections += legs * (own + spares*len(wanted))
			for _, id := range wanted {
				load[id]++
			}
			if len(wanted) < 3 {
				t.Fatalf("site %d connects to %v, want at least 3 nodes", site, wanted)
			}
		}

		most := slices.Max(slices.Collect(maps.Values(load)))
		t.Logf("%d regions: %d connections, at most %d sites at one proxy", regions, connections, most)
		if connections > 50_000 || most > 15 {
			t.Errorf("connections = %v and sites at the busiest proxy = %v, want at most 50000 and 15", connections, most)
		}
	}
}

func TestProxyJoinOrDepartureMovesOnlyAffectedSites(t *testing.T) {
	t.Parallel()
	const sample = 200
	w := newPlannedMesh(120, 25, 2000)
	var before [sample][]string
	for site := range sample {
		before[site] = w.wanted(site)
	}

	gone := before[0][0]
	w.change(gone, func(n *keyring.Node) { n.State = keyring.NodeLeft })
	w.change("r7-new", func(*keyring.Node) {})

	for site, was := range before {
		now := w.wanted(site)
		if slices.Contains(now, gone) {
			t.Errorf("site %d still connects to the proxy that has left, want it replaced", site)
		}
		if !slices.Equal(was, now) && !slices.Contains(was, gone) && !slices.Contains(now, "r7-new") {
			t.Errorf("site %d moved from %v to %v, want no change for an unaffected site", site, was, now)
		}
	}
}

func TestSiteReranksProxiesOnlyInRegionThatChanged(t *testing.T) {
	t.Parallel()
	changes := []func(*keyring.Node){func(*keyring.Node) {},
		func(n *keyring.Node) { n.Silent = !n.Silent },
		func(n *keyring.Node) { n.RouteSelector = "other" },
		func(n *keyring.Node) { n.State = keyring.NodeLeft }}

	for _, regions := range []int{3, 40} {
		w := newPlannedMesh(regions, 25, 1)
		var site reverse.Chooser
		plan, _ := site.Plan(&w.planner, w.view, "site-0")

		for i := range 40 {
			id := plan.Relays[i%7].ID
			if i%3 == 0 {
				id = fmt.Sprint(regionOf(id), "-new", i)
			}
			w.change(id, changes[i%len(changes)])

			var read int
			plan, read = site.Plan(&w.planner, w.view, "site-0")
			if read > len(w.view.Keyring.ProxiesIn(regionOf(id))) {
				t.Fatalf("after a change of %s, the site ranked %d proxies, want only the proxies of that region", id, read)
			}
			if diff := cmp.Diff(new(reverse.Planner).Plan(w.view, "site-0"), plan); diff != "" {
				t.Fatalf("the caller's and the site's plans differ (-caller +site):\n%s", diff)
			}
		}
	}
}

func TestSiteWithFewCallersConnectsToAllDirectly(t *testing.T) {
	t.Parallel()
	w := newPlannedMesh(2, 4, 1)
	w.change("r1-0", func(n *keyring.Node) { n.Silent = true })
	w.change("r9-0", func(n *keyring.Node) { n.RouteSelector = "other" })

	if got := w.wanted(0); len(got) != 8+3 || slices.Contains(got, "r9-0") {
		t.Errorf("the site connects to %v, want 8 proxies and 3 control nodes, without r9-0", got)
	}
	if got := w.wanted(0, w.wanted(0)...); !slices.Contains(got, "r9-0") {
		t.Errorf("with all callers unreachable, the site tries %v, want r9-0 included", got)
	}
}

func TestSmallMeshHasTwoRelaysPerRegion(t *testing.T) {
	t.Parallel()
	w := newPlannedMesh(5, 20, 50)
	for site := range 50 {
		count := map[string]int{}
		for _, id := range w.wanted(site) {
			count[regionOf(id)]++
		}
		if !maps.Equal(count, map[string]int{"r0": 2, "r1": 2, "r2": 2, "r3": 2, "r4": 2}) {
			t.Fatalf("site %d: relays per region = %v, want 2 in each", site, count)
		}
	}
}

func TestSiteReplacesUnusableRelays(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*keyring.Node){
		"silent":       func(n *keyring.Node) { n.Silent = true },
		"revoked":      func(n *keyring.Node) { n.State = keyring.NodeRevoked },
		"private":      func(n *keyring.Node) { n.Private = true },
		"other routes": func(n *keyring.Node) { n.RouteSelector = "other" },
	} {
		w := newPlannedMesh(3, 20, 1)
		first := w.plan(0).Relays[0].ID
		w.change(first, change)
		if got := w.wanted(0); len(got) != 6 || slices.Contains(got, first) {
			t.Errorf("relay %s became unusable (%s): the site connects to %v, want 6 other relays", first, name, got)
		}
	}

	w := newPlannedMesh(3, 20, 1)
	w.change("control-1", func(n *keyring.Node) { n.Roles = append(n.Roles, keyring.RoleProxy) })
	first := w.plan(0).Relays[0].ID
	if got := w.wanted(0, first); len(got) != 7 || !slices.Contains(got, first) {
		t.Errorf("with %s unreachable, the site connects to %v, want that relay and 6 others", first, got)
	}

	got := w.plan(0).Wanted(func(id string) bool { return id != "control-1" })
	if !slices.Contains(got, "control-1") || slices.Contains(got, "control-0") || len(got) > 25 {
		t.Errorf("with only control-1 (also a proxy) reachable, the site tries %v; want at most 25 nodes, with control-1 and without control-0",
			got)
	}
	if got := w.plan(0).Wanted(func(string) bool { return true }); !slices.Contains(got, "control-0") {
		t.Errorf("with no relay reachable, the site tries %v, want control-0 included so that doctor can query the site",
			got)
	}
}

// Sites and callers of different releases must compute the same relays, so the choice must never change.
func TestRelayChoiceIsStableAcrossReleases(t *testing.T) {
	t.Parallel()
	if got := fmt.Sprint(newPlannedMesh(3, 20, 1).plan(0).Relays[:4]); got != "[{r2-19 r2} {r0-10 r0} {r1-13 r1} {r2-18 r2}]" {
		t.Errorf("first four relays = %s, want r2-19, r0-10, r1-13 and r2-18", got)
	}
}

// BenchmarkPlanAfterAJoin measures the replanning work that a site does for each change of a node.
func BenchmarkPlanAfterAJoin(b *testing.B) {
	w := newPlannedMesh(120, 25, 2000)
	views := []*state.View{w.view}
	w.change("r7-new", func(*keyring.Node) {})
	views = append(views, w.view)

	var site reverse.Chooser
	for i := 0; b.Loop(); i++ {
		site.Plan(&w.planner, views[i%2], "site-0")
	}
}
