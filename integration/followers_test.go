package integration_test

import (
	"context"
	"errors"
	"net/http"
	"path/filepath"
	"slices"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// rotateSessionKeys waits until all nodes know that every proxy signs with a new key.
func rotateSessionKeys(mesh *nodetest.Mesh) {
	old := mesh.RotateSigningKeys()
	mesh.Eventually("the session keys are replaced", func() bool {
		return allKeysReplaced(mesh.SigningKeys(), old, iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION)
	})
	awaitAllChanges(mesh)
}

// activeSessionKey returns the ID of the key that a node signs sessions with, according to the leader.
func activeSessionKey(t *testing.T, mesh *nodetest.Mesh, nodeID string) string {
	t.Helper()
	for _, k := range mesh.SigningKeys() {
		if k.Key.Node == nodeID && k.Key.State == iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE {
			return k.Key.Kid
		}
	}
	t.Fatalf("node %s has no active session key", nodeID)
	return ""
}

// readCopy returns the keyring from the replicated state that a stopped follower has on its disk.
func readCopy(t *testing.T, r *nodetest.Region) *keyring.Snapshot {
	t.Helper()
	config := r.Config()
	id := must.Get(identity.Open(t.Context(), config.IdentityConfig()))
	copied := must.Get(replica.Open(replica.Config{
		Dir: filepath.Join(r.DataDir(), "replica"), Seal: id.Sealer, MeshID: id.MeshID,
		Dial: func(context.Context) (iapmeshv1.MeshServiceClient, string, error) {
			return nil, "", errors.ErrUnsupported
		},
	}))
	defer copied.Close()

	entries, at, err := copied.List(t.Context(), "")
	must.Do(t, err)
	return must.Get(state.Build(entries, at)).Keyring
}

func TestProxyAcceptsSessionsWithoutLearningOfKeyActivation(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	holder, other := mesh.AddNode("holder", "proxy"), mesh.AddNode("other", "proxy")
	holderID := holder.NodeID()
	before := holder.SignIn("ana@example.com")

	rotateSessionKeys(mesh)
	other.Serves(before, http.StatusOK)
	other.Serves(holder.SignIn("bob@example.com"), http.StatusOK)

	other.Stop()
	copied := readCopy(t, other)
	if key := copied.SigningKeys[activeSessionKey(t, mesh, holderID)]; key.State != keyring.SigningAnnounced {
		t.Errorf("state of the holder's new key in the other proxy's copy = %s, want it still announced", key.State)
	}
	if features := copied.Nodes[holderID].Features; slices.ContainsFunc(features, feature.HiddenFromFollowers) {
		t.Errorf("the holder's features in the other proxy's copy = %v, want none that are hidden from followers", features)
	}
}

// After the restore, only one proxy still knows what was revoked since the snapshot, and it has only a
// filtered copy of the state.
func TestRestoreRecoversRevocationsFromProxyWithFilteredState(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	fleet := mesh.IssueKey("fleet", nil)
	witness := mesh.AddNodeWith("witness", nodetest.NodeOptions{Key: fleet})
	holder, stolen := mesh.AddNode("holder", "proxy"), mesh.AddNode("stolen", "proxy")
	leakedKey := activeSessionKey(t, mesh, holder.NodeID())
	saved := mesh.Save("mesh.snapshot")

	rotateSessionKeys(mesh)
	mesh.RotateKey(fleet.ID)
	activateNextCA(mesh)

	bob := witness.SignIn("bob@example.com")
	holder.Stop()
	stolen.Stop()
	mesh.Block(bob.Subject)
	mesh.RevokeNodeWithoutWaiting("stolen-1")
	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewRevocationServiceClient(conn).Revoke(ctx, &iapmeshv1.RevokeRequest{
			Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY, Value: leakedKey}, o...)
		return err
	}))
	revoked := state.RevisionOf(mesh.Status().Revision)
	mesh.Eventually("the witness has the revocations", func() bool {
		return !state.RevisionOf(mesh.Node("witness-1").GetReport().GetRevision()).Before(revoked)
	})

	restoreNewMesh(mesh.In("eu-west"), saved)
	mesh.Eventually("the witness has reported the revoked user to the restored mesh", func() bool { return mesh.Pending().Revoked.GetUsers() == 1 })
	mesh.Confirm("holder-1")
	awaitSignIn(mesh, witness)
	requireSignInBlocked(t, mesh, witness, "bob@example.com")

	record := stolen.Node()
	if record.State != iapmeshv1.NodeState_NODE_STATE_REVOKED {
		t.Errorf("state of the stolen node after the restore = %s, want revoked", record.State)
	}
	if record.JoinId == "" || !slices.Equal(record.Features, feature.Union(feature.All().Names())) {
		t.Errorf("restored record of the stolen node = %v, want its join ID and all features", record)
	}
	if !slices.ContainsFunc(mesh.SigningKeys(), func(k *iapmeshv1.SigningKeyStatus) bool {
		return k.Key.Kid == leakedKey && k.Key.State == iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_REVOKED
	}) {
		t.Errorf("the leaked session key %s is not revoked after the restore, want it revoked", leakedKey)
	}
}
