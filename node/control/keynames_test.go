package control_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// successor rotates a key with the given grace period, and returns the secret of the new key.
func (w *fixture) successor(key string, grace time.Duration) keyring.ProvisioningSecret {
	w.t.Helper()
	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(w.t, err)
	must.Do(w.t, errOf4(w.Provision.RotateKey(w.t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: key, SuccessorPublicKey: next.PublicKey(), Grace: durationpb.New(grace)})))
	return next
}

// longerChain rotates the scheduled key "edge", and returns a retiring, an active and a pending key.
func (w *fixture) longerChain() (retiring, active, pending keyring.ProvisioningSecret) {
	w.t.Helper()
	retiring, active = w.successor("edge", 0), w.successor("edge", time.Hour)
	w.requestRotation("edge")
	pending, err := w.propose(w.firstNode, active.ID())
	must.Do(w.t, err)
	return retiring, active, pending
}

func (w *fixture) wantKeys(want keyring.KeyState, keys ...keyring.ProvisioningSecret) {
	w.t.Helper()
	for i, k := range keys {
		if got := w.key(k.ID()).State; got != want {
			w.t.Errorf("key %d of %d is %s, want %s", i+1, len(keys), got, want)
		}
	}
}

func (w *fixture) wantNodes(want keyring.NodeState, nodes ...*joiner) {
	w.t.Helper()
	for _, j := range nodes {
		if n := w.node(j); n.State != want {
			w.t.Errorf("state of node %s = %s, want %s", n.Name, n.State, want)
		}
	}
}

func TestRevokeKeyByNameRevokesWholeRotationChain(t *testing.T) {
	t.Parallel()
	w := start(t)
	retired := w.scheduled("edge")
	early := w.joined(retired, "early", "eu-west")
	must.Do(t, w.rebind(early, w.issue(nil).ID()))
	retiring, active, pending := w.longerChain()
	gone := w.joined(retiring, "gone", "eu-west")
	w.leaves(gone)
	late := w.joined(retiring, "late", "eu-west")

	w.revokeKey("edge", iapmeshv1.Cascade_CASCADE_KEEP)
	w.wantKeys(keyring.KeyRevoked, retired, retiring, active, pending)
	_, err := w.Provision.Join(t.Context(), newJoiner(t, retiring, "thief", "eu-west").attempt())
	wantKind(t, "join with the predecessor", err, fault.Denied, "revoked")
	wantKind(t, "complete the rotation", w.complete(w.firstNode, active.ID(), pending.ID()), fault.Conflict, "revoked")

	_, blast, err := w.Provision.PreviewKeyRevocation(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: "edge", Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE})
	if err != nil || len(blast.Nodes) != 2 {
		t.Errorf("dry run of the revocation = %v, %v; want two affected nodes", blast, err)
	}
	w.wantNodes(keyring.NodeActive, early, late)

	w.revokeKey("edge", iapmeshv1.Cascade_CASCADE_QUARANTINE)
	w.wantNodes(keyring.NodeQuarantined, early, late)
	if w.view().Keyring.SigningKeysOf(gone.id())[0].Verifies() {
		t.Error("the session key of the node that left still verifies, want it revoked")
	}
	if k, err := w.view().Keyring.FindKey("edge"); err != nil || k.ID != active.ID() {
		t.Errorf("FindKey(edge) = %v, %v; want the key that was active last", k, err)
	}
}

func TestRevokeByNameKeepsEarlierRevocations(t *testing.T) {
	t.Parallel()
	w := start(t)
	old := w.scheduled("edge")
	current := w.successor("edge", time.Hour)
	w.revokeKey(current.ID(), iapmeshv1.Cascade_CASCADE_KILL)
	w.wantKeys(keyring.KeyRetiring, old)
	j := w.joined(old, "web", "eu-west")
	written := w.written(state.KeyPath(current.ID()))

	w.revokeKey("edge", iapmeshv1.Cascade_CASCADE_QUARANTINE)
	w.revokeKey("edge", iapmeshv1.Cascade_CASCADE_KEEP)

	w.wantNodes(keyring.NodeQuarantined, j)
	if w.written(state.KeyPath(current.ID())) != written || w.key(old.ID()).Cascade != keyring.CascadeQuarantine {
		t.Errorf("cascades of the current and the old key = %s and %s, want the current key not rewritten and the old key quarantined",
			w.key(current.ID()).Cascade, w.key(old.ID()).Cascade)
	}
}

