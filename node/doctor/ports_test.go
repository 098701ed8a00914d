package doctor_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// port simulates the result of connecting to an address.
type port func(ctx context.Context) (net.Conn, error)

func open(context.Context) (net.Conn, error) {
	near, far := net.Pipe()
	return near, far.Close()
}

func closed(context.Context) (net.Conn, error) { return nil, syscall.ECONNREFUSED }

func dropped(ctx context.Context) (net.Conn, error) {
	<-ctx.Done()
	return nil, os.ErrDeadlineExceeded
}

func server(t *testing.T, withTLS bool, status int, body string) port {
	l := bufconn.Listen(1 << 16)
	s := &httptest.Server{Listener: l, Config: &http.Server{Handler: http.HandlerFunc(
		func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(status)
			io.WriteString(w, body)
		})}}
	if withTLS {
		s.StartTLS()
	} else {
		s.Start()
	}
	t.Cleanup(s.Close)
	return l.DialContext
}

// addressedConn is a connection with the given local and remote addresses.
type addressedConn struct {
	net.Conn
	from, to net.Addr
}

func (b addressedConn) LocalAddr() net.Addr  { return b.from }
func (b addressedConn) RemoteAddr() net.Addr { return b.to }

// simulateNetwork gives the nodes the addresses 192.0.2.1 and up, and resolves every host to dns. Ports are
// open unless ports says otherwise. A key of ports is an address, or "NODE to ADDRESS" for the connections
// of one node.
func (w *testMesh) simulateNetwork(dns string, ports map[string]port) {
	tcp := func(address string) net.Addr { return net.TCPAddrFromAddrPort(netip.MustParseAddrPort(address)) }
	w.view.Config.Settings.SignInHost = "auth.test"
	w.view.Keyring.SigningKeys = map[string]*keyring.SigningKey{"ours": {}}

	for i, n := range w.view.Keyring.NodesByRegion() {
		ip := fmt.Sprint("192.0.2.", i+1)
		n.Addresses = keyring.Addresses{Mesh: ip + ":7443", Gossip: ip + ":7946", Proxy: ip + ":443"}
		w.nodes[n.ID].LookupHost = func(context.Context, string) ([]string, error) { return []string{dns}, nil }
		w.nodes[n.ID].Dial = func(ctx context.Context, _, address string) (net.Conn, error) {
			connect := open
			for _, name := range []string{address, n.Name + " to " + address} {
				if ports[name] != nil {
					connect = ports[name]
				}
			}
			conn, err := connect(ctx)
			if err != nil {
				return nil, &net.OpError{Op: "dial", Addr: tcp(address), Err: err}
			}
			return addressedConn{conn, tcp(ip + ":50000"), tcp(address)}, nil
		}
	}
}

func TestListenerPortsAreCheckedFromOtherNodes(t *testing.T) {
	t.Parallel()
	const users, gossip, balancer = "192.0.2.2:443", "192.0.2.2:7946", "198.51.100.1"
	const of = " nodes HTTPS listener of node px "
	for name, tc := range map[string]struct {
		dns     string
		ports   map[string]port
		stopped string
		want    []string
		never   string
	}{
		"all open": {dns: "192.0.2.2", never: "FINDING",
			want: []string{"OK" + of + "[eu/ctl us/far]", "OK nodes gossip port of node px [eu/ctl]"}},
		"no doubt about a port that others reached": {dns: "192.0.2.2", never: "NOT_CHECKED" + of,
			want: []string{"OK" + of}},
		"a firewall": {dns: "192.0.2.2", ports: map[string]port{users: dropped, "px to " + users: open}, never: "OK" + of,
			want: []string{"FINDING" + of + "[eu/ctl us/far] there is no connection to " + users}},
		"open only for one region": {dns: "192.0.2.2", ports: map[string]port{"far to " + users: dropped},
			want: []string{"OK" + of + "[eu/ctl]", "NOT_CHECKED" + of + "[us/far]"}, never: "FINDING" + of},
		"open only for a load balancer": {dns: balancer, ports: map[string]port{users: closed}, never: "FINDING",
			want: []string{"NOT_CHECKED" + of + "[eu/ctl eu/px us/far]"}},
		"no gossip": {dns: balancer, ports: map[string]port{gossip: closed}, never: "OK nodes gossip port of node px",
			want: []string{"FINDING nodes gossip port of node px [eu/ctl] there is no connection to " + gossip}},
		"a stopped node": {dns: balancer, ports: map[string]port{gossip: closed}, stopped: "px",
			want: []string{"FINDING nodes node px"}, never: "FINDING nodes gossip"},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				w := newTestMesh(t, []string{"app.test"}, "eu/px", "us/far")
				w.stopped = tc.stopped
				w.simulateNetwork(tc.dns, tc.ports)
				got := w.diagnose()
				wantChecks(t, got, tc.want...)
				if countWithPrefix(got, tc.never) > countWithPrefix(got, tc.never+" certificates") {
					t.Errorf("want no check that starts with %q, got:\n%s", tc.never, strings.Join(got, "\n"))
				}
			})
		})
	}
}

