package robustness_test

import (
	"io"
	"net"
	"net/url"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"

	"github.com/iapmesh/iapmesh/node/nodetest"
)

// startEtcd runs a single-member etcd cluster, and returns its client address.
func startEtcd(t testing.TB) string {
	loopback := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	config := embed.NewConfig()
	config.Dir = t.TempDir()
	config.ListenClientUrls, config.AdvertiseClientUrls = loopback, loopback
	config.ListenPeerUrls, config.AdvertisePeerUrls = loopback, loopback
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	config.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewNop())
	config.UnsafeNoFsync = true

	server, err := embed.StartEtcd(config)
	if err != nil {
		t.Fatalf("start etcd: %v", err)
	}
	t.Cleanup(server.Close)

	select {
	case <-server.Server.ReadyNotify():
	case <-time.After(nodetest.Patience):
		t.Fatal("etcd did not become ready")
	}
	return server.Clients[0].Addr().String()
}

// relay forwards one control node's connections to etcd, so that a partition can cut them, too.
type relay struct {
	address string

	mu    sync.Mutex
	cut   bool
	conns []net.Conn
}

func startRelay(t testing.TB, target string) *relay {
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatalf("listen for etcd clients: %v", err)
	}
	r := &relay{address: listener.Addr().String()}

	var running sync.WaitGroup
	running.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			running.Go(func() { r.forward(client, target) })
		}
	})

	t.Cleanup(func() {
		listener.Close()
		r.setCut(true)
		running.Wait()
	})
	return r
}

func (r *relay) forward(client net.Conn, target string) {
	defer client.Close()
	server, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer server.Close()

	r.mu.Lock()
	cut := r.cut
	r.conns = append(r.conns, client)
	r.mu.Unlock()
	if cut {
		return
	}

	// Either direction ends with an error when the connection is cut.
	go func() { _, _ = io.Copy(client, server) }()
	_, _ = io.Copy(server, client)
}

func (r *relay) setCut(cut bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.cut = cut
	if cut {
		for _, conn := range r.conns {
			conn.Close()
		}
		r.conns = nil
	}
}
