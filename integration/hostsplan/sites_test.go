package hostsplan_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

var siteHosts = []string{"a control aggregator", "p proxy", "s1 proxy", "s2 proxy"}

// joinSite makes s1 and s2 the dial-out proxies of the region plant. They are private unless routes is empty.
func (w *planInput) joinSite(routes string) {
	for _, name := range []string{"s1", "s2"} {
		h, node := w.Spec.Nodes[name], w.member(name).Node
		h.Region, h.DialOut, h.MeshAddress, h.PrivateRoutes = "plant", true, "", routes
		node.Region, node.Private, node.RouteSelector = "plant", routes != "", routes
		node.Addresses.DialOut, node.Addresses.Mesh = true, ""
		w.Machines[name].Node.Region = "plant"
	}
}

func (w *planInput) editSite(edit func(*host)) {
	edit(w.Spec.Nodes["s1"])
	edit(w.Spec.Nodes["s2"])
}

func setRoutes(routes string) func(*host) { return func(h *host) { h.PrivateRoutes = routes } }

// siteWithNewRoutes returns a mesh whose private site has to rejoin.
func siteWithNewRoutes() *planInput {
	w := newPlanInput(siteHosts...)
	w.joinSite("plant-*")
	w.editSite(setRoutes("plant-*,lab-*"))
	return w
}

func TestPlanRejoinsChangedSitesAndRefusesPartlyPrivateRegions(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	const refused = "mesh: Nothing was changed: "
	inTurn := []string{"in_turn rejoin s1 s2"}
	site := func(routes string, change func(*planInput), steps []string, refusals ...string) planCase {
		return planCase{hosts: siteHosts, steps: steps, refusals: refusals,
			change: func(w *planInput) { w.joinSite(routes); change(w) }}
	}
	both := func(edit func(*host)) func(*planInput) { return func(w *planInput) { w.editSite(edit) } }

	checkPlans(t, map[string]planCase{
		"an unchanged private site":  site("plant-*", func(*planInput) {}, nil),
		"an unchanged dial-out site": site("", func(*planInput) {}, nil),
		"an ordinary node with a route selector": site("", func(w *planInput) {
			w.member("p").Node.RouteSelector = "shop"
		}, nil),

		"new private_routes":  site("plant-*", both(setRoutes("lab-*")), inTurn),
		"dial_out is removed": site("plant-*", both(func(h *host) { h.DialOut = false }), inTurn),
		"dial_out is added": site("plant-*", func(w *planInput) {
			w.member("s1").Node.Addresses.DialOut, w.member("s2").Node.Addresses.DialOut = false, false
		}, inTurn),
		"a proxy that is down rejoins first": site("plant-*", func(w *planInput) {
			w.editSite(setRoutes("lab-*"))
			w.markDown("s2")
		}, []string{"in_turn rejoin s2 s1"}),
		"an interrupted edit is repeated": site("plant-*", func(w *planInput) {
			w.editSite(setRoutes("lab-*"))
			w.setState("s2", left, 0)
		}, []string{"in_turn come_back s2", "in_turn rejoin s1"}),
		"a partial edit is reverted": site("plant-*", func(w *planInput) {
			w.member("s1").Node.RouteSelector = "lab-*"
		}, []string{"in_turn rejoin s1"}),
		"another state's node has other routes": site("plant-*", func(w *planInput) {
			w.editSite(setRoutes("lab-*"))
			w.Machines["s1"].Owner = "other"
		}, nil, "s1: it has joined in region plant with the roles proxy, dial_out, private_routes plant-*."),

		"private in a new region": site("", both(func(h *host) {
			h.Region, h.PrivateRoutes = "plant-2", "plant-*"
		}), inTurn),
		"ordinary in a new region": site("plant-*", both(func(h *host) {
			h.Region, h.PrivateRoutes = "plant-2", ""
		}), inTurn),
		"private in the same region": site("", both(setRoutes("plant-*")), nil,
			refused+"s1 has private_routes, but region plant has nodes that are not private: s1, s2.",
			refused+"s2 has private_routes"),
		"private after -replace": site("", func(w *planInput) {
			w.editSite(setRoutes("plant-*"))
			w.setState("s1", left, 0)
			w.setState("s2", left, 0)
			w.rebuild("s1", "s2")
		}, []string{"together join_mesh s1 s2"}),
		"ordinary in the same region": site("plant-*", both(setRoutes("")), nil,
			refused+"s1 has no private_routes, but region plant is private", refused+"s2 has no private_routes"),
		"an ordinary proxy moves to a region that becomes private": site("plant-*", func(w *planInput) {
			w.move("p", "s1")
		}, nil, refused+"p has no private_routes, but region us is private"),
	}, routineSteps...)
}

func routeAt(name, region string) *resource.Route {
	return &resource.Route{Name: name, Upstreams: []resource.Upstream{{Region: region}}}
}

