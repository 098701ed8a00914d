package hostsplan_test

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/node/control"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// withControlNodes returns a mesh with the voters c1, c2 and so on, and the proxy p.
func withControlNodes(n int) *planInput {
	hosts := []string{"p proxy"}
	for i := range n {
		hosts = append(hosts, fmt.Sprintf("c%d control", i+1))
	}
	return newPlanInput(hosts...)
}

func useEtcd(w *planInput) {
	w.Status.Engine.Name = "etcd"
	for _, node := range w.Status.Nodes {
		node.Voter = false
	}
}

func TestNeededForQuorumNamesDownVotersThatBlockStoppingNode(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	requirePrograms(t, "jq")

	for name, tc := range map[string]struct {
		controls int
		change   func(*planInput)
		stop     string
		waitsFor string // the nodes that the reason names; empty if the node may stop
	}{
		"only voter":          {1, func(*planInput) {}, "c1", ""},
		"two voters, both up": {2, func(*planInput) {}, "c1", ""},
		"three, all up":       {3, func(*planInput) {}, "c1", ""},
		"three, one down":     {3, func(w *planInput) { w.markDown("c3") }, "c1", "c3"},
		"three, two down":     {3, func(w *planInput) { w.markDown("c2", "c3") }, "c1", "c2, c3"},
		"four, one down":      {4, func(w *planInput) { w.markDown("c4") }, "c1", "c4"},
		"five, one down":      {5, func(w *planInput) { w.markDown("c5") }, "c1", ""},
		"five, two down":      {5, func(w *planInput) { w.markDown("c4", "c5") }, "c1", "c4, c5"},
		"seven, two down":     {7, func(w *planInput) { w.markDown("c6", "c7") }, "c1", ""},
		"seven, three down":   {7, func(w *planInput) { w.markDown("c5", "c6", "c7") }, "c1", "c5, c6, c7"},

		"the voter that is down":          {3, func(w *planInput) { w.markDown("c3") }, "c3", ""},
		"a proxy":                         {3, func(w *planInput) { w.markDown("c3") }, "p", ""},
		"a proxy is down":                 {3, func(w *planInput) { w.markDown("p") }, "c1", ""},
		"the leader cannot reach a voter": {3, func(w *planInput) { w.member("c3").Unreached = true }, "c1", "c3"},
		"a non-voter is down": {4, func(w *planInput) {
			w.member("c4").Voter, w.member("c4").Live = false, false
		}, "c1", ""},
		"non-voters do not replace a voter": {5, func(w *planInput) {
			w.member("c4").Voter, w.member("c5").Voter = false, false
			w.markDown("c3")
		}, "c1", "c3"},
		"a non-voter": {4, func(w *planInput) { w.member("c4").Voter = false; w.markDown("c3") }, "c4", ""},

		"etcd, another node is up": {3, func(w *planInput) { useEtcd(w); w.markDown("c3") }, "c1", ""},
		"etcd, last node up":       {3, func(w *planInput) { useEtcd(w); w.markDown("c2", "c3") }, "c1", "c2, c3"},
		"etcd, former members": {3, func(w *planInput) {
			useEtcd(w)
			w.setState("c2", iapmeshv1.NodeState_NODE_STATE_LEFT, 0)
			w.setState("c3", iapmeshv1.NodeState_NODE_STATE_REVOKED, 0)
		}, "c1", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := withControlNodes(tc.controls)
			tc.change(w)

			want := ""
			if tc.waitsFor != "" {
				want = "The mesh needs it for its quorum while these control nodes are down: " + tc.waitsFor
			}
			if got := evaluate[string](t, fmt.Sprintf(".status | needed_for_quorum(%q)", tc.stop), w); got != want {
				t.Errorf("needed_for_quorum(%s) = %q, want %q", tc.stop, got, want)
			}
		})
	}
}

func TestHasEnoughVotersIsFalseUntilExpectedControlNodesVote(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)
	requirePrograms(t, "jq")

	for name, tc := range map[string]struct {
		controls, voters int
		change           func(*planInput)
		want             bool
	}{
		"one of two":          {2, 1, func(*planInput) {}, true},
		"two of three":        {3, 2, func(*planInput) {}, false},
		"three of three":      {3, 3, func(*planInput) {}, true},
		"three of four":       {4, 3, func(*planInput) {}, true},
		"a candidate is down": {3, 1, func(w *planInput) { w.markDown("c3") }, true},
		"below the maximum":   {control.MaxVoters + 2, control.MaxVoters - 1, func(*planInput) {}, false},
		"at the maximum":      {control.MaxVoters + 2, control.MaxVoters, func(*planInput) {}, true},
		"etcd":                {3, 0, useEtcd, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := withControlNodes(tc.controls)
			for i := range tc.controls {
				w.member(fmt.Sprint("c", i+1)).Voter = i < tc.voters
			}
			tc.change(w)

			if got := evaluate[bool](t, ".status | has_enough_voters", w); got != tc.want {
				t.Errorf("has_enough_voters = %t, want %t", got, tc.want)
			}
		})
	}
}
