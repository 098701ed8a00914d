package control_test

import (
	"crypto/ed25519"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestOfflineRecoveryAcceptsExpiredOwnerButNotRevokedOrNonOwner(t *testing.T) {
	t.Parallel()
	w, key := start(t), newKey(t)
	created := w.clock.now().Add(-2 * keyring.AdminLife)

	for name, tc := range map[string]struct {
		change func(*restore.Rebootstrap, *keyring.Admin)
		want   string // text of the expected error; empty for success
	}{
		"expired": {func(*restore.Rebootstrap, *keyring.Admin) {}, ""},
		"revoked": {func(_ *restore.Rebootstrap, a *keyring.Admin) { a.RevokedAt = created }, "revoked"},
		"revoked in the audit log": {func(r *restore.Rebootstrap, a *keyring.Admin) {
			r.Reported = []keyring.Denial{{Kind: keyring.DenyAdmin, Value: a.ID}}
		}, "revoked"},
		"an operator": {func(_ *restore.Rebootstrap, a *keyring.Admin) { a.Role = keyring.Operator }, "role"},
	} {
		r, bob := w.survivor(), must.Get(keyring.NewAdmin("bob", keyring.Owner, public(key), created))
		tc.change(r, &bob)
		r.Entries = append(r.Entries, state.PutAdmin(&bob))
		r.Signature = ed25519.Sign(key, r.Statement.Message())

		plan, err := r.Plan()
		if tc.want != "" {
			wantKind(t, name, err, fault.Denied, tc.want)
			continue
		}
		must.Do(t, err)

		bob.ExpiresAt = r.Now.Add(keyring.AdminLife)
		want := state.PutAdmin(&bob)
		isRenewed := func(e store.Entry) bool { return slices.Equal(e.Value, want.Value) }
		if !slices.ContainsFunc(plan.Entries, isRenewed) {
			t.Errorf("%s: the owner was not renewed: %v", name, plan.Status.Admins)
		}
	}
}
