package admincmd

import (
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestLaggingNodeCountsAsRunningUnlessKnownToBeDown(t *testing.T) {
	t.Parallel()
	closed := &iapmeshv1.Node{AuditLogEnd: &iapmeshv1.AuditLogEnd{Closed: true}}

	for name, tc := range map[string]struct {
		status *iapmeshv1.NodeStatus
		down   bool
	}{
		"no status":              {nil, false},
		"reporting":              {&iapmeshv1.NodeStatus{Live: true}, false},
		"cut off":                {&iapmeshv1.NodeStatus{CutOff: true}, false},
		"gossip is undecided":    {&iapmeshv1.NodeStatus{MaybeCutOff: true}, false},
		"restarted behind a cut": {&iapmeshv1.NodeStatus{CutOff: true, Node: closed}, false},
		"silent":                 {&iapmeshv1.NodeStatus{}, true},
		"just shut down":         {&iapmeshv1.NodeStatus{Live: true, Node: closed}, true},
	} {
		d := delivery{status: map[string]*iapmeshv1.NodeStatus{"n-1": tc.status}}
		if got := d.isDown(&iapmeshv1.NodeBehind{NodeId: "n-1"}); got != tc.down {
			t.Errorf("%s: isDown = %t, want %t", name, got, tc.down)
		}
	}
}