func TestRevokeKeyByReusedNameSkipsEarlierRevokedChain(t *testing.T) {
	t.Parallel()
	w := start(t)
	unrelated := w.joined(w.scheduled("edge"), "unrelated", "eu-west")
	w.revokeKey("edge", iapmeshv1.Cascade_CASCADE_KEEP)
	stillWorks := w.scheduled("edge")
	w.revokeKey(w.successor("edge", time.Hour).ID(), iapmeshv1.Cascade_CASCADE_KEEP)
	thief := w.joined(stillWorks, "thief", "eu-west")
	current := w.scheduled("edge")

	w.revokeKey("edge", iapmeshv1.Cascade_CASCADE_KEEP)
	w.wantKeys(keyring.KeyRevoked, stillWorks, current)
	resp, err := w.Provision.GetLineage(t.Context(), &iapmeshv1.GetLineageRequest{Key: "edge"})
	if resp.GetLineage().GetKey() != current.ID() {
		t.Errorf("GetLineage(edge) = %v, %v; want the lineage of the newest key with that name", resp, err)
	}

	w.revokeKey("edge", iapmeshv1.Cascade_CASCADE_KILL)
	w.wantNodes(keyring.NodeRevoked, thief)
	w.wantNodes(keyring.NodeActive, unrelated)
}

func TestSuspendAndResumeKeyByNameApplyToWholeRotationChain(t *testing.T) {
	t.Parallel()
	w := start(t)
	retired := w.scheduled("edge")
	retiring, active, pending := w.longerChain()

	must.Do(t, errOf3(w.Provision.SuspendKey(t.Context(), "admin/ana", active.ID(), "")))
	w.wantKeys(keyring.KeyRetiring, retiring)
	must.Do(t, errOf3(w.Provision.SuspendKey(t.Context(), "admin/ana", "edge", "")))
	w.wantKeys(keyring.KeySuspended, retiring, active, pending)
	_, err := w.Provision.Join(t.Context(), newJoiner(t, retiring, "thief", "eu-west").attempt())
	wantKind(t, "join with the predecessor", err, fault.Denied, "suspended")
	must.Do(t, errOf2(w.view().Keyring.FindKey("edge")))

	must.Do(t, errOf3(w.Provision.ResumeKey(t.Context(), "admin/ana", "edge")))
	w.wantKeys(keyring.KeyRetired, retired)
	w.wantKeys(keyring.KeyRetiring, retiring)
	w.wantKeys(keyring.KeyActive, active)
	w.wantKeys(keyring.KeyPending, pending)

	// The grace period keeps running during a suspension, and resuming does not undo a revocation.
	must.Do(t, errOf3(w.Provision.SuspendKey(t.Context(), "admin/ana", "edge", "")))
	w.revokeKey(pending.ID(), iapmeshv1.Cascade_CASCADE_KEEP)
	w.pass(2 * time.Hour)
	must.Do(t, errOf3(w.Provision.ResumeKey(t.Context(), "admin/ana", "edge")))
	w.wantKeys(keyring.KeyRetired, retiring)
	w.wantKeys(keyring.KeyRevoked, pending)
}

func TestRevokeKeyByNameRevokesChainTooLongForOneCommit(t *testing.T) {
	t.Parallel()
	w := start(t)
	keys := []keyring.ProvisioningSecret{w.scheduled("edge")}
	var nodes []*joiner
	for i := range store.MaxOps + 5 {
		if i%4 == 0 {
			nodes = append(nodes, w.joined(keys[i], fmt.Sprint("web-", i), "eu-west"))
		}
		keys = append(keys, w.successor("edge", time.Hour))
	}

	must.Do(t, errOf3(w.Provision.SuspendKey(t.Context(), "admin/ana", "edge", "")))
	w.wantKeys(keyring.KeySuspended, keys...)
	w.revokeKey("edge", iapmeshv1.Cascade_CASCADE_KILL)
	w.wantKeys(keyring.KeyRevoked, keys...)
	w.wantNodes(keyring.NodeRevoked, nodes...)

	records, named := w.auditLog.with(audit.KindRevocation, "action", "key.revoke"), 0
	for _, r := range records {
		named += len(strings.Fields(r.Detail["nodes"]))
	}
	if len(records) != len(keys) || named != len(nodes) {
		t.Errorf("%d audit records name %d nodes, want %d records and %d nodes", len(records), named, len(keys), len(nodes))
	}
}

func TestRevokeKeyByNameAlsoRevokesConcurrentlyCreatedSuccessor(t *testing.T) {
	t.Parallel()
	w := start(t)
	for range 8 {
		current := w.scheduled("edge")
		w.requestRotation("edge")
		var rotator sync.WaitGroup
		rotator.Go(func() {
			if next, err := w.propose(w.firstNode, current.ID()); err == nil {
				_ = w.complete(w.firstNode, current.ID(), next.ID()) // either side may win
			}
		})

		w.revokeKey("edge", iapmeshv1.Cascade_CASCADE_KEEP)
		rotator.Wait()

		for _, k := range w.view().Keyring.Keys {
			if k.Name == "edge" && k.State != keyring.KeyRevoked {
				t.Fatalf("state of key %s = %s, want revoked", k.ID, k.State)
			}
		}
	}
}

func TestIssueKeyRequiresName(t *testing.T) {
	t.Parallel()
	w := newFixture(t).start()
	secret := must.Get(keyring.GenerateKey(w.pin, nil))

	_, _, err := w.Provision.IssueKey(t.Context(), "admin/ana", &iapmeshv1.IssueKeyRequest{PublicKey: secret.PublicKey()})
	wantKind(t, "no name", err, fault.Invalid, "issue key: name: is required")
}
