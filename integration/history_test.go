package integration_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// An operator who finds the raft directory damaged deletes it, and the leader then sends the node the state
// again.
func TestControlNodeRecoversFromDeletedRaftDirectory(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	empty := mesh.In("eu-west") // this node created the mesh, and the others joined later
	ana := empty.SignIn("ana@example.com")

	empty.Stop()
	if err := os.RemoveAll(filepath.Join(empty.DataDir(), "raft")); err != nil {
		t.Fatal(err)
	}

	empty.Start()
	empty.AwaitReady()
	mesh.AwaitVoters()
	empty.Serves(ana, http.StatusOK)
}

// awaitReach waits until every node has stored the Raft log index that control node r has reached since its
// last start. before is the index that r reported before that start, which the leader may still be showing.
func awaitReach(mesh *nodetest.Mesh, r *nodetest.Region, before uint64) {
	id, saves, at := r.NodeID(), 0, store.Revision{}
	mesh.Eventually("the mesh remembers how far the log of "+r.Name+" has come", func() bool {
		reported := mesh.Node(r.Config().Name).Report.GetLogReached()
		saves++
		saved := mesh.Open(mesh.Save(fmt.Sprintf("reach-%d.snapshot", saves)))
		entries := saved.Entries
		at = saved.Revision
		i := slices.IndexFunc(entries, func(e store.Entry) bool { return e.Key == state.PathLogReach })
		if reported <= before || i < 0 {
			return false
		}
		var reach iapmeshv1.LogReach
		return proto.Unmarshal(entries[i].Value, &reach) == nil && reach.Index[id] == reported
	})

	mesh.Eventually("every node has the revision that records the log index", func() bool {
		status, err := mesh.TryStatus()
		return err == nil && !slices.ContainsFunc(status.Nodes, func(n *iapmeshv1.NodeStatus) bool {
			return state.RevisionOf(n.Report.GetRevision()).Before(at)
		})
	})
}

// One control node's virtual machine is rolled back to an earlier snapshot while a second node is down, and
// then the third node stops. Neither of the two nodes that then run knows that Bob was blocked in the
// meantime, so they must not elect a leader.
func TestRolledBackDiskDoesNotUnblockUser(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	whole, rolled, away := mesh.In("eu-west"), mesh.In("us-east"), mesh.In("ap-south")
	bob := whole.SignIn("bob@example.com")

	before := mesh.Node(rolled.Config().Name).Report.GetLogReached()
	rolled.Stop()
	putBack := rolled.CopyDisk()
	rolled.Start()
	rolled.AwaitReady()
	awaitReach(mesh, rolled, before)

	away.Stop()
	mesh.Block(bob.Subject)
	rolled.EventuallyRefuses(bob)

	rolled.Stop()
	whole.Stop()
	putBack()

	away.Start()
	rolled.Start()
	if err := rolled.AwaitEnd(); !errors.Is(err, raftstore.ErrOutdated) {
		t.Fatalf("the node with the rolled-back disk exited with %v, want ErrOutdated", err)
	}

	rolled.Start()
	mesh.Eventually("the rolled-back node reports that it is waiting for a leader",
		func() bool { return strings.Contains(rolled.Unready(), "is waiting for a leader") })
	mesh.Eventually("the other running node reports that the rolled-back node lost state", func() bool {
		client, err := mesh.Profile().Dial()
		if err != nil {
			t.Fatal(err)
		}
		defer client.Close()
		err = client.CallNode(t.Context(), "", away.API(),
			func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
				_, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{}, o...)
				return err
			})
		if !fault.Is(err, fault.Unavailable) {
			t.Fatalf("GetStatus without a leader: got error %v, want Unavailable", err)
		}
		return strings.Contains(err.Error(), rolled.Config().Name+" lost part of the state")
	})

	whole.Start()
	for range 2 {
		for _, r := range mesh.Regions() {
			r.AwaitReady()
			r.EventuallyRefuses(bob)
			requireSignInBlocked(t, mesh, r, "bob@example.com")
		}
		rolled.Stop()
		rolled.Start()
	}
}
