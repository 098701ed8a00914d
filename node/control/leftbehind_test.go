package control_test

import (
	"crypto/ed25519"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// An attacker who joins with a stolen key may leave before being detected, and still holds the node's
// session key.
func TestQuarantineRevokesSessionKeysOfDepartedNodes(t *testing.T) {
	t.Parallel()
	for name, first := range map[string]iapmeshv1.Cascade{"at once": 0,
		"after a keep": iapmeshv1.Cascade_CASCADE_KEEP} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := start(t)
			stolen := w.issue(nil)
			thief, honest, other := w.joined(stolen, "thief", "us-east"), w.joined(stolen, "honest",
				"eu-west"), w.joined(w.boot, "other", "us-east")
			if first != 0 {
				w.revokeKey(stolen.ID(), first)
			}

			must.Do(t, errOf2(w.Provision.Leave(t.Context(), thief.id())))
			must.Do(t, errOf2(w.Provision.Leave(t.Context(), other.id())))
			sessionKeyState := func(j *joiner) keyring.SigningState { return w.view().Keyring.SigningKeys[kidOf(j)].State }
			if sessionKeyState(thief) != keyring.SigningVerifyOnly {
				t.Fatalf("session key of the node that left is %s, want verify-only", sessionKeyState(thief))
			}
			w.allNodesReport()
			w.reportsSessions(w.firstNode, mintedBy(thief, 3), mintedBy(other, 5))

			for cascade, want := range map[iapmeshv1.Cascade]string{
				iapmeshv1.Cascade_CASCADE_KEEP:       "nodes [] keys 0 sessions 0 lost []",
				iapmeshv1.Cascade_CASCADE_QUARANTINE: "nodes [honest quarantined] keys 2 sessions 3 lost []",
			} {
				_, blast, err := w.Provision.PreviewKeyRevocation(t.Context(), "admin/ana",
					&iapmeshv1.RevokeKeyRequest{Key: stolen.ID(), Cascade: cascade})
				must.Do(t, err)
				if got := blastText(blast); got != want {
					t.Errorf("dry run of %s = %s, want %s", cascade, got, want)
				}
			}
			if sessionKeyState(thief) != keyring.SigningVerifyOnly {
				t.Errorf("session key after the dry run is %s, want it still verify-only", sessionKeyState(thief))
			}

			quarantine := &iapmeshv1.RevokeKeyRequest{Key: stolen.ID(), Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE,
				Reason: "leaked"}
			_, _, at, err := w.Provision.RevokeKey(t.Context(), "admin/ana", quarantine)
			must.Do(t, err)

			if sessionKeyState(thief) != keyring.SigningRevoked || sessionKeyState(honest) != keyring.SigningRevoked ||
				sessionKeyState(other) != keyring.SigningVerifyOnly || w.node(thief).State != keyring.NodeLeft {
				t.Errorf("session keys: thief %s (node %s), honest %s, other %s; want revoked (left), revoked, verify-only",
					sessionKeyState(thief), w.node(thief).State, sessionKeyState(honest), sessionKeyState(other))
			}
			if w.written(state.SigningKeyPath(kidOf(thief))) != at || w.written(state.KeyPath(stolen.ID())) != at {
				t.Error("the provisioning key and the session key were not both revoked at the returned revision, want one commit")
			}
			if rs := w.auditLog.with(audit.KindRevocation, "session_keys", kidOf(thief)); len(rs) != 1 {
				t.Errorf("audit records that name the thief's session key = %d, want 1", len(rs))
			}
		})
	}
}

func kidOf(j *joiner) string { return keyring.SigningKID(keyring.SigningSession, public(j.session)) }

