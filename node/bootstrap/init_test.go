package bootstrap_test

import (
	"log/slog"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
)

func TestInitRejectsSecondMeshInSameStore(t *testing.T) {
	t.Parallel()
	for engine, store := range map[string]node.Store{
		"raft": {}, "etcd": {Engine: "etcd", Endpoints: []string{"http://" + etcdtest.Start(t, etcdtest.Config{}).Address}},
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
