package auditcmd

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestNodeNameResolvesToCurrentNodeBeforeFormerOnes(t *testing.T) {
	t.Parallel()
	const active, left = iapmeshv1.NodeState_NODE_STATE_ACTIVE, iapmeshv1.NodeState_NODE_STATE_LEFT
	status := &iapmeshv1.Status{}
	add := func(id, name string, state iapmeshv1.NodeState, joined int64) {
		status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{
			Node: &iapmeshv1.Node{Id: id, Name: name, State: state, EnrolledAt: timestamppb.New(time.Unix(joined, 0))}})
	}

	add("n-a", "px", left, 1)
	add("n-b", "px", active, 2)
	add("n-c", "px", left, 3)
	add("n-d", "old", left, 1)
	add("n-e", "old", left, 3)
	add("n-f", "old", left, 2)

	for ref, want := range map[string]string{"px": "n-b", "old": "n-e", "n-a": "n-a"} {
		var stderr strings.Builder
		got, err := resolveLogNode(cli.New(nil, nil, &stderr), status, ref)
		if err != nil || got != want || strings.Contains(stderr.String(), "not 2 other nodes") != (ref != want) {
			t.Errorf("resolveLogNode(%q) = %s, %v, stderr %q; want %v, with a note about the other nodes only for a name",
				ref, got, err, &stderr, want)
		}
	}
}
