package node_test

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/state"
)

func TestNodesSpreadOverTheNearestAggregators(t *testing.T) {
	t.Parallel()
	nodes := map[string]*keyring.Node{}
	for id, region := range map[string]string{"a": "us", "b": "eu", "c": "eu"} {
		nodes[id] = &keyring.Node{ID: id, Region: region, State: keyring.NodeActive,
			Roles: []keyring.Role{keyring.RoleAggregator}, Addresses: keyring.Addresses{Mesh: id + ":7443"}}
	}
	v := &state.View{Keyring: &keyring.Snapshot{Contents: keyring.Contents{Nodes: nodes}}}

	chosen := map[string]int{}
	for i := range 100 {
		chosen[node.FirstAggregator(v, fmt.Sprint("n", i), "eu")]++
	}

	if len(chosen) != 2 || chosen["b"] < 35 || chosen["c"] < 35 {
		t.Errorf("aggregators chosen by 100 nodes = %v, want only b and c, each at least 35 times", chosen)
	}
}
