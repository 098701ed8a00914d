package proxy_test

import (
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

// viewAge is a view's age that a test can change.
type viewAge struct{ atomic.Int64 }

func (a *viewAge) get() (time.Duration, bool) { return time.Duration(a.Load()), true }

func TestRoutesWithoutMaxStalenessStopAfterOneDay(t *testing.T) {
	t.Parallel()
	var age viewAge
	mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8", age: age.get})
	ana := mesh.ana()

	for _, tc := range []struct {
		age  time.Duration
		want int
	}{{24 * time.Hour, http.StatusOK}, {24*time.Hour + time.Second, http.StatusServiceUnavailable}} {
		age.Store(int64(tc.age))
		for name, got := range map[string]int{
			"a user":       mesh.get("billing.example.com", "/", ana).StatusCode,
			"a visitor":    mesh.get("open.example.com", "/", nil).StatusCode,
			"forward auth": mesh.forwardAuth(byParts("GET", "billing.example.com", "/"), ana, nil).StatusCode,
		} {
			if got != tc.want {
				t.Errorf("%s, with a view that is %s old: status = %d, want %d", name, tc.age, got, tc.want)
			}
		}
	}
}

func TestTunnelsAndGatewaysStopAfterOneDay(t *testing.T) {
	t.Parallel()
	for name, upstream := range map[string]string{
		"tcp":      `upstreams: [{url: "tcp://127.0.0.1:TCP"}]`,
		"ssh":      `upstreams: [{url: "ssh://127.0.0.1:TCP", host_key: ` + hostKey + "}]\nssh: {accounts: [reader]}",
		"postgres": `upstreams: [{url: "postgres://127.0.0.1:TCP"}]` + "\npostgres: {accounts: {reader: db-reader}}",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var age viewAge
			plain := newTestMesh(t, options{age: age.get})
			plain.proxy.SetGateway("postgres", lineGateway)
			plain.proxy.SetGateway("ssh", lineGateway)
			mesh := tcpMesh{plain, listenTCP(t, func(c net.Conn) { _, _ = io.Copy(c, c) })}

			route := withoutGateway(gatewayYAML)
			if name != "tcp" {
				route = strings.Replace(route, "[okta/finance]", "[okta/finance], accounts: [reader]", 1)
			}
			mesh.apply(mesh.yaml(route + upstream + "\n"))
			open := mesh.logIn(mesh.ana(), "reader")
			if got, end := readTunnel(t, open, "\n"); end != "" {
				t.Fatalf("the client read %q and then %q, want an open connection", got, end)
			}

			age.Store(int64(25 * time.Hour))

			got, end := readTunnel(t, open, "")
			if end != "ended" || name != "tcp" && !strings.Contains(got, "lost its connection") {
				t.Errorf("the client read %q and then the reason %q, want the outage and \"ended\"", got, end)
			}
			_, res, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, "ssh, postgres")
			if err == nil || res.StatusCode != http.StatusServiceUnavailable {
				t.Errorf("a new connection got %v and error %v, want status 503", res, err)
			}
		})
	}
}