func TestClosedPortWarningPersistsUntilPortOpens(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const users = "192.0.2.2:443"
		w := newTestMesh(t, []string{"app.test"}, "eu/px", "us/a", "us/b", "us/c", "us/d")
		var repaired atomic.Bool
		var tries atomic.Int64
		w.simulateNetwork("192.0.2.2", map[string]port{"px to " + users: open, users: func(ctx context.Context) (net.Conn, error) {
			tries.Add(1)
			if repaired.Load() {
				return open(ctx)
			}
			return dropped(ctx)
		}})

		go w.mesh.RetryPorts(t.Context(), 0)
		time.Sleep(time.Minute)
		if tries.Load() > 0 {
			t.Error("nodes probed the port before doctor was run, want no probes")
		}

		w.diagnose()
		time.Sleep(time.Minute)
		if got := w.mesh.Warnings(); len(got) != 1 || got[0].Subject != "px" {
			t.Errorf("warnings while the port is closed = %v, want one about px", got)
		}

		repaired.Store(true)
		time.Sleep(20 * time.Second)
		if got := w.mesh.Warnings(); len(got) > 0 {
			t.Errorf("warnings after the port opened = %v, want none", got)
		}
	})
}

func TestClosedPortWarningStaysWhileNodeIsDown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const users = "192.0.2.2:443"
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		w.simulateNetwork("192.0.2.2", map[string]port{"px to " + users: open, users: dropped})
		w.diagnose()

		w.stopped = "px"
		go w.mesh.RetryPorts(t.Context(), 0)
		time.Sleep(50 * time.Second) // ends between two probes
		if got := w.mesh.Warnings(); len(got) != 1 {
			t.Errorf("warnings = %v, want one, because no node has seen the port open", got)
		}
	})
}

func TestListenerIsNotCheckedWithoutSecondNode(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		w.simulateNetwork("192.0.2.2", map[string]port{"192.0.2.2:443": server(t, true, 200, `{"keys": [{"kid": "ours"}]}`)})
		w.nodes["ctl"].Dial = nil
		got := w.diagnose()
		wantChecks(t, got, "NOT_CHECKED nodes HTTPS listener of node px [eu/px]", "OK dns connection to app.test, auth.test")
		if countWithPrefix(got, "OK nodes HTTPS")+countWithPrefix(got, "NOT_CHECKED dns connection") > 0 {
			t.Errorf("want the HTTPS listener not reported as OK, and the DNS connection checked, got:\n%s",
				strings.Join(got, "\n"))
		}
	})
}

func TestDNSTargetCheckIdentifiesResponder(t *testing.T) {
	t.Parallel()
	const elsewhere, node = "198.51.100.1", "192.0.2.3"
	answers := func(withTLS bool, status int, body string) func(*testing.T) port {
		return func(t *testing.T) port { return server(t, withTLS, status, body) }
	}
	always := func(p port) func(*testing.T) port { return func(*testing.T) port { return p } }

	for name, tc := range map[string]struct {
		dns     string
		target  func(*testing.T) port
		trusted bool
		result  string
		says    string
	}{
		"this mesh":          {elsewhere, answers(true, 200, `{"keys": [{"kid": "ours"}]}`), false, "OK", "where this mesh responds"},
		"another mesh":       {elsewhere, answers(true, 200, `{"keys": [{"kid": "old"}]}`), false, "FINDING", "where another server"},
		"another server":     {elsewhere, answers(true, 404, "not found"), false, "FINDING", "where another server"},
		"one without TLS":    {elsewhere, answers(false, 200, ""), false, "FINDING", "where a server responds without TLS"},
		"nothing":            {elsewhere, always(closed), false, "FINDING", "which refuses connections"},
		"a node's firewall":  {node, always(dropped), false, "FINDING", "which does not accept connections"},
		"perhaps a router":   {elsewhere, always(dropped), false, "NOT_CHECKED", "which does not accept connections"},
		"perhaps a CDN":      {elsewhere, answers(true, 403, "no robots"), true, "NOT_CHECKED", "which returns 403"},
		"a node not ready":   {elsewhere, answers(true, 503, ""), false, "NOT_CHECKED", "which returns 503"},
		"a set without keys": {elsewhere, answers(true, 200, `{"keys": []}`), false, "NOT_CHECKED", "which returns 200"},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				w := newTestMesh(t, []string{"app.test"}, "eu/px", "us/far")
				w.simulateNetwork(tc.dns, map[string]port{"px to " + tc.dns + ":443": tc.target(t)})
				if tc.trusted {
					w.view.Config.Settings.TrustedProxies = []string{"198.51.100.0/24"}
				}
				wantChecks(t, w.diagnose(), fmt.Sprintf("%s dns connection to app.test, auth.test [eu/px] DNS points to %s:443, %s",
					tc.result, tc.dns, tc.says))
			})
		})
	}
}

func TestApplyWarningsAreReportedAsFindings(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		w.mesh.Review = func(context.Context, *state.View) (findings, unchecked []*iapmeshv1.Finding) {
			return []*iapmeshv1.Finding{{Code: "odd", Text: "Route/r0: it is odd", Objects: []string{"route/r0"}},
				{Code: "odd", Text: "all is odd"}}, []*iapmeshv1.Finding{{Text: "too many"}}
		}
		wantChecks(t, w.diagnose(), "FINDING warnings Route/r0 [] Route/r0: it is odd", "FINDING warnings the configuration",
			"NOT_CHECKED warnings the configuration")

		w.mesh.Review = func(context.Context, *state.View) (findings, unchecked []*iapmeshv1.Finding) {
			<-t.Context().Done()
			return nil, nil
		}
		wantChecks(t, w.diagnose(), "NOT_CHECKED warnings the configuration [] timed out")
	})
}

func TestExpiredJoinKeyIsFinding(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		w.view.Keyring.Nodes["px"].BoundKey = "k"
		w.view.Keyring.Keys = map[string]*keyring.Key{"k": {ID: "k", Name: "fleet", State: keyring.KeyExpired,
			NotBefore: time.Now().Add(-2 * time.Hour), ExpiresAt: time.Now().Add(-time.Hour)}}
		wantChecks(t, w.diagnose(), "FINDING keys key fleet [] join key fleet (k) expired at")
	})
}
