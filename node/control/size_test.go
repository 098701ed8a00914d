package control_test

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// A recipient group is a single record, which is rewritten whenever a member joins. Even for a large mesh,
// it must fit in one commit.
func TestRecipientGroupOfThousandsFitsInOneCommit(t *testing.T) {
	t.Parallel()
	const nodes = 2000
	member, err := seal.GenerateSealingKey()
	must.Do(t, err)
	members := map[string][]byte{}
	for i := range nodes {
		members[keyring.NodeID(fmt.Appendf(nil, "%032d", i))] = member.PublicKey()
	}

	a, _, err := seal.NewRecipientGroup(keyring.GroupGossip, members, (&clock{}).now())
	must.Do(t, err)
	size := len(state.PutRecipientGroup(&a).Value)
	t.Logf("%d bytes per member", size/nodes)
	// A proxy's join rewrites three groups: gossip, proxies, and the group of its region and selector.
	if limit := store.MaxBytes - 64<<10; 3*size > limit {
		t.Errorf("with %d proxies in one region, a join commits %d bytes, want at most %d", nodes, 3*size, limit)
	}
}
