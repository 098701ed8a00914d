package admincmd

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestRotationDoesNotWaitForUnresponsiveNode(t *testing.T) {
	t.Parallel()
	key := &iapmeshv1.SigningKeyStatus{
		Key: &iapmeshv1.SigningKey{
			Kid: "s-old", Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION, Node: "n-1", Region: "eu-west",
			State: iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE, AnnouncedAt: timestamppb.Now(),
		},
		Rollout: &iapmeshv1.Rollout{Behind: []*iapmeshv1.NodeBehind{{NodeId: "n-1", Awaited: true}}},
	}
	names := func(id string) string { return id }

	if lines, _, done := successors([]*iapmeshv1.SigningKeyStatus{key}, []string{"s-old"}, names); done {
		t.Errorf("the rotation is done although a live node is behind, want it to wait: %s", lines)
	}

	key.Rollout.Behind[0].Awaited = false
	lines, _, done := successors([]*iapmeshv1.SigningKeyStatus{key}, []string{"s-old"}, names)
	if !done || !strings.Contains(lines[0], "is not responding") {
		t.Errorf("with a silent node: done = %v, lines = %s; want done with \"is not responding\"", done, lines)
	}
}

func TestRotationNamesSkippedNodes(t *testing.T) {
	t.Parallel()
	now := &iapmeshv1.ListSigningKeysResponse{Keys: []*iapmeshv1.SigningKeyStatus{{
		Key: &iapmeshv1.SigningKey{
			Kid: "s-old", Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION, Node: "n-1", Region: "eu-west",
			State: iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE, AnnouncedAt: timestamppb.Now(),
		},
		Rollout: &iapmeshv1.Rollout{Behind: []*iapmeshv1.NodeBehind{{NodeId: "n-1"}}},
	}}}
	names := func(string) string { return "px-1" }

	got := signingProgress(now, []string{"s-old"}, names)
	if want := "replaced 0 of 1 key; skipped 1 key of unresponsive nodes"; !got.Done || got.Lines[0] != want {
		t.Errorf("progress: done = %t with %q, want done with %q", got.Done, got.Lines, want)
	}
	if got.Warning == nil || !strings.Contains(got.Warning(), "not responding: px-1. ") {
		t.Error("no warning names the skipped node, want one about px-1")
	}

	now.Keys[0].Rollout.Behind[0].Awaited = true
	if got := signingProgress(now, []string{"s-old"}, names); got.Warning != nil {
		t.Errorf("warning with a live node = %s, want none", got.Warning())
	}
}