// All session keys that a departed node left behind are revoked, however many there are.
func TestQuarantineRevokesSessionKeysAcrossSeveralCommits(t *testing.T) {
	t.Parallel()
	w := start(t)
	stolen := w.issue(nil)
	thief := w.joined(stolen, "thief", "us-east")
	must.Do(t, errOf2(w.Provision.Leave(t.Context(), thief.id())))

	for range store.MaxOps + 30 {
		public, _, err := ed25519.GenerateKey(nil)
		must.Do(t, err)
		k := *w.view().Keyring.SigningKeys[kidOf(thief)]
		k.KID, k.PublicKey = keyring.SigningKID(keyring.SigningSession, public), public
		w.write(state.PutSigningKey(&k))
	}

	w.revokeKey(stolen.ID(), iapmeshv1.Cascade_CASCADE_QUARANTINE)

	for _, k := range w.view().Keyring.SigningKeysOf(thief.id()) {
		if k.State != keyring.SigningRevoked {
			t.Fatalf("state of session key %s = %s, want revoked", k.KID, k.State)
		}
	}
	rs := w.auditLog.with(audit.KindRevocation, "action", "key.revoke")
	if len(rs) != 1 || len(strings.Fields(rs[0].Detail["session_keys"])) != store.MaxOps+31 {
		t.Errorf("key.revoke audit records = %d, want one that lists all MaxOps+31 session keys", len(rs))
	}
}

// A node that never confirmed its join with its certificate was never a member, so signatures of its first
// session key must not verify.
func TestUnconfirmedNodeSessionKeyIsRevokedOnDeparture(t *testing.T) {
	t.Parallel()
	w := start(t)
	never, left := newJoiner(t, w.issue(nil), "never", "us-east"), w.joined(w.boot, "left", "us-east")
	must.Do(t, errOf2(w.Provision.Join(t.Context(), never.attempt())))
	must.Do(t, errOf2(w.Provision.Leave(t.Context(), left.id())))

	w.clock.advance(keyring.UnconfirmedAfter)
	waittest.Eventually(w.t, "the unconfirmed node has left", func() bool { return w.node(never).State == keyring.NodeLeft })

	for j, want := range map[*joiner]keyring.SigningState{never: keyring.SigningRevoked,
		left: keyring.SigningVerifyOnly} {
		if k := w.view().Keyring.SigningKeys[kidOf(j)]; k.State != want {
			t.Errorf("the session key of %s is %s, want %s", j.body.Name, k.State, want)
		}
	}
}

// Repeating a revocation succeeds and reports its progress, but writes no further record.
func TestRepeatedRevocationChangesNothing(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(nil)
	w.joined(key, "px", "us-east")
	j, kept := w.joined(w.boot, "web-1", "us-east"), w.joined(w.boot, "web-2", "us-east")

	for what, tc := range map[string]struct {
		revoke func() (store.Revision, error)
		path   string
	}{
		"a node": {func() (store.Revision, error) { return w.revoke(onNode, j.id(), false) },
			state.NodePath(j.id())},
		"a signing key": {func() (store.Revision, error) { return w.revoke(signing, kidOf(kept), false) },
			state.SigningKeyPath(kidOf(kept))},
		"a key": {func() (store.Revision, error) {
			_, _, at, err := w.Provision.RevokeKey(t.Context(), "admin/ana",
				&iapmeshv1.RevokeKeyRequest{Key: key.ID(), Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE})
			return at, err
		}, state.KeyPath(key.ID())},
	} {
		first, err := tc.revoke()
		must.Do(t, err)
		records := len(w.auditLog.ofKind(audit.KindRevocation))

		must.Do(t, errOf2(w.revoke(user, "okta/ana", false))) // an unrelated revocation advances the revision
		must.Do(t, errOf2(tc.revoke()))
		if w.written(tc.path) != first {
			t.Errorf("%s: revoked at revision %s and rewritten at %s, want no second write", what, first, w.written(tc.path))
		}
		if n := len(w.auditLog.ofKind(audit.KindRevocation)) - 1; n != records {
			t.Errorf("%s: audit records went from %d to %d, want no new record", what, records, n)
		}
	}

	if blast, err := w.blastRadius(j.id()); err != nil || blast.Refusal != "" ||
		len(blast.Nodes) != 0 {
		t.Errorf("dry run for the revoked node = %v, %v; want no refusal and no affected nodes", blast, err)
	}
}

// ofKind returns the audit records of a kind, except for change.in_force records.
func (tr *auditLog) ofKind(kind audit.Kind) (out []*audit.Record) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	for _, r := range tr.records {
		if r.Kind == kind && r.Detail["action"] != "change.in_force" {
			out = append(out, r)
		}
	}
	return out
}
