package admincmd

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestARotationDoesNotWaitForANodeThatDoesNotAnswer(t *testing.T) {
	t.Parallel()
	key := &iapmeshv1.SigningKeyStatus{
		Key: &iapmeshv1.SigningKey{
			Kid: "s-old", Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION, Node: "n-1", Region: "eu-west",
			State: iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE, AnnouncedAt: timestamppb.Now(),
		},
		Rollout: &iapmeshv1.Rollout{Behind: []*iapmeshv1.NodeBehind{{NodeId: "n-1", Awaited: true}}},
	}
	names := func(id string) string { return id }
	if lines, done := successors([]*iapmeshv1.SigningKeyStatus{key}, []string{"s-old"}, names); done {
		t.Errorf("did not wait for a live node: %s", lines)
	}
	key.Rollout.Behind[0].Awaited = false
	lines, done := successors([]*iapmeshv1.SigningKeyStatus{key}, []string{"s-old"}, names)
	if !done || !strings.Contains(lines[0], "is not responding") {
		t.Errorf("a silent node: done %v, %s", done, lines)
	}
}
