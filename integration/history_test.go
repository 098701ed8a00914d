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
	"github.com/iapmesh/iapmesh/node/nodetest"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Whoever finds the raft directory damaged removes it: the leader sends the node what it needs.
func TestAControlNodeComesBackWithoutItsState(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	empty := mesh.In("eu-west") // it created the mesh, and met the others later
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

// awaitReach waits until every node remembers how far the log of a control node has come since it was
// started. before is what it reported until then: the leader may know nothing newer yet.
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

	mesh.Eventually("every node has that", func() bool {
		status, err := mesh.TryStatus()
		return err == nil && !slices.ContainsFunc(status.Nodes, func(n *iapmeshv1.NodeStatus) bool {
			return state.RevisionOf(n.Report.GetRevision()).Before(at)
		})
	})
}

// The virtual machine of one control node is put back to last night's snapshot while another one is down and
// the third one restarts. Both that run have not heard that bob was blocked since.
func TestADiskThatIsPutBackUnblocksNobody(t *testing.T) {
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
		t.Fatalf("the node whose disk was put back: %v", err)
	}

	rolled.Start()
	mesh.Eventually("it says what it waits for",
		func() bool { return strings.Contains(rolled.Unready(), "is waiting for a leader") })
	mesh.Eventually("the other one says it, too", func() bool {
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
			t.Fatalf("status without a leader: %v", err)
		}
		return strings.Contains(err.Error(), rolled.Config().Name+" lost part of the state")
	})

	whole.Start()
	for range 2 {
		for _, r := range mesh.Regions() {
			r.AwaitReady()
			r.EventuallyRefuses(bob)
			blocks(t, mesh, r, "bob@example.com")
		}
		rolled.Stop()
		rolled.Start()
	}
}
