package proxy_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
)

func farProxy(name, region string, silent bool) *keyring.Node {
	return &keyring.Node{ID: name, Name: name, Region: region, Roles: []keyring.Role{keyring.RoleProxy},
		State: keyring.NodeActive, Silent: silent}
}

func TestUnresponsiveProxiesAreExcludedFromRoutingAndMetrics(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us")
	cfg, registry := mesh.cfg, prometheus.NewRegistry()
	cfg.Registerer, cfg.DialNode = registry, mesh.dial
	near, err := proxy.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	mesh.server.Config.Handler = near

	series := func() (names []string) {
		t.Helper()
		if res := mesh.get("prefix.example.com", "/outside/", nil); res.StatusCode != http.StatusOK {
			t.Fatalf("status = %s, want 200", res.Status)
		}

		families, err := registry.Gather()
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range families {
			for _, m := range f.Metric {
				if f.GetName() == "iapmesh_upstream_healthy" && m.Label[0].GetValue() == "prefix" {
					names = append(names, m.Label[1].GetValue())
				}
			}
		}
		return names
	}

	for _, step := range []struct {
		silent bool
		want   []string
	}{{true, []string{"node://us"}}, {false, []string{"node://old", "node://us"}}, {true, []string{"node://us"}}} {
		mesh.commit(func(c *keyring.Contents) { c.Nodes["old"] = farProxy("old", "us-east", step.silent) })
		if got := series(); !slices.Equal(got, step.want) {
			t.Errorf("node \"old\" is silent = %t: upstreams in iapmesh_upstream_healthy = %v, want %v",
				step.silent, got, step.want)
		}
	}
}

// BenchmarkPlanAfterAJoin measures the plan update that the first request waits for after a proxy joins.
// The mesh has 5,000 proxies in 200 regions, and 500 routes that each have upstreams in 20 regions.
func BenchmarkPlanAfterAJoin(b *testing.B) {
	var routes strings.Builder
	for i := range 500 {
		fmt.Fprintf(&routes, "---\nkind: Route\nname: r%d\nhosts: [r%[1]d.example.com]\nupstreams:\n", i)
		for j := range 20 {
			fmt.Fprintf(&routes, "- {url: 'http://APP', region: r%d}\n", (i+10*j)%200)
		}
	}

	mesh := newFarMesh(b, options{routes: routes.String()})
	last := mesh.commit(func(c *keyring.Contents) {
		for i := range 5000 {
			name := fmt.Sprint("p", i)
			c.Nodes[name] = farProxy(name, fmt.Sprint("r", i%200), false)
		}
	})

	mesh.near.PlanFor(last)
	for i := 0; b.Loop(); i++ {
		b.StopTimer()
		view := mesh.next(func(c *keyring.Contents) {
			delete(c.Nodes, fmt.Sprint("new", i-1))
			c.Nodes[fmt.Sprint("new", i)] = farProxy(fmt.Sprint("new", i), "r0", false)
		})
		view.Keyring, last = last.Keyring.Next(view.Revision, mesh.records), view
		b.StartTimer()
		mesh.near.PlanFor(view)
	}
}

func TestRoutingPlanIsNotRebuiltWhenProxiesJoinOrLeave(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us")
	older := mesh.views.Load()
	first := mesh.near.PlanFor(older)

	view := mesh.commit(func(c *keyring.Contents) {
		c.Nodes["us-2"], c.Nodes["ap"] = farProxy("us-2", "us-east", false), farProxy("ap", "ap-south", false)
		delete(c.Nodes, "us")
	})
	if mesh.near.PlanFor(view) != first {
		t.Error("PlanFor rebuilt the plan after proxies changed, want the same plan")
	}

	mesh.near.PlanFor(older) // as a late request with an older view would
	if got := mesh.near.Targets(); len(got) != 1 || got[0].Config.Node != "us-2" {
		t.Errorf("targets = %+v, want only the node us-2", got)
	}
}
