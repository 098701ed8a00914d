package integration_test

import (
	"crypto/rand"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// snapshotHasKey saves a snapshot, and reports whether it has an entry at path.
func snapshotHasKey(mesh *nodetest.Mesh, path string) bool {
	return slices.ContainsFunc(mesh.Open(mesh.Save(rand.Text())).Entries,
		func(e snapshotfile.Entry) bool { return e.Key == path })
}

// awaitFormer advances the clocks until the records of the given proxies, which have left, are moved to the
// list of former nodes.
func awaitFormer(mesh *nodetest.Mesh, ids ...string) {
	for range 3 { // advance in steps, so that no running node expires
		mesh.Drift(10 * time.Hour)
		mesh.OutlastSilence()
	}
	for _, id := range ids {
		mesh.Eventually("the node's record is moved to the former nodes", func() bool { return snapshotHasKey(mesh, state.FormerPath(id)) })
	}
}

// The aggregator is not a control node, so it knows the former node only if its replication stream includes
// that node's record.
func TestAggregatorAcceptsLateAuditRecordsFromFormerNode(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	aggregator := mesh.AddNodeWith("agg", nodetest.NodeOptions{Region: "us", Roles: []string{"aggregator"},
		Key: mesh.IssueKey("agg", func(r *iapmeshv1.IssueKeyRequest) {
			r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
		})})
	mesh.AddNodeWith("stays", nodetest.NodeOptions{Region: "us"})
	gone := mesh.AddNodeWith("gone", nodetest.NodeOptions{Region: "us"})

	id := gone.NodeID()
	gone.Stop()
	gone.Remove()
	awaitFormer(mesh, id)

	since := mesh.Now()
	mesh.Eventually("the aggregator has a late audit record from the former node", func() bool { // retry, because the node may learn that it has left before it has sent a record
		gone.Start()
		var removed *membership.RemovedError
		if err := gone.AwaitEnd(); !errors.As(err, &removed) || removed.State != keyring.NodeLeft {
			t.Fatalf("the removed node exited with %v, want a RemovedError with the state left", err)
		}
		return len(aggregator.Records(&iapmeshv1.QueryRequest{Node: id, From: state.Stamp(since)})) > 0
	})
}