func TestPlanRefusesSelectorThatDropsSiteRoutes(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	const refused = "mesh: Nothing was changed: the new private_routes of site plant do not match these " +
		"routes, which have upstreams there: "
	inTurn := []string{"in_turn rejoin s1 s2"}
	edit := func(change func(*planInput), steps []string, refusals ...string) planCase {
		return planCase{hosts: siteHosts, steps: steps, refusals: refusals, change: func(w *planInput) {
			w.joinSite("plant-*,lab-*,shop")
			w.Routes = []*resource.Route{routeAt("plant-a", "plant"), routeAt("lab-a", "plant"),
				routeAt("shop", "eu"), routeAt("never-selected", "plant")}
			change(w)
		}}
	}
	both := func(routes string) func(*planInput) { return func(w *planInput) { w.editSite(setRoutes(routes)) } }

	checkPlans(t, map[string]planCase{
		"every pattern is misspelled":    edit(both("Plant-*;lab-*"), nil, refused+"plant-a, lab-a."),
		"one pattern is misspelled":      edit(both("plant-*,lba-*"), nil, refused+"lab-a."),
		"the dropped route is elsewhere": edit(both("plant-*,lab-*"), inTurn),
		"one host keeps the route": edit(func(w *planInput) { w.Spec.Nodes["s1"].PrivateRoutes = "plant-*" },
			[]string{"in_turn rejoin s1"}),
		"another module's proxy keeps the route": edit(func(w *planInput) {
			w.Spec.Nodes["s1"].PrivateRoutes = "plant-*"
			delete(w.Spec.Nodes, "s2")
		}, []string{"in_turn rejoin s1"}),
	}, routineSteps...)
}

func TestJQRouteSelectorsMatchGoImplementation(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	requirePrograms(t, "jq")

	tagged := routeAt("plant-a", "plant")
	tagged.Tags = map[string]string{"env": "prod", "bare": "", "query": "a=b"}
	w := &planInput{Routes: []*resource.Route{tagged, routeAt("lab", "plant")}}

	for _, selector := range []string{"", "*", "plant-a", "plant", "plant-*", "Plant-*", "*-a", "x,plant-a", ",",
		"tag:env=prod", "tag:env=test", "tag:env", "tag:bare", "tag:query=a=b", "tag:other", "tag:"} {
		got := evaluate[[]bool](t, fmt.Sprintf(".routes | map(selects(%q))", selector), w)
		want := []bool{w.Routes[0].Selected(selector), w.Routes[1].Selected(selector)}
		if !slices.Equal(got, want) {
			t.Errorf("selector %q matches the routes: jq = %v, want %v as in Route.Selected", selector, got, want)
		}
	}
}

func TestRolloutRefusesMisspelledSelector(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	w := siteWithNewRoutes()
	w.Routes = []*resource.Route{routeAt("plant-a", "plant")}
	w.editSite(setRoutes("plnat-*"))

	wantCalls(t, newRollout(t, w).run("do not match these routes, which have upstreams there: plant-a"))
}

func TestRolloutIssuesAllKeysThenRejoinsSiteSequentially(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	r := newRollout(t, siteWithNewRoutes())
	for _, name := range []string{"s1", "s2"} {
		gone := siteWithNewRoutes()
		gone.setState(name, left, 0)
		r.after(name, "leave", gone)
		r.after(name, "start", siteWithNewRoutes())
	}

	wantCalls(t, r.run(""), slices.Concat(prepareRejoinCalls("s1"), prepareRejoinCalls("s2"),
		[]string{"s1 leave"}, rejoinCalls("s1"), []string{"s2 leave"}, rejoinCalls("s2"))...)
}

// The mistyped value affects only the last host, and another node is waiting to restart. Neither may stop.
func TestRolloutStopsNoNodeIfAnyHostFailsRejoinPrecheck(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for refused, tc := range map[string]struct {
		wantError string
		calls     int // number of calls expected for the second host
	}{
		"s2 check_rejoin": {"check rejoin failed on s2.test", 0},
		"--routes typo":   {"refused: --routes typo", 2},
	} {
		t.Run(refused, func(t *testing.T) {
			t.Parallel()
			w := siteWithNewRoutes()
			w.Spec.Nodes["s2"].PrivateRoutes = "typo"
			w.reconfigure("p")

			wantCalls(t, newRollout(t, w).run(tc.wantError, "REFUSED="+refused),
				slices.Concat(prepareRejoinCalls("s1"), prepareRejoinCalls("s2")[:tc.calls])...)
		})
	}
}

func TestRolloutRefusesToStopLastLiveProxyOfSite(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	const lastProxy = "Region plant would have no proxy without s1, because these proxies are down: s2"

	for name, tc := range map[string]struct {
		change    func(*planInput)
		wantError string
		want      []string
	}{
		"rejoin":  {func(w *planInput) { w.editSite(setRoutes("lab-*")) }, lastProxy, prepareRejoinCalls("s1")},
		"restart": {func(w *planInput) { w.reconfigure("s1") }, lastProxy, []string{"s1 renew_files"}},
		"another module's proxy is down": {func(w *planInput) { w.reconfigure("s1"); delete(w.Spec.Nodes, "s2") },
			lastProxy, []string{"s1 renew_files"}},
		"the site's only host": {func(w *planInput) {
			w.reconfigure("s1")
			w.setState("s2", left, 0)
			delete(w.Spec.Nodes, "s2")
		}, "", []string{"s1 update", "s1 await_ready"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newPlanInput(siteHosts...)
			w.joinSite("plant-*")
			w.markDown("s2")
			delete(w.Machines, "s2")
			tc.change(w)

			wantCalls(t, newRollout(t, w).run(tc.wantError), tc.want...)
		})
	}
}
