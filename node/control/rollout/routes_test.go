package rollout

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// warningsOf returns the route warnings for the given proxies. Each proxy is "NAME REGION", followed by any
// of: down, left, nat, private, for=SELECTOR. The region plant is private.
func warningsOf(proxies []string, routes ...*resource.Route) (texts []string) {
	c := keyring.Contents{Nodes: map[string]*keyring.Node{},
		Keys: map[string]*keyring.Key{"k": {Private: true, Regions: []string{"plant"}}}}
	troubles := map[string]string{}
	for _, text := range proxies {
		words := strings.Fields(text)
		n := &keyring.Node{ID: words[0], Name: words[0], Region: words[1], State: keyring.NodeActive,
			Roles: []keyring.Role{keyring.RoleProxy}}
		for _, word := range words[2:] {
			switch word {
			case "down":
				troubles[n.ID] = "is down"
			case "left":
				troubles[n.ID], n.State = "has left", keyring.NodeLeft
			case "nat":
				n.Addresses.DialOut = true
			case "private":
				n.Private = true
			default:
				n.RouteSelector = strings.TrimPrefix(word, "for=")
			}
		}
		c.Nodes[n.ID] = n
	}

	v := &state.View{Keyring: &keyring.Snapshot{Contents: c}, Config: &resource.Configuration{Routes: routes}}
	for _, w := range newTopology(v, troubles).warnings() {
		texts = append(texts, w.Text)
	}
	return texts
}

func routeIn(name string, regions ...string) *resource.Route {
	r := &resource.Route{Name: name, IdentityProviders: []string{"okta"}}
	for _, region := range regions {
		r.Upstreams = append(r.Upstreams, resource.Upstream{Region: region})
	}
	return r
}

func TestRouteWarningExplainsWhyNoProxyCanServeRoute(t *testing.T) {
	t.Parallel()
	const (
		noEntry = "no proxy is accepting user requests: "
		noPlant = "no proxy can reach the upstreams in region plant: "
		others  = "the existing proxies only serve other routes"
	)
	for name, tc := range map[string]struct {
		proxies, regions []string
		want             string
	}{
		"no proxy":                    {nil, []string{""}, noEntry + "none has joined"},
		"no proxy for a fixed answer": {nil, nil, noEntry + "none has joined"},
		"a fixed answer":              {[]string{"a eu"}, nil, ""},
		"one of two is down":          {[]string{"a eu down", "b us"}, []string{""}, ""},
		"all are down or gone":        {[]string{"a eu left", "b us down"}, []string{""}, noEntry + "b is down"},
		"another selector":            {[]string{"a eu for=shop"}, []string{""}, noEntry + others},
		"only its own proxy is down":  {[]string{"a eu for=shop", "b eu down"}, []string{""}, noEntry + "b is down"},
		"only a proxy behind NAT":     {[]string{"p plant nat"}, []string{"plant"}, noEntry + "none has joined"},
		"a private proxy elsewhere":   {[]string{"a eu for=shop", "p plant private"}, []string{""}, noEntry + others},
		"only a private proxy": {[]string{"a eu down", "p plant private"}, []string{"plant"},
			"no proxy can sign users in: a is down"},
		"a site works":             {[]string{"a eu", "p plant nat", "q plant nat left"}, []string{"plant"}, ""},
		"a site has never joined":  {[]string{"a eu"}, []string{"plant"}, noPlant + "none has joined"},
		"a site has left":          {[]string{"a eu", "p plant nat left"}, []string{"plant"}, noPlant + "p has left"},
		"a site has other routes":  {[]string{"a eu", "p plant nat for=shop"}, []string{"plant"}, noPlant + others},
		"another upstream is near": {[]string{"a eu", "p plant nat down"}, []string{"plant", "eu"}, ""},
		"a region without a proxy": {[]string{"a eu", "b us left"}, []string{"us"},
			"no proxy can reach the upstreams in region us: b has left"},
		"two regions are down": {[]string{"a eu", "b us down"}, []string{"us", "plant", "us"},
			noPlant + "none has joined; no proxy can reach the upstreams in region us: b is down"},
	} {
		var want []string
		if tc.want != "" {
			want = []string{"route wiki cannot be served: " + tc.want}
		}
		if diff := cmp.Diff(want, warningsOf(tc.proxies, routeIn("wiki", tc.regions...))); diff != "" {
			t.Errorf("%s: warnings (-want +got):\n%s", name, diff)
		}
	}
}

func TestUpstreamsWithoutProxyAreReportedWhileOthersServe(t *testing.T) {
	t.Parallel()
	want := []string{"no proxy in region us serves route wiki, so the upstreams in that region get no requests"}

	for _, proxies := range [][]string{{"a eu"}, {"a eu", "b us left"}, {"a eu", "b us for=shop"}} {
		got := warningsOf(proxies, routeIn("wiki", "us", "eu", "us"), routeIn("blog", ""))
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("proxies %q: warnings (-want +got):\n%s", proxies, diff)
		}
	}
}

func TestWarningsForThousandsOfRoutesAreMerged(t *testing.T) {
	t.Parallel()
	proxies := []string{"a eu"}
	for i := range 50 {
		proxies = append(proxies, fmt.Sprintf("p%d site%[1]d nat left", i))
	}
	var routes []*resource.Route
	for i := range 5000 {
		routes = append(routes, routeIn(fmt.Sprint("r", i), fmt.Sprint("site", i/100)))
	}

	got := warningsOf(proxies, routes...)
	if len(got) != maxRouteWarnings+1 || !strings.HasPrefix(got[0], "routes r0, r1, r2 and 97 more cannot") ||
		!strings.HasPrefix(got[maxRouteWarnings], "routes r2000, r2001, r2002 and 2997 more cannot") {
		t.Errorf("warnings = %q, want maxRouteWarnings merged warnings and one for all remaining routes", got)
	}
}

func TestAccountCheckWarningListsNoAffectedRoutes(t *testing.T) {
	t.Parallel()
	routes := []*resource.Route{{Name: "wiki", IdentityProviders: []string{"corp"}}}
	im := &impact{view: &state.View{Config: &resource.Configuration{Routes: routes}}}

	for code, want := range map[string][]string{"": {"wiki"}, diag.WarnAccountCheck: nil} {
		w := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER, Subject: "corp", Code: code}
		if diff := cmp.Diff(want, im.of(w)); diff != "" {
			t.Errorf("routes affected by a warning with code %q (-want +got):\n%s", code, diff)
		}
	}
}
