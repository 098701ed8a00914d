// Package etcdtest runs a real single-member etcd in the test's process. It does not sync to disk, so it
// cannot simulate a power failure.
package etcdtest

import (
	"cmp"
	"net/url"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
)

const (
	anyPort = "127.0.0.1:0"
	maxWait = 2 * time.Minute // a passing test never reaches it
)

// Config lets a test restart a server. The zero value starts an empty server on a free port.
type Config struct {
	Dir     string // the data directory, which may already contain data
	Address string // where clients connect, as host:port
}

// Server is a running etcd.
type Server struct {
	Address string // host:port
	Etcd    *embed.Etcd
	Stop    func() // waits for the clients to disconnect; may be called more than once
}

// Start returns a server that is ready, and that stops at the end of the test.
func Start(t testing.TB, c Config) Server {
	t.Helper()
	if c.Dir == "" {
		c.Dir = t.TempDir()
	}
	clients := []url.URL{{Scheme: "http", Host: cmp.Or(c.Address, anyPort)}}
	peers := []url.URL{{Scheme: "http", Host: anyPort}}

	config := embed.NewConfig()
	config.Dir = c.Dir
	config.ListenClientUrls, config.AdvertiseClientUrls = clients, clients
	config.ListenPeerUrls, config.AdvertisePeerUrls = peers, peers
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	config.InitialClusterToken = c.Dir // gives each etcd its own cluster identity
	config.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewNop())
	config.UnsafeNoFsync = true

	etcd, err := embed.StartEtcd(config)
	if err != nil {
		t.Fatalf("start etcd: %v", err)
	}
	server := Server{Address: etcd.Clients[0].Addr().String(), Etcd: etcd, Stop: sync.OnceFunc(etcd.Close)}
	t.Cleanup(server.Stop)

	select {
	case <-etcd.Server.ReadyNotify():
	case err := <-etcd.Err():
		t.Fatalf("etcd failed before it was ready: %v", err)
	case <-time.After(maxWait):
		t.Fatal("timed out waiting until etcd is ready")
	}
	return server
}
