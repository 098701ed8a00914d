package control_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestUnblockingServiceKeepsOldTokensRevoked(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.revoke(user, "service/ci", true)))
	blocked := w.view().Keyring.Blocked("service/ci").At

	must.Do(t, errOf2(w.Provision.Lift(t.Context(), "admin/ana", keyring.RevokeSubject, "service/ci")))
	ring := w.view().Keyring
	if ring.RevokedService("service/ci", blocked) == nil ||
		ring.RevokedService("service/ci", blocked.Add(10*keyring.Skew)) != nil {
		t.Error("after the lift, want tokens from before the block refused and later tokens accepted")
	}
}

func TestApplyWarnsOfBlockedUsersWhenIssuerGetsNewProviderName(t *testing.T) {
	t.Parallel()
	w := start(t)
	same, other := httptest.NewTLSServer(http.NotFoundHandler()), httptest.NewTLSServer(http.NotFoundHandler())
	defer same.Close()
	defer other.Close()

	warns := func(name, issuer string) bool {
		applied, err := w.Apply(t.Context(), "admin/ana", apply(t, "kind: IdentityProvider\nname: "+name+
			"\noidc: {issuer: '"+issuer+"', client_id: mesh}\n"))
		must.Do(t, err)
		return strings.Contains(strings.Join(applied.Warnings, "\n"), "old/eve")
	}

	warns("old", same.URL)
	must.Do(t, errOf2(w.revoke(user, "old/eve", true)))
	if !warns("new", same.URL) || warns("unrelated", other.URL) {
		t.Error("wrong warnings about the block of old/eve, want one for a provider with the same issuer and none for another issuer")
	}

	must.Do(t, errOf2(w.Provision.Lift(t.Context(), "admin/ana", keyring.RevokeSubject, "old/eve")))
	if warns("after-lift", same.URL) {
		t.Error("Apply warns about a block that was lifted, want no warning")
	}

	must.Do(t, errOf2(w.revoke(user, "old/eve", false)))
	if !warns("after-revocation", same.URL) {
		t.Error("Apply does not warn about a revocation that follows a lift, want a warning")
	}
}

func TestRenamingBlockedServiceWarnsThatNewNameIsNotBlocked(t *testing.T) {
	t.Parallel()
	w := start(t)
	const service = "kind: Service\ntokens: [{issuer: 'https://ci.example.com', claims: {sub: a}}]\nname: "
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, service+"old"))))
	must.Do(t, errOf2(w.revoke(user, "service/old", true)))

	rename := apply(t, service+"new")
	rename.Delete = []string{"Service/old"}
	applied, err := w.Apply(t.Context(), "admin/ana", rename)
	must.Do(t, err)

	if said := strings.Join(applied.Warnings, "\n"); !strings.Contains(said, "iapmesh revoke user service/new --block") {
		t.Errorf("warnings = %q, want the command that blocks service/new", said)
	}
}
