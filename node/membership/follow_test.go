package membership

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/node/identity"
)

func TestFollowersSpreadOverTheNearestControlNodes(t *testing.T) {
	t.Parallel()
	known := []leaderclient.ControlNode{{NodeID: "a", Region: "us"}, {NodeID: "b", Region: "eu"},
		{NodeID: "c", Region: "eu"}}

	orders := map[string]int{}
	for i := range 100 {
		m := &Membership{Config: Config{Identity: &identity.Identity{
			Public: identity.Public{NodeID: fmt.Sprint("n", i), Region: "eu"}}}}
		order := ""
		for range 4 {
			order += m.nextToFollow(known).NodeID
		}
		orders[order]++
	}

	if len(orders) != 2 || orders["bcab"] < 35 || orders["cbac"] < 35 {
		t.Errorf("number of nodes per order of control nodes = %v, want only bcab and cbac, at least 35 each", orders)
	}
}
