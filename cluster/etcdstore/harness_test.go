package etcdstore_test

import (
	"cmp"
	"context"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/txntest"
)

const (
	patience = 2 * time.Minute // timeout for every wait; a passing test never reaches it
	history  = 32              // small, so that the tests quickly exceed the retained history
)

// runningStore is a store whose Run method is running.
type runningStore struct {
	*etcdstore.Store
	stop func()
}

// open opens and runs a store, and waits until it has loaded the state. The store stops at the end of the
// test.
func open(t testing.TB, cfg etcdstore.Config) runningStore {
	t.Helper()
	m := run(t, cfg)
	txntest.Wait(t, m, store.Revision{Epoch: 1})
	return m
}

// run is like open, but does not wait for the state.
func run(t testing.TB, cfg etcdstore.Config) runningStore {
	t.Helper()
	cfg.History = cmp.Or(cfg.History, history)
	s, err := etcdstore.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	stop := sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("Run returned an unexpected error: %v", err)
		}
	})
	t.Cleanup(stop)
	return runningStore{s, stop}
}

// config returns a store configuration with timeouts so long that the store keeps its connection and its
// lease if the machine pauses for a while.
func config(addr, prefix, node string) etcdstore.Config {
	return etcdstore.Config{
		Client: clientv3.Config{
			Endpoints: []string{addr}, DialTimeout: patience, DialKeepAliveTime: patience,
			DialKeepAliveTimeout: patience,
			DialOptions: []grpc.DialOption{grpc.WithConnectParams(grpc.ConnectParams{
				Backoff: backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1,
					MaxDelay: 20 * time.Millisecond},
				MinConnectTimeout: patience,
			})},
		},
		Bootstrap: true, Prefix: prefix, NodeID: node, Address: node + ".example:7443", LeaseTTL: 30 * time.Second,
	}
}

// tcpProxy is a TCP proxy to an etcd. A test can cut it, and then point it at another address.
type tcpProxy struct {
	addr string

	mu     sync.Mutex
	target string // empty while the proxy is cut
	conns  map[net.Conn]struct{}
}

func newTCPProxy(t testing.TB, target string) *tcpProxy {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })

	w := &tcpProxy{addr: l.Addr().String(), target: target, conns: map[net.Conn]struct{}{}}
	t.Cleanup(w.Cut)
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go w.forward(c)
		}
	}()
	return w
}

func (w *tcpProxy) forward(c net.Conn) {
	defer c.Close()
	w.mu.Lock()
	target := w.target
	w.mu.Unlock()
	if target == "" {
		return
	}

	far, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer far.Close()

	w.mu.Lock()
	cut := w.target != target
	w.conns[c], w.conns[far] = struct{}{}, struct{}{}
	w.mu.Unlock()
	if cut {
		return
	}

	go func() {
		io.Copy(far, c)
		far.Close()
	}()
	io.Copy(c, far)
}

func (w *tcpProxy) Cut() { w.Heal("") }

func (w *tcpProxy) Heal(target string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.target = target
	for c := range w.conns {
		c.Close()
	}
	clear(w.conns)
}

func value(t testing.TB, r store.Reader, key string) string {
	t.Helper()
	e, err := r.Get(t.Context(), key)
	if err != nil {
		t.Fatalf("get %s: %v", key, err)
	}
	return string(e.Value)
}
