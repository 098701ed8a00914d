package control_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestUnblockingServiceKeepsOldTokensRevoked(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.revoke(user, "service/ci", true)))
	blocked := w.view().Keyring.BlockOf(withSubject("service/ci")).At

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

func TestRenameThatShedsBlockIsRefusedUntilBlockIsRepeated(t *testing.T) {
	t.Parallel()
	const device = iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE
	provider := func(issuer string) string {
		return "kind: IdentityProvider\noidc: {issuer: 'https://127.0.0.1:1/" + issuer + "', client_id: a}\nname: "
	}
	service := func(sub string) string {
		return "kind: Service\ntokens: [{issuer: 'https://127.0.0.1:1', claims: {sub: " + sub + "}}]\nname: "
	}
	authority := func() string {
		return fmt.Sprintf("kind: DeviceAuthority\nca: %q\nname: ", must.Get(mdm.New("laptops")).PEM())
	}

	for kind, tc := range map[string]struct {
		same, unrelated string
		target          iapmeshv1.RevokeTarget
		value           string // the blocked value, with %s for the resource's name
	}{
		"IdentityProvider": {provider("a"), provider("b"), user, "%s/eve"},
		"Service":          {service("a"), service("b"), user, "service/%s"},
		"DeviceAuthority":  {authority(), authority(), device, "%s/c02"},
	} {
		for _, order := range []string{"one change", "delete first", "create first"} {
			if kind != "IdentityProvider" && order == "create first" { // a CA or a token rule cannot be shared
				continue
			}

			t.Run(kind+"/"+order, func(t *testing.T) {
				t.Parallel()
				w := startUpgraded(t)
				change := func(req *iapmeshv1.ApplyRequest) error { return errOf2(w.Apply(t.Context(), "admin/ana", req)) }
				block := func(name string) {
					must.Do(t, errOf2(w.revoke(tc.target, fmt.Sprintf(tc.value, name), true)))
				}
				w.applies(strings.Replace(idSettings, "---", "device_url: https://device.example.com\n---", 1) +
					tc.same + "old")
				block("old")

				create, remove := apply(t, tc.same+"new"), &iapmeshv1.ApplyRequest{Delete: []string{kind + "/old"}}
				last := create
				switch order {
				case "one change":
					create.Delete = remove.Delete
				case "delete first":
					must.Do(t, change(remove))
				case "create first":
					must.Do(t, change(create))
					last = remove
				}
				must.Do(t, change(apply(t, tc.unrelated+"unrelated")))

				wantKind(t, "the rename", change(last), fault.Invalid, fmt.Sprintf(tc.value, "old"))
				block("new")
				must.Do(t, change(last))
			})
		}
	}
}

func TestRouteCannotMoveToRenamedProviderThatLacksBlock(t *testing.T) {
	t.Parallel()
	w := startUpgraded(t)
	files := func(provider string) string {
		return fmt.Sprintf(`%s{kind: IdentityProvider, name: %s, oidc: {issuer: 'https://127.0.0.1:1', client_id: a}}
--- {kind: Route, name: wiki, hosts: [wiki.example.com], identity_providers: [%[2]s], answer: {status: 200}}`,
			idSettings, provider)
	}
	w.applies(files("old"))
	must.Do(t, errOf2(w.revoke(user, "old/eve", true)))

	_, err := w.Apply(t.Context(), "admin/ana", apply(t, files("new")))
	wantKind(t, "the rename", err, fault.Invalid, "old/eve")

	must.Do(t, errOf2(w.revoke(user, "new/eve", true)))
	w.applies(files("new"))
}

func TestBlockWithAddressDoesNotPreventRenameOfProvider(t *testing.T) {
	t.Parallel()
	w := startUpgraded(t)
	const provider = "kind: IdentityProvider\noidc: {issuer: 'https://127.0.0.1:1', client_id: a}\nname: "
	w.applies(provider + "old")
	w.blocks("old/eve", &iapmeshv1.BlockedAddress{Email: "eve@example.com"})

	rename := apply(t, provider+"new")
	rename.Delete = []string{"IdentityProvider/old"}
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", rename)))

	if w.view().Keyring.BlockOf(&identity.Identity{Subject: "new/eve", Email: "eve@example.com"}) == nil {
		t.Error("new/eve is not blocked after the rename, want the block of the address to apply")
	}
}

func TestReplacingBlockedServiceWithAnotherWarns(t *testing.T) {
	t.Parallel()
	w := start(t)
	const service = "kind: Service\nname: %s\ntokens: [{issuer: 'https://127.0.0.1:1', claims: {sub: %[1]s}}]"
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, fmt.Sprintf(service, "old")))))
	must.Do(t, errOf2(w.revoke(user, "service/old", true)))

	rename := apply(t, fmt.Sprintf(service, "new"))
	rename.Delete = []string{"Service/old"}
	applied, err := w.Apply(t.Context(), "admin/ana", rename)
	must.Do(t, err)

	if said := strings.Join(applied.Warnings, "\n"); !strings.Contains(said, "iapmesh revoke user service/new --block") {
		t.Errorf("warnings = %q, want the command that blocks service/new", said)
	}
}
