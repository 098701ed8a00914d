package state_test

import (
	"bytes"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func trimmedNode(t *testing.T, n *iapmeshv1.Node) *iapmeshv1.Node {
	t.Helper()
	stored, err := proto.Marshal(n)
	must.Do(t, err)
	before := slices.Clone(stored)

	sent := &iapmeshv1.Node{}
	must.Do(t, proto.Unmarshal(state.ForFollowers(state.NodePath(n.Id), stored), sent))
	if !bytes.Equal(stored, before) {
		t.Error("ForFollowers modified the stored record")
	}
	return sent
}

func TestForFollowersKeepsOnlyFeatureNamesThatFollowersNeed(t *testing.T) {
	t.Parallel()
	released := feature.All().Of("0.7")
	tests := map[string]struct{ stored, want []string }{
		"a node of 0.2 has none":          {},
		"a node of 0.3 does not look 0.2": {[]string{feature.Gate, "ssh"}, []string{"ssh"}},
		"a later name is sent":            {[]string{"from-the-future", "ssh"}, []string{"from-the-future"}},
		// Followers of released versions look for the feature names in want, so ForFollowers must never filter
		// them out.
		"a node of 0.7": {released, []string{"app-headers", "audit-facts", "audit-log-end", "entrance", "name-id-defaults",
			"offline-sign-ins", "partial-groups", "relay", "strict-groups-digest"}},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got := trimmedNode(t, &iapmeshv1.Node{Id: "n-1", Features: test.stored}).Features
			if diff := cmp.Diff(test.want, got); diff != "" {
				t.Errorf("features (-want +got):\n%s", diff)
			}
		})
	}
}

func TestForFollowersStripsJoinDetailsFromNodeRecords(t *testing.T) {
	t.Parallel()
	want := &iapmeshv1.Node{Id: "n-1", PublicKey: []byte("node"), SealingPublicKey: []byte("sealing"),
		BoundKey: "k-1", State: iapmeshv1.NodeState_NODE_STATE_REVOKED, Reason: "stolen", Private: true}
	newerField := protowire.AppendString(protowire.AppendTag(nil, 999, protowire.BytesType), "ssh")
	want.ProtoReflect().SetUnknown(newerField)

	stored := proto.CloneOf(want)
	stored.JoinId, stored.SessionPublicKey = "0123456789abcdef", []byte("session")
	if diff := cmp.Diff(want, trimmedNode(t, stored), protocmp.Transform()); diff != "" {
		t.Errorf("record (-want +got):\n%s", diff)
	}
}

func TestForFollowersStripsHolderDetailsFromSessionKeys(t *testing.T) {
	t.Parallel()
	kinds := []keyring.SigningKind{keyring.SigningSession, keyring.SigningAssertion, keyring.SigningSSH}
	for _, kind := range kinds {
		key := keyring.SigningKey{KID: "s-1", Kind: kind, Node: "n-1", Region: "eu-west",
			RouteSelector: "billing", ProvisioningKey: "k-1", State: keyring.SigningActive, PublicKey: []byte("public")}
		stored := state.PutSigningKey(&key)
		if kind == keyring.SigningSession {
			key.Region, key.ProvisioningKey = "", ""
		}

		got, want := state.ForFollowers(stored.Key, stored.Value), state.PutSigningKey(&key).Value
		if !bytes.Equal(got, want) {
			t.Errorf("ForFollowers of a %s key = %q, want %q", kind, got, want)
		}
	}
}

func TestForFollowersLeavesCorruptNodeRecordsUnchanged(t *testing.T) {
	t.Parallel()
	stored, err := proto.Marshal(&iapmeshv1.Node{Id: "n-1", JoinId: "0123", Features: []string{"mcp", "ssh"}})
	must.Do(t, err)

	damaged := stored[:len(stored)-1]
	if got := state.ForFollowers(state.NodePath("n-1"), damaged); !bytes.Equal(got, damaged) {
		t.Errorf("ForFollowers of a damaged record = %x, want it unchanged: %x", got, damaged)
	}
}
