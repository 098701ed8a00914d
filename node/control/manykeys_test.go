package control_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// An attacker who controls a node could announce so many session keys that one commit cannot revoke them
// all.
func TestNodeWithManySessionKeysIsRevokedImmediately(t *testing.T) {
	t.Parallel()
	w := start(t)
	stolen, held := w.joined(w.boot, "stolen", "eu-west"), w.joined(w.boot, "held", "eu-west")

	announce := func(j *joiner) error {
		key := newKey(t)
		_, err := w.Secrets.AnnounceSigningKey(t.Context(), j.id(),
			&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(key), Proof: sign(key, j.id())})
		return err
	}
	countValidKeys := func(j *joiner) (keys int, announced bool) {
		for _, k := range w.view().Keyring.SigningKeysOf(j.id()) {
			if k.Verifies() {
				keys++
			}
			announced = announced || k.State == keyring.SigningAnnounced
		}
		return keys, announced
	}

	for _, j := range []*joiner{stolen, held} {
		for n, _ := countValidKeys(j); n < keyring.MaxSessionKeys; n, _ = countValidKeys(j) {
			must.Do(t, announce(j))
			waittest.Eventually(w.t, "the announced key is active", func() bool {
				w.allNodesReport()
				_, announced := countValidKeys(j)
				return !announced
			})
		}
		wantKind(t, "one more", announce(j), fault.Exhausted, "valid session keys")
	}

	must.Do(t, errOf3(w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "stolen"})))
	_, err := w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: "held", Reason: "odd"})
	must.Do(t, err)

	if w.node(stolen).State != keyring.NodeRevoked || w.node(held).State != keyring.NodeQuarantined {
		t.Fatalf("node states = %s and %s, want revoked and quarantined", w.node(stolen).State, w.node(held).State)
	}
	for _, j := range []*joiner{stolen, held} {
		waittest.Eventually(w.t, "none of the node's session keys verifies", func() bool { n, _ := countValidKeys(j); return n == 0 })
	}

	_, err = w.Provision.ReleaseNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.ReleaseNodeRequest{Node: "held", Reason: "fine"})
	must.Do(t, err)
}

// The nodes that joined with one key can have more session keys than fit in one commit.
func TestCascadeRevokesNodesWithManySessionKeys(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for wantState, cascade := range map[keyring.NodeState]iapmeshv1.Cascade{
		keyring.NodeQuarantined: iapmeshv1.Cascade_CASCADE_QUARANTINE,
		keyring.NodeRevoked:     iapmeshv1.Cascade_CASCADE_KILL,
	} {
		t.Run(string(wantState), func(t *testing.T) {
			t.Parallel()
			w := start(t)
			key := w.issue(nil)
			var under []*joiner
			for _, n := range []string{"a", "b", "c", "d", "e", "f"} {
				under = append(under, w.joined(key, n, "eu-west"))
			}

			for range 30 {
				for _, j := range under {
					next := newKey(t)
					_, err := w.Secrets.AnnounceSigningKey(t.Context(), j.id(),
						&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(next), Proof: sign(next, j.id())})
					must.Do(t, err)
				}
				waittest.Eventually(w.t, "all announced keys are active", func() bool {
					w.allNodesReport()
					for _, j := range under {
						for _, k := range w.view().Keyring.SigningKeysOf(j.id()) {
							if k.State == keyring.SigningAnnounced {
								return false
							}
						}
					}
					return true
				})
			}

			_, _, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana",
				&iapmeshv1.RevokeKeyRequest{Key: key.ID(), Cascade: cascade, Reason: "leaked"})
			must.Do(t, err)

			for _, j := range under {
				if got := w.node(j).State; got != wantState {
					t.Errorf("state of node %s = %s, want %v", j.body.Name, got, wantState)
				}
			}
			waittest.Eventually(w.t, "none of the nodes' session keys verifies", func() bool {
				for _, j := range under {
					for _, k := range w.view().Keyring.SigningKeysOf(j.id()) {
						if k.Verifies() {
							return false
						}
					}
				}
				return true
			})
		})
	}
}
