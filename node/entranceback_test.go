package node_test

import (
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/nodetest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestASiteFindsARestoredMeshAtTheEntrance(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	name := eu.Config().Listen.Proxy
	mesh.Apply(withEntrance(mesh, name))
	mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Entrance: name})
	saved := mesh.Save("mesh.snapshot")
	eu.Stop()
	eu.Rebootstrap(saved)
	eu.Start()
	mesh.Confirm() // it waits until the site has reported its denials
	mesh.Eventually("the site serves", func() bool { return eu.TrySignIn("ana@example.com").StatusCode == http.StatusOK })
}

func TestASiteJoinsAnewAtTheEntranceWithItsAuditLog(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	name := mesh.In("eu-west").Config().Listen.Proxy
	mesh.Apply(withEntrance(mesh, name))
	key := mesh.IssueKey("plant", func(r *iapmeshv1.IssueKeyRequest) {
		r.LeaveAfter = durationpb.New(keyring.MinLeaveAfter)
	})
	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: key, Region: "eu-west", DialOut: true,
		Entrance: name})
	former := plant.NodeID()
	mesh.Cut("plant") // its last records stay in the spool
	plant.Stop()
	mesh.Heal("plant")
	outlastLeaveAfter(mesh, 1)
	n, err := node.NewIn(t.Context(), plant.Config(), node.Env{Now: mesh.Now})
	if err == nil {
		err = n.JoinAnew(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	plant.Start()
	plant.AwaitReady()
	mesh.Eventually("the earlier log is deleted", func() bool {
		_, err := os.Stat(filepath.Join(plant.DataDir(), "spool", "former", former))
		return os.IsNotExist(err)
	})
	if proof := proveLog(t, mesh, former); plant.NodeID() == former || !proof.Complete {
		t.Errorf("it was %s, and is %s: %v, %v", former, plant.NodeID(), proof.Err, proof.OpenEnds)
	}
}
