package node

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
)

func TestStaleViewDoesNotMarkUnknownAggregatorAsLeft(t *testing.T) {
	t.Parallel()
	aggregator := []keyring.Role{keyring.RoleAggregator}
	proxy := &keyring.Node{State: keyring.NodeActive, Roles: []keyring.Role{keyring.RoleProxy}}
	var s unknownAggregators
	began := time.Now()

	for _, step := range []struct {
		id      string
		record  *keyring.Node
		at, age int // in seconds
		left    bool
	}{
		{"down", &keyring.Node{State: keyring.NodeQuarantined, Roles: aggregator}, 0, 0, false},
		{"revoked", &keyring.Node{State: keyring.NodeRevoked, Roles: aggregator}, 0, 3600, true},
		{"unknown", nil, 0, 10, false}, // the aggregator may have joined in the ten seconds since the view was current
		{"unknown", nil, 30, 40, false},
		{"unknown", nil, 60, 10, true},
		{"unknown", nil, 600, 100, false},
		{"promoted", proxy, 0, 3600, false},
		{"promoted", proxy, 30, 1, true},
	} {
		at, age := began.Add(time.Duration(step.at)*time.Second), time.Duration(step.age)*time.Second
		if got := s.haveLeft(step.id, step.record, at, age); got != step.left {
			t.Errorf("haveLeft for step %+v = %v, want %v", step, got, step.left)
		}
	}
}
