package control_test

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// A node that is quarantined and then revoked could also decrypt its region's assertion key. That key must
// stop verifying, whether the node is revoked directly or through its provisioning key.
func TestRevokingQuarantinedNodeRevokesItsAssertionKey(t *testing.T) {
	t.Parallel()
	for name, revoke := range map[string]func(w *fixture, key string) error{
		"the node": func(w *fixture, _ string) error {
			blast, err := w.blastRadius("web-1")
			if err == nil && len(blast.SigningKeys) == 0 {
				w.t.Error("the preview lists no signing key, want the assertion key")
			}
			_, _, reallyErr := w.Provision.Revoke(w.t.Context(), "admin/ana",
				&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "web-1"})
			must.Do(w.t, reallyErr)
			return err
		},
		"its key": func(w *fixture, key string) error {
			return errOf4(w.Provision.RevokeKey(w.t.Context(), "admin/ana",
				&iapmeshv1.RevokeKeyRequest{Key: key, Cascade: iapmeshv1.Cascade_CASCADE_KILL}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := start(t)
			secret := w.issue(nil)
			w.joined(w.boot, "bystander", "eu-west")
			j, second := w.joined(secret, "web-1", "eu-west"), w.joined(secret, "web-2", "eu-west")
			first := w.view().Keyring.ActiveAssertionKey("eu-west", "")

			must.Do(t, errOf4(w.Provision.RevokeKey(t.Context(), "admin/ana",
				&iapmeshv1.RevokeKeyRequest{Key: secret.ID(), Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE})))
			waittest.Eventually(w.t, "the quarantined nodes are removed from the assertion group", func() bool {
				group := keyring.AssertionGroup("eu-west", "")
				return !w.opens(j, group) && !w.opens(second, group)
			})
			if now := w.view().Keyring.ActiveAssertionKey("eu-west", ""); now == nil || now.KID != first.KID {
				t.Fatalf("active assertion key after the quarantine = %v, want it unchanged until a revocation", now)
			}

			must.Do(t, revoke(w, secret.ID()))
			if k := w.view().Keyring.SigningKeys[first.KID]; k.Verifies() {
				t.Errorf("the assertion key that the revoked node could decrypt is %s, want it to stop verifying", k.State)
			}
			waittest.Eventually(w.t, "a new assertion key is active", func() bool {
				now := w.view().Keyring.ActiveAssertionKey("eu-west", "")
				return now != nil && now.KID != first.KID && now.Verifies()
			})
		})
	}
}

// A control node could decrypt the assertion keys of every region. If there are more than fit in one
// commit, the keys are revoked first and the node last.
func TestRevokingQuarantinedControlNodeRevokesAllAssertionKeys(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for name, revoke := range map[string]func(w *fixture, key string) error{
		"the node": func(w *fixture, _ string) error {
			_, _, err := w.Provision.Revoke(w.t.Context(), "admin/ana",
				&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "ctl-2"})
			return err
		},
		"its key": func(w *fixture, key string) error {
			return errOf4(w.Provision.RevokeKey(w.t.Context(), "admin/ana",
				&iapmeshv1.RevokeKeyRequest{Key: key, Cascade: iapmeshv1.Cascade_CASCADE_KILL}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := start(t)
			proxies := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = new(uint32(store.MaxOps)) })
			for i := range store.MaxOps {
				w.joined(proxies, fmt.Sprintf("web-%d", i), fmt.Sprintf("region-%d", i))
			}

			secret := w.issue(
				func(r *iapmeshv1.IssueKeyRequest) { r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL} })
			ctl := w.joined(secret, "ctl-2", "us-east", iapmeshv1.Role_ROLE_CONTROL)
			groups := func() (of []string) {
				for name, a := range w.view().Keyring.Groups {
					if seal.IsMember(*a, ctl.id()) {
						of = append(of, name)
					}
				}
				return of
			}

			waittest.Eventually(w.t, "the control node is a member of every recipient group", func() bool { return len(groups()) > store.MaxOps })
			for _, name := range groups() {
				if !w.opens(ctl, name) {
					t.Fatalf("the control node cannot open the recipient group %s, want it to", name)
				}
			}
			var known []string
			for _, k := range w.view().Keyring.VerifyingKeys(keyring.SigningAssertion) {
				known = append(known, k.KID)
			}

			_, err := w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
				&iapmeshv1.QuarantineNodeRequest{Node: "ctl-2", Reason: "odd"})
			must.Do(t, err)
			waittest.Eventually(w.t, "the quarantined node is a member of no recipient group", func() bool { return len(groups()) == 0 })

			must.Do(t, revoke(w, secret.ID()))
			if n := w.node(ctl); n.State != keyring.NodeRevoked {
				t.Errorf("node state = %s, want revoked", n.State)
			}
			for _, kid := range known {
				if k := w.view().Keyring.SigningKeys[kid]; k != nil && k.Verifies() {
					t.Fatalf("the assertion key of %s, which the revoked node could decrypt, is %s; want it to stop verifying",
						k.Region, k.State)
				}
			}
			waittest.Eventually(w.t, "every region has a new active assertion key", func() bool {
				for i := range store.MaxOps {
					if w.view().Keyring.ActiveAssertionKey(fmt.Sprintf("region-%d", i), "") == nil {
						return false
					}
				}
				return true
			})
		})
	}
}
