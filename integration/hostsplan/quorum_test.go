package hostsplan_test

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/testkit/tier"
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
