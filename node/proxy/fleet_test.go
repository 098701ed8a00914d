package proxy_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

const fleetYAML = `---
kind: Route
name: fleet
hosts: ["*.ssh.example.com"]
identity_providers: [okta]
allow: [{groups: [okta/finance], servers: [web-*], accounts: [deploy, (own)]}]
ssh: {accounts: [deploy], personal_accounts: {provider: okta, domain: example.com}}
upstreams:
`

func fleetServer(name, region string) string {
	return fmt.Sprintf("- {server: %q, url: 'ssh://%s.localhost:TCP', region: %q, host_key: %s}\n", name, name, region, hostKey)
}

// fleetMesh has a proxy in each of two regions. Each proxy's SSH gateway first writes the proxy's name and
// the upstream's URL to the client.
type fleetMesh struct {
	tcpMesh
	dials *atomic.Int32
}

func newFleetMesh(t testing.TB, servers string) fleetMesh {
	t.Helper()
	two, dials := newFarMesh(t, options{}, "us"), new(atomic.Int32)
	for name, p := range map[string]interface{ SetGateway(string, gateway.Func) }{"eu": two.near, "us": two.far[0]} {
		p.SetGateway("ssh", func(s *gateway.Stream) error {
			_, _ = io.ReadFull(s.Server, make([]byte, 1)) // wait until the server has counted the connection
			url, _, _ := strings.Cut(s.Upstream.URL, ".")
			fmt.Fprint(s.Client, name, " ", url, " ")
			return lineGateway(s)
		})
	}

	mesh := tcpMesh{two.testMesh, listenTCP(t, func(c net.Conn) {
		dials.Add(1)
		_, _ = c.Write([]byte{1})
		_, _ = io.Copy(io.Discard, c)
	})}
	mesh.apply(mesh.yaml(fleetYAML + servers))
	return fleetMesh{mesh, dials}
}

// open opens a tunnel to a server and requests an account. If the proxy refuses, it returns the response
// code instead.
func (mesh fleetMesh) open(server string, cookie *http.Cookie, account string) (*websocket.Conn, string) {
	mesh.t.Helper()
	ws, resp, err := mesh.dial(server+".ssh.example.com", mesh.port, cookie, tunnel.HeaderGateways, "ssh")
	if err != nil && resp != nil {
		return nil, resp.Header.Get(page.ResponseHeader)
	}
	if err == nil {
		err = ws.Write(mesh.t.Context(), websocket.MessageBinary, []byte(account+"\n"))
	}
	if err != nil {
		mesh.t.Fatal(err)
	}
	return ws, ""
}

func TestFleetRouteConnectsOnlyToAllowedServers(t *testing.T) {
	t.Parallel()
	const denied, unknown, noProxy = "denied", "no_such_server", "upstream_unreachable"
	for servers, want := range map[string]map[string]string{
		fleetServer("web-1", "eu-west") + fleetServer("web-2", "us-east") + fleetServer("web-3", "ap-south") +
			fleetServer("db-1", "eu-west"): {"web-1": "eu ssh://web-1", "web-2": "us ssh://web-2",
			"web-3": noProxy, "db-1": denied, "db-2": denied, "web-4": unknown},
		fleetServer("*", "us-east"): {"web-7": "us ssh://web-7", "WEB-8": "us ssh://web-8", "db-1": denied, "web-": unknown},
		fleetServer("*", ""):        {"web-7": "eu ssh://web-7"},
	} {
		mesh := newFleetMesh(t, servers)
		for server, want := range want {
			ws, got := mesh.open(server, mesh.ana(), "deploy")
			wantDials := int32(0)
			if ws != nil {
				got, _ = readTunnel(t, ws, "welcome\n")
				got, wantDials = strings.TrimSuffix(got, " welcome\n"), 1
				_ = ws.CloseNow()
			}

			predicted, err := target.Predict(mesh.config, policy.Request{Method: http.MethodConnect, Region: "eu-west",
				Principal: identity.Identity{Subject: "okta/00u1", Groups: []string{"okta/finance"}}, Now: mesh.now,
				Host: strings.ToLower(server) + ".ssh.example.com", SourceIP: netip.MustParseAddr("127.0.0.1")},
				resource.TunnelPrefix+mesh.port, nil)
			if err != nil || predicted.Allow != (ws != nil || got == noProxy) {
				t.Errorf("server %s: Predict = %+v, %v, want it to agree with the proxy's decision", server, predicted, err)
			}
			if dials := mesh.dials.Swap(0); got != want || dials != wantDials {
				t.Errorf("server %s: result = %q after %d upstream connections, want %q after %v",
					server, got, dials, want, wantDials)
			}
		}

		_, known := mesh.open("web-1", nil, "")
		if _, other := mesh.open("web-", nil, ""); known != other || known == "" {
			t.Errorf("an unauthenticated client gets the code %q for an existing server and %q for an unknown one, want the same refusal",
				known, other)
		}

		for _, r := range mesh.awaitRecords(audit.KindDecision, len(want)) {
			if !strings.HasPrefix(r.Host, r.Detail["server"]+".ssh.") {
				t.Errorf("the decision record for host %s has server %q, want the host's first label", r.Host, r.Detail["server"])
			}
		}
	}
}

