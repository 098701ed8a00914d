package bootstrap_test

import (
	"log/slog"
	"net/url"
	"path/filepath"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
)

// startEtcd starts a single-member etcd cluster and returns its URL.
func startEtcd(t *testing.T) string {
	t.Helper()
	c := embed.NewConfig()
	c.Dir = t.TempDir()
	loopback := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	c.ListenClientUrls, c.AdvertiseClientUrls, c.ListenPeerUrls, c.AdvertisePeerUrls = loopback, loopback, loopback,
		loopback
	c.InitialCluster = c.InitialClusterFromName(c.Name)
	c.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewNop())

	server, err := embed.StartEtcd(c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(server.Close)

	select {
	case <-server.Server.ReadyNotify():
	case <-time.After(time.Minute):
		t.Fatal("etcd did not become ready within a minute")
	}
	return "http://" + server.Clients[0].Addr().String()
}

func TestInitRejectsSecondMeshInSameStore(t *testing.T) {
	t.Parallel()
	for engine, store := range map[string]node.Store{
		"raft": {}, "etcd": {Engine: "etcd", Endpoints: []string{startEtcd(t)}},
	} {
		t.Run(engine, func(t *testing.T) {
			t.Parallel()
			c := node.DefaultConfig()
			c.Name, c.Region, c.Roles, c.Store = "ctl-1", "eu-west", []string{"control"}, store
			c.DataDir, c.Listen.Mesh = filepath.Join(t.TempDir(), "ctl-1"), "127.0.0.1:7443"
			first := bootstrap.InitConfig{Config: c, TrustDomain: "mesh.test", Admin: "ana",
				Logger: slog.New(slog.DiscardHandler)}
			again := first
			if engine == "etcd" { // another control node's directory, but the same etcd
				again.DataDir = filepath.Join(t.TempDir(), "ctl-2")
			}

			made, err := bootstrap.Init(t.Context(), first)
			if err != nil || made.MeshID == "" || made.Profile.Mesh != made.MeshID {
				t.Fatalf("Init = %+v, %v; want a mesh ID and a profile for that mesh", made, err)
			}
			if _, err := bootstrap.Init(t.Context(), again); !fault.Is(err, fault.Conflict) {
				t.Errorf("second Init on the same store: got error %v, want Conflict", err)
			}
		})
	}
}
