package node

import (
	"log/slog"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// A new control node can ship its log before the aggregator has the restored state. If the aggregator
// checked the records against the node's placeholder, they would look like forged proxy records.
func TestAggregatorDoesNotVerifyRecordsAgainstPlaceholderNode(t *testing.T) {
	t.Parallel()
	change := oneChange{Revision: store.Revision{Epoch: 1, Index: 7}, Reset: true,
		Entries: []store.Entry{state.PutMesh(keyring.Mesh{ID: "m-1"}),
			state.PutNode(&keyring.Node{ID: "n-old", PublicKey: make([]byte, 32), State: keyring.NodeActive})}}
	views := &viewSource{Source: state.NewSource(change, slog.New(slog.DiscardHandler))}
	if err := views.Run(t.Context()); err != nil {
		t.Fatal(err)
	}

	views.Introduce([]*keyring.Node{{ID: "n-new", Roles: []keyring.Role{keyring.RoleControl},
		State: keyring.NodeActive}})

	if views.Load().Keyring.Node("n-new") == nil {
		t.Fatal("the view has no placeholder for node n-new, want one")
	}
	if writer := views.writerOf("n-new"); writer != nil {
		t.Errorf("writerOf(n-new) = %+v, want nil for a placeholder", writer)
	}
}
