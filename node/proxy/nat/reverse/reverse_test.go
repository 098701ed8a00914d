package reverse_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
)

// site simulates a proxy behind NAT, and one node to which it connects. The proxy's servers respond with
// the name of their protocol.
type site struct {
	t         *testing.T
	pool      reverse.Pool
	connector *reverse.Connector
	arrived   chan net.Conn
	closed    chan struct{}
	epoch     atomic.Int32 // incremented when the NAT loses its state; it drops packets of older connections
	open      atomic.Int32 // connections that the proxy has not closed
	refuses   atomic.Bool
	unwanted  atomic.Bool
	stop      func() // stops the proxy
}

const connectTime = 200 * time.Millisecond

func startSite(t *testing.T) *site {
	s := &site{t: t, arrived: make(chan net.Conn), closed: make(chan struct{})}
	s.run(func(ctx context.Context) error { return s.pool.Run(ctx, s, func(net.Conn) string { return "plant" }) })
	s.connector = &reverse.Connector{Dial: s.dial, Logger: slog.New(slog.DiscardHandler),
		Nodes: func() ([]string, <-chan struct{}) {
			if s.unwanted.Load() {
				return nil, nil
			}
			return []string{"eu"}, nil
		},
		Adopt: func(c net.Conn, proto string, greeting []byte) error {
			if s.refuses.Load() {
				return errors.New("it stops")
			}
			_, err := c.Write(greeting)
			go func() {
				_, _ = io.WriteString(c, proto)
				c.Close()
			}()
			return err
		}}
	s.stop = s.run(s.connector.Run)
	return s
}

func (s *site) run(f func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- f(ctx) }()
	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			s.t.Error(err)
		}
	})
	s.t.Cleanup(stop)
	return stop
}

func (s *site) Accept() (net.Conn, error) {
	select {
	case c := <-s.arrived:
		return c, nil
	case <-s.closed:
		return nil, net.ErrClosed
	}
}

func (s *site) Close() error   { close(s.closed); return nil }
func (s *site) Addr() net.Addr { return nil }

func (s *site) dial(ctx context.Context, _ string) (net.Conn, error) {
	select {
	case <-time.After(connectTime):
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	inside, natInside := net.Pipe()
	natOutside, outside := net.Pipe()
	epoch := s.epoch.Load()
	pass := func(to, from net.Conn) {
		for buf := make([]byte, 64); ; {
			n, err := from.Read(buf)
			if s.epoch.Load() == epoch && err != nil {
				to.Close()
			} else if s.epoch.Load() == epoch {
				_, _ = to.Write(buf[:n])
			}
			if err != nil {
				return
			}
		}
	}

	s.open.Add(1)
	go pass(natInside, natOutside)
	go func() { pass(natOutside, natInside); s.open.Add(-1) }()
	select {
	case s.arrived <- outside:
	case <-s.closed:
		outside.Close()
	}
	return inside, nil
}

// call takes a connection as a request would, and returns the protocol of the server that responded.
func (s *site) call(dial func(context.Context, string) (net.Conn, error)) (string, error) {
	ctx, cancel := context.WithTimeout(s.t.Context(), 5*time.Second)
	defer cancel()
	c, err := dial(ctx, "plant")
	if err != nil {
		return "", err
	}
	defer c.Close()
	proto, err := io.ReadAll(c)
	return string(proto), err
}

func (s *site) wantServed() {
	s.t.Helper()
	if proto, err := s.call(s.pool.DialProxy); err != nil || proto != peer.ProtoProxy {
		s.t.Errorf("a request reached the server %q (error: %v), want the proxy protocol", proto, err)
	}
}

func (s *site) failsWithin(d time.Duration) {
	s.t.Helper()
	began := time.Now()
	if _, err := s.call(s.pool.DialProxy); err == nil || time.Since(began) > d {
		s.t.Errorf("the request returned after %s with error %v, want an error within %s", time.Since(began), err, d)
	}
}

func (s *site) wantOpenAfter(after time.Duration, connections int32) {
	s.t.Helper()
	time.Sleep(after)
	synctest.Wait()
	if got := s.open.Load(); got != connections {
		s.t.Errorf("%d connections are open, want %d", got, connections)
	}
}

func TestCallerWaitsForFirstConnectionAndSelectsProtocol(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSite(t)
		synctest.Wait()
		if states := s.connector.States(); len(states) != 1 || states[0].Err == nil {
			t.Errorf("States before the first connection = %v, want one state with an error", states)
		}

		s.wantServed()
		if proto, err := s.call(s.pool.DialMesh); err != nil || proto != peer.ProtoMesh {
			t.Errorf("DialMesh reached the server %q (error: %v), want the mesh protocol", proto, err)
		}
		s.wantOpenAfter(time.Minute, 2)
		if states := s.connector.States(); len(states) != 1 || states[0].Err != nil {
			t.Errorf("States while connected = %v, want one state without an error", states)
		}

		s.unwanted.Store(true)
		s.wantOpenAfter(2*time.Second, 0)
	})
}

func TestManyConcurrentCallersGetConnections(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSite(t)
		s.wantOpenAfter(time.Second, 2)

		var callers sync.WaitGroup
		for range 500 { // with only two connections at a time, this would take 50 s
			callers.Go(s.wantServed)
		}
		callers.Wait()

		if time.Sleep(time.Second); s.open.Load() > 32 {
			t.Errorf("spare connections after the burst = %d, want at most 32", s.open.Load())
		}
		s.wantOpenAfter(20*time.Second, 2)
	})
}

func TestSilentlyDroppedSpareConnectionsAreReplaced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSite(t)
		s.wantOpenAfter(time.Second, 2)

		s.epoch.Add(1)
		s.wantOpenAfter(15*time.Second, 2)

		began := time.Now()
		if s.wantServed(); time.Since(began) > 0 {
			t.Errorf("the caller waited %s for a dead connection, want no wait", time.Since(began))
		}
	})
}

func TestCallersFailFastWhenProxyStops(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSite(t)
		s.wantOpenAfter(time.Second, 2)

		s.refuses.Store(true)
		s.failsWithin(0)
		s.wantOpenAfter(time.Second, 2)

		s.stop()
		s.failsWithin(1500 * time.Millisecond)
		s.failsWithin(0)

		s.refuses.Store(false)
		s.connector = &reverse.Connector{Nodes: s.connector.Nodes, Dial: s.dial, Adopt: s.connector.Adopt, Logger: s.connector.Logger}
		s.run(s.connector.Run)
		s.wantOpenAfter(time.Second, 2)
		s.wantServed()
	})
}

func TestSpareConnectionsOfOneProxyAreLimited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := startSite(t)
		s.stop()

		for range 100 {
			c, err := s.dial(t.Context(), "eu")
			if err != nil {
				t.Fatal(err)
			}
			go func() {
				defer c.Close()
				for {
					if _, err := io.ReadFull(c, make([]byte, 2)); err != nil {
						return
					}
					_, _ = c.Write([]byte("y"))
				}
			}()
		}

		s.wantOpenAfter(time.Minute, 64)
	})
}