func TestFleetSessionEndsWhenServerOrAccountIsRemoved(t *testing.T) {
	t.Parallel()
	first := fleetServer("web-1", "eu-west")
	both := first + fleetServer("web-2", "eu-west")
	for name, after := range map[string]string{
		"the server is removed": fleetYAML + first,
		"it is denied":          fleetYAML + both + "deny: [{servers: web-2}]",
		"a system account":      strings.Replace(fleetYAML, "example.com}", "example.com, system_accounts: [ana]}", 1) + both,
	} {
		mesh := newFleetMesh(t, both)
		ws, _ := mesh.open("web-2", mesh.ana(), "ana")
		if got, _ := readTunnel(t, ws, "welcome\n"); !strings.HasSuffix(got, "welcome\n") {
			t.Fatalf("%s: before the change, the client read %q, want the welcome line", name, got)
		}

		mesh.apply(mesh.yaml(after))
		if got, _ := readTunnel(t, ws, ""); !strings.Contains(got, "no longer have access") {
			t.Errorf("%s: after the change, the client read %q, want \"no longer have access\"", name, got)
		}
		_ = ws.CloseNow()
	}
}

func TestLiteralOwnPlaceholderIsRefusedAsAccountName(t *testing.T) {
	t.Parallel()
	mesh := newFleetMesh(t, fleetServer("*", ""))
	ws, _ := mesh.open("web-1", mesh.ana(), "(own)")
	defer ws.CloseNow()
	if got, _ := readTunnel(t, ws, "welcome\n"); !strings.Contains(got, "may not use this account") ||
		!strings.Contains(got, "iapmesh get applications") {
		t.Errorf("the client read %q, want the refusal and the command that lists accounts", got)
	}
}

// BenchmarkFleet opens a tunnel to the last server of a route and requests an account. The CPU time
// includes the client and the server.
func BenchmarkFleet(b *testing.B) {
	for _, size := range []int{1, 5000} {
		var servers strings.Builder
		for i := 1; i < size; i++ {
			fmt.Fprintf(&servers, "- {server: s%d, url: 'ssh://10.0.%d.%d:TCP', host_key: %s}\n", i, i/250, i%250, hostKey)
		}

		mesh := newFleetMesh(b, servers.String()+fleetServer("web-1", "eu-west"))
		cookie := mesh.ana()
		login := func() {
			ws, refusal := mesh.open("web-1", cookie, "deploy")
			if ws == nil {
				b.Fatalf("the proxy refused the tunnel with the code %s", refusal)
			}
			defer ws.CloseNow()
			for got := ""; !strings.HasSuffix(got, "welcome\n"); {
				_, message, err := ws.Read(b.Context())
				if got += string(message); err != nil {
					b.Fatalf("reading the welcome line: got %q and error %v", got, err)
				}
			}
		}

		login() // the first login builds the route plan
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			b.ReportAllocs()
			before := cpuTime(b)
			for b.Loop() {
				login()
			}
			b.ReportMetric(float64((cpuTime(b)-before).Microseconds())/float64(b.N), "cpu-µs/op")
		})
	}
}
