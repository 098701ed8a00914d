package upstream_test

import (
	"context"
	"log/slog"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// eagerFleet is a fleet to which the pool opens extra connections.
type eagerFleet struct {
	*fleet
	room   atomic.Int64           // how many more connections the proxies accept
	retire atomic.Pointer[func()] // retires the newest connection
}

func newEagerFleet(f *fleet, room int64) *eagerFleet {
	eager := &eagerFleet{fleet: f}
	eager.room.Store(room)
	f.pool = upstream.NewPool(slog.New(slog.DiscardHandler), nil, eager, newWiki())
	return eager
}

func (*eagerFleet) Reserve(int64) func() { return func() {} }
func (*eagerFleet) SmallMesh() bool      { return true }

func (f *eagerFleet) Dial(ctx context.Context, id string) (net.Conn, error) {
	if f.room.Add(-1) < 0 {
		return nil, net.ErrClosed
	}
	c, err := f.fleet.Dial(ctx, id)
	if err != nil {
		return nil, err
	}
	return relayedConn{c, f}, nil
}

type relayedConn struct {
	net.Conn
	fleet *eagerFleet
}

func (c relayedConn) OnRetire(retire func()) { c.fleet.retire.Store(&retire) }

// openTunnel opens a tunnel through the group's first proxy, and then lets time pass for the extra
// connections.
func (f *fleet) openTunnel(g *upstream.Group) (by string, took time.Duration) {
	f.t.Helper()
	r, _ := http.NewRequestWithContext(f.t.Context(), http.MethodGet, "/", nil)
	requestKinds["a tunnel"](r)

	began := time.Now()
	res, u, err := g.Do(r, g.Upstreams()[0])
	if err != nil {
		f.t.Fatal(err)
	}
	res.Body.Close()
	u.Done()

	defer advance(time.Second)
	return u.Name, time.Since(began)
}

func TestSpareTunnelConnectionsToProxyFailOverAndRetireWithRelay(t *testing.T) {
	t.Parallel()
	inBubble(t, "a tunnel to an older proxy that has vanished fails over", func(t *testing.T, f *fleet) {
		newEagerFleet(f, 100)
		both := proxies("p", 2, false)
		g := f.route("app", false, f.region("us", both...))
		f.openTunnel(g)

		f.setVanished(true, both[0])
		if by, took := f.openTunnel(g); by != "node://p1" || took > 3*time.Second {
			t.Errorf("first tunnel: served by %s after %s, want node://p1 within 3s", by, took)
		}

		if by, took := f.openTunnel(g); by != "node://p1" || took > 400*time.Millisecond {
			t.Errorf("second tunnel: served by %s after %s, want node://p1 within 400ms", by, took)
		}
	})

	inBubble(t, "they retire with their relay", func(t *testing.T, f *fleet) {
		eager := newEagerFleet(f, 100)
		g := f.route("app", false, f.region("us", proxies("p", 1, false)...))
		f.openTunnel(g)
		if _, took := f.openTunnel(g); took != 0 {
			t.Errorf("a tunnel waited %s for a connection, want an extra connection to be ready", took)
		}

		(*eager.retire.Load())()
		if _, took := f.openTunnel(g); took != f.handshake {
			t.Errorf("a tunnel took %s, want the time of a new connection", took)
		}
	})

	inBubble(t, "a proxy that refuses them stays healthy", func(t *testing.T, f *fleet) {
		newEagerFleet(f, 1)
		g := f.route("app", false, f.region("us", proxies("p", 1, false)...))
		f.openTunnel(g)

		if u := g.Upstreams()[0]; !u.Healthy() {
			t.Errorf("the proxy is unhealthy with %v after it refused extra connections, want it healthy", u.Failure().Err)
		}
	})
}
