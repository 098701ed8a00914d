package health_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// statusOf returns a status with one node in region eu for each letter. The proxies are w (working), s
// (silent), j (just joined), e (expired), q (quarantined), l (left) and u (unreachable). c is a working
// control node.
func statusOf(nodes string) *iapmeshv1.Status {
	now := time.Now()
	status := &iapmeshv1.Status{At: timestamppb.New(now)}
	for i, c := range nodes {
		n := &iapmeshv1.Node{Id: fmt.Sprint(i), Region: "eu", Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY},
			State: iapmeshv1.NodeState_NODE_STATE_ACTIVE, StateSince: timestamppb.New(now.Add(-time.Hour))}
		switch c {
		case 'j':
			n.StateSince = status.At
		case 'e':
			n.State = iapmeshv1.NodeState_NODE_STATE_EXPIRED
		case 'q':
			n.State = iapmeshv1.NodeState_NODE_STATE_QUARANTINED
		case 'l':
			n.State = iapmeshv1.NodeState_NODE_STATE_LEFT
		case 'c':
			n.Roles = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL}
		}
		status.Nodes = append(status.Nodes,
			&iapmeshv1.NodeStatus{Node: n, Live: c == 'w' || c == 'u' || c == 'c', Unreached: c == 'u'})
	}
	return status
}

func kinds(s *iapmeshv1.Status) (out []string) {
	for _, w := range s.Warnings {
		out = append(out, warn.DefaultCode(w.Kind)+" "+w.Subject)
	}
	return out
}

func TestAddOutagesWarnsAboutDownNodesAndRegions(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		nodes     string
		newLeader bool
		want      []string
	}{
		"all work":              {nodes: "wwc"},
		"one of two is silent":  {nodes: "ws", want: []string{"node_down 1"}},
		"only control works":    {nodes: "sc", want: []string{"region_down eu", "node_down 0"}},
		"silent to a new one":   {nodes: "ss", newLeader: true},
		"just joined":           {nodes: "j"},
		"left":                  {nodes: "l"},
		"one left, one expired": {nodes: "le", want: []string{"region_down eu", "node_down 1"}},
		"quarantined":           {nodes: "q", want: []string{"region_down eu", "node_quarantined 0"}},
		"out of reach":          {nodes: "u", want: []string{"node_unreached 0"}},
	} {
		status := statusOf(tc.nodes)
		health.AddOutages(status, tc.newLeader)
		if diff := cmp.Diff(tc.want, kinds(status)); diff != "" {
			t.Errorf("%s: warnings (-want +got):\n%s", name, diff)
		}
	}
}

func TestUpstreamsRoundTripThroughBytes(t *testing.T) {
	t.Parallel()
	sent := health.Upstreams{}
	sent.Add("shop", "http://a")
	sent.Add("wiki", "http://b")

	got := health.Upstreams{}.Merge(append(sent.Bytes(), 1, 2, 3)) // trailing bytes, because a node may send any length
	if len(got) != 2 || !got.Has("shop", "http://a") || !got.Has("wiki", "http://b") ||
		got.Has("shop", "http://b") {
		t.Errorf("merged upstreams = %v, want exactly shop at http://a and wiki at http://b", got)
	}
}
