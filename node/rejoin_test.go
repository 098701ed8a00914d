package node_test

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestAutoRemovedProxyRejoinsAndUploadsAuditLog(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	control := mesh.In("eu-west")
	key := mesh.IssueKey("fleet", func(r *iapmeshv1.IssueKeyRequest) {
		r.LeaveAfter = durationpb.New(keyring.MinLeaveAfter)
	})
	fleet := nodetest.NodeOptions{Key: key, Region: "eu-west"}
	peer, notified, unsent := mesh.AddNodeWith("peer", fleet), mesh.AddNodeWith("told", fleet),
		mesh.AddNodeWith("unsent", fleet)
	formerIDs := map[*nodetest.Region]string{notified: notified.NodeID(), unsent: unsent.NodeID()}
	ana := control.SignIn("ana@example.com")

	mesh.Eventually("the aggregator has stored the proxy's whole audit log", func() bool {
		end := notified.Node().AuditLogEnd
		return end.GetSize() > 0 && end.Stored == end.Size
	})

	mesh.Cut("told")
	mesh.Cut("unsent")
	unsent.EventuallyServes(ana)
	unsent.Stop()
	mesh.Heal("unsent")

	scenario.OutlastLeaveAfter(mesh, 2)
	change := mesh.Apply(mesh.Configuration() + "---\n{kind: Zone, name: later}\n")
	if len(change.Unconfirmed) != 2 || mesh.WatchRollout(change, true) != nil {
		t.Fatalf("change after two proxies left = %v, want 2 unconfirmed nodes and a successful rollout", change)
	}

	if proof := scenario.ProveLog(t, mesh, formerIDs[notified]); !proof.OK || proof.Complete {
		t.Errorf("proof of the departed proxy's log: error %v, losses %v; want it valid, with only its end unknown",
			proof.Err, proof.Losses)
	}

	// With the control node cut off, only another proxy can tell the proxy that it has left. The proxy then
	// stops serving, but not permanently.
	notified.Serves(ana, http.StatusOK)
	mesh.Cut("eu-west")
	mesh.Heal("told")
	notified.Stop() // a restart makes it ask at once, instead of waiting for the next round
	notified.Start()
	mesh.Eventually("the departed proxy refuses requests with status 421", func() bool {
		return ana.Poll(notified, nodetest.EchoHost, "/whoami") == http.StatusMisdirectedRequest
	})
	peer.Serves(ana, http.StatusOK)
	notified.Stop()
	mesh.Heal("eu-west")

	notified.Configure(func(c *node.Config) { c.Join.Key.File += ".deleted" })
	notified.Start()
	if removed, ok := errors.AsType[*membership.RemovedError](notified.AwaitEnd()); !ok || !removed.ByRule() {
		t.Fatalf("without a join key, the proxy stopped with %v, want a RemovedError caused by the key's leave_after rule",
			notified.AwaitEnd())
	}
	notified.Configure(func(c *node.Config) { c.Join.Key.File = key.File })
	notified.Start()
	if err := notified.AwaitEnd(); !node.StartsAnew(err) {
		t.Fatalf("with a join key, the proxy stopped with %v, want an error that restarts it as a new node", err)
	}

	// Rejoin as if no aggregator had been reachable to receive the earlier log.
	n, err := node.NewIn(t.Context(), unsent.Config(), node.Env{Now: mesh.Now})
	if err == nil {
		err = n.JoinAnew(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	if scenario.ProveLog(t, mesh, formerIDs[unsent]).OK {
		t.Error("the earlier log verifies before its last records have arrived, want it unverifiable")
	}

	for r, id := range formerIDs {
		r.Start()
		r.AwaitReady()
		r.EventuallyServes(ana)
		mesh.Eventually("the proxy has deleted its earlier log from the spool", func() bool {
			_, err := os.Stat(filepath.Join(r.DataDir(), "spool", "former", id))
			return os.IsNotExist(err)
		})
		if proof := scenario.ProveLog(t, mesh, id); r.NodeID() == id || !proof.Complete {
			t.Errorf("%s: former ID %s, current ID %s, proof error %v, open ends %v; want a new ID and a complete earlier log",
				r.Name, id, r.NodeID(), proof.Err, proof.OpenEnds)
		}
	}

	records := mesh.Records(&iapmeshv1.QueryRequest{Node: formerIDs[unsent], Limit: 100})
	if !slices.ContainsFunc(records, func(r *iapmeshv1.QueryResponse) bool {
		return scenario.Decode(t, r).Decision == audit.Allow
	}) {
		t.Error("the aggregator lacks the decision that the proxy recorded while it was cut off")
	}
}

func TestDialOutProxyRejoinsViaEntranceAndUploadsLog(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	name := mesh.In("eu-west").Config().Listen.Proxy
	mesh.Apply(scenario.WithEntrance(mesh, name))
	key := mesh.IssueKey("plant", func(r *iapmeshv1.IssueKeyRequest) {
		r.LeaveAfter = durationpb.New(keyring.MinLeaveAfter)
	})
	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: key, Region: "eu-west", DialOut: true,
		Entrance: name})
	former := plant.NodeID()

	mesh.Cut("plant") // its last records stay in the spool
	plant.Stop()
	mesh.Heal("plant")
	scenario.OutlastLeaveAfter(mesh, 1)

	n, err := node.NewIn(t.Context(), plant.Config(), node.Env{Now: mesh.Now})
	if err == nil {
		err = n.JoinAnew(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}

	plant.Start()
	plant.AwaitReady()
	mesh.Eventually("the proxy has deleted its earlier log from the spool", func() bool {
		_, err := os.Stat(filepath.Join(plant.DataDir(), "spool", "former", former))
		return os.IsNotExist(err)
	})
	if proof := scenario.ProveLog(t, mesh, former); plant.NodeID() == former || !proof.Complete {
		t.Errorf("former ID %s, current ID %s, proof error %v, open ends %v; want a new ID and a complete earlier log",
			former, plant.NodeID(), proof.Err, proof.OpenEnds)
	}
}
