package proxy_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// makePrivate makes us-east a private region, and marks its nodes as private and in the given state.
func (mesh *farMesh) makePrivate(state keyring.NodeState) {
	mesh.commit(func(c *keyring.Contents) {
		c.Keys = map[string]*keyring.Key{"k": {ID: "k", Private: true, Regions: []string{"us-east"},
			State: keyring.KeyRevoked}}
		for id, old := range c.Nodes {
			if n := *old; n.Region == "us-east" {
				n.Private, n.State = true, state
				c.Nodes[id] = &n
			}
		}
	})
}

func TestOtherRegionsNeverConnectDirectlyToPrivateRegion(t *testing.T) {
	t.Parallel()
	for name, nodes := range map[string][]string{"before its first node": nil, "after its last node": {"us"}} {
		var got atomic.Int64
		mesh := newFarMesh(t, options{app: http.HandlerFunc(func(http.ResponseWriter, *http.Request) { got.Add(1) }),
			routes: ordersYAML + "upstreams: [{url: http://APP, region: us-east}]\nhealth: /health\n"}, nodes...)
		mesh.near.Targets() // makes the proxy build its plan before the change

		mesh.makePrivate(keyring.NodeLeft)
		if res := mesh.get("orders.example.com", "/", nil); res.StatusCode != http.StatusBadGateway {
			t.Errorf("%s: status = %s, want 502", name, res.Status)
		}

		for _, target := range mesh.near.Targets() { // health checks and doctor use these targets
			if !strings.HasPrefix(target.Config.URL, upstream.NodeURL) {
				t.Errorf("%s: the proxy checks the upstream %s directly, want only node targets", name, target.Config.URL)
			}
		}
		if got.Load() > 0 && nodes == nil { // if us-east had a node, its health checks may have reached the application
			t.Errorf("%s: the application received a request, want none", name)
		}
	}
}

func TestOtherRegionsNeverConnectDirectlyToDialOutRegion(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: ordersYAML + "upstreams: [{url: http://APP, region: us-east}]\n"})
	mesh.commit(func(c *keyring.Contents) {
		c.Nodes["us"] = &keyring.Node{ID: "us", Region: "us-east", Roles: []keyring.Role{keyring.RoleProxy},
			State: keyring.NodeLeft, Addresses: keyring.Addresses{DialOut: true}}
	})
	if res := mesh.get("orders.example.com", "/", nil); res.StatusCode != http.StatusBadGateway {
		t.Errorf("status = %s, want 502 because the region has no proxy left", res.Status)
	}
}

func TestPrivateProxyConnectsOnlyToItsOwnRegion(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: ordersYAML + `upstreams: [{url: "http://APP", region: us-east},
  {url: "http://127.0.0.1:1"}, {url: "http://127.0.0.1:2", region: eu-west}, {url: "http://127.0.0.1:3", region: far}]
`}, "us")
	mesh.makePrivate(keyring.NodeActive)
	if got := mesh.far[0].Targets(); len(got) != 1 || got[0].Config.URL != mesh.app.URL {
		t.Errorf("the private proxy has %d targets, want only the upstream in its own region", len(got))
	}
}

func TestProxiesRejectRequestsRelayedByPrivateProxy(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: ordersYAML + "upstreams: [{url: http://APP}]\n"}, "us")
	for _, private := range []bool{false, true} {
		sender := *mesh.records.Nodes["us"]
		sender.Private = private
		l := httptest.NewUnstartedServer(nil).Listener
		mesh.run(func(ctx context.Context) error {
			p, err := proxy.New(mesh.cfg)
			if err != nil {
				return err
			}
			return p.RunForNodes(ctx, l, func(net.Conn) *keyring.Node { return &sender })
		})

		r := mesh.request(http.MethodGet, "orders.example.com", "/", nil)
		r.URL.Host, r.Close = l.Addr().String(), true
		r.Header.Set("X-Iapmesh-Relay", strings.Repeat("0", 32)+" 198.51.100.1:1")
		if res := mesh.do(r); (res.StatusCode == http.StatusOK) == private {
			t.Errorf("request relayed by a node with private = %v: status = %s, want 200 only from a public node",
				private, res.Status)
		}
	}
}

// The route later gains an upstream in the first node's own region, which would get the request unless the
// affinity cookie or session ID points elsewhere.
func TestPrivateRegionKeepsAffinityAndMCPSessions(t *testing.T) {
	t.Parallel()
	urls := map[string]string{}
	for _, name := range []string{"near", "a", "b"} {
		s := httptest.NewServer(&mcpServer{name: name})
		defer s.Close()
		urls[name] = s.URL
	}

	far := fmt.Sprintf("{url: %q, region: us-east}, {url: %q, region: us-east}", urls["a"], urls["b"])
	routes := func(upstreams string) string {
		return strings.ReplaceAll(mcpRoutes+ordersYAML+"upstreams: [UPSTREAMS]\naffinity: true\n", "UPSTREAMS", upstreams)
	}
	mesh := newFarMesh(t, options{routes: routes(far)}, "us1", "us2")
	mesh.makePrivate(keyring.NodeActive)

	ana, _ := mesh.signInAs("okta/eng")
	call, page := mesh.do(mesh.callMCP(ana, rpc("initialize", "{}"))), mesh.get("orders.example.com", "/", nil)
	if len(page.Cookies()) != 1 {
		t.Fatalf("first response = %s with the cookies %v, want one affinity cookie", page.Status, page.Cookies())
	}

	mesh.apply(settingsYAML + routes(far+fmt.Sprintf(", {url: %q, region: eu-west}", urls["near"])))
	id := call.Header.Get("Mcp-Session-Id")
	for range 12 {
		h := mesh.do(mesh.callMCP(ana, rpc("ping", "{}"), "Mcp-Session-Id: "+id)).Header
		if h.Get("X-Instance") != call.Header.Get("X-Instance") || h.Get("X-Mcp-Session-Id") != "1" {
			t.Fatalf("ping in the MCP session %s has the headers %v, want the same instance and session as at initialize",
				id, h)
		}
		res := mesh.get("orders.example.com", "/", page.Cookies()[0])
		if res.Header.Get("X-Instance") != page.Header.Get("X-Instance") || len(res.Cookies()) > 0 {
			t.Fatalf("response with the affinity cookie has the headers %v, want the same instance and no new cookie",
				res.Header)
		}
	}

	for _, forged := range []string{"us-east.1", "eu-west.1", "nowhere.1", strings.TrimPrefix(id, "us-east.")} {
		res := mesh.do(mesh.callMCP(ana, rpc("ping", "{}"), "Mcp-Session-Id: "+forged))
		if res.StatusCode != http.StatusNotFound {
			t.Errorf("ping with the forged session ID %s: status = %s, want 404", forged, res.Status)
		}
	}
}

func TestPrivateProxyRedirectsToSignInEndpointOfRequestedHost(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us")
	mesh.makePrivate(keyring.NodeActive)

	r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/a?b", nil)
	r.Host, r.Header["Accept"] = "billing.example.com", []string{"text/html"}
	w := httptest.NewRecorder()
	mesh.far[0].ServeHTTP(w, r)
	if to := w.Header()["Location"]; w.Code != http.StatusFound ||
		!slices.Equal(to, []string{"/.iapmesh/sign_in?rd=%2Fa%3Fb"}) {
		t.Errorf("response = %d with Location %s, want 302 to /.iapmesh/sign_in?rd=%%2Fa%%3Fb", w.Code, to)
	}
}
