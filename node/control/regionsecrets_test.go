package control_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const usGroup = "assert/us-east/_"

// regionFixture is a mesh whose nodes support all features. It calls the API as an administrator does.
type regionFixture struct {
	*fixture
	api         iapmeshv1.RegionSecretServiceServer
	revocations iapmeshv1.RevocationServiceServer
}

func (w *regionFixture) RegisterService(desc *grpc.ServiceDesc, server any) {
	switch desc {
	case &iapmeshv1.RegionSecretService_ServiceDesc:
		w.api = server.(iapmeshv1.RegionSecretServiceServer)
	case &iapmeshv1.RevocationService_ServiceDesc:
		w.revocations = server.(iapmeshv1.RevocationServiceServer)
	}
}

func startRegions(t *testing.T) *regionFixture {
	t.Helper()
	w := &regionFixture{fixture: start(t)}
	w.Register(w, control.Local{})
	w.runs(w.firstNode, feature.All().Names())
	return w
}

func (w *regionFixture) proxyIn(region, name string) *joiner {
	w.t.Helper()
	j := newJoiner(w.t, w.boot, name, region)
	j.body.Features = feature.All().Names()
	must.Do(w.t, errOf2(w.Provision.Join(w.t.Context(), j.attempt())))
	must.Do(w.t, errOf2(w.Provision.Confirm(w.t.Context(), j.id())))
	return j
}

func (w *regionFixture) set(name, region, value string) (warnings string, err error) {
	resp, err := w.api.SetRegionSecret(w.t.Context(), &iapmeshv1.SetRegionSecretRequest{
		Secret: &iapmeshv1.RegionSecret{Name: name, Region: region}, Value: []byte(value)})
	return strings.Join(resp.GetWarnings(), "\n"), err
}

func (w *regionFixture) unset(name, region string) error {
	return errOf2(w.api.DeleteRegionSecret(w.t.Context(),
		&iapmeshv1.DeleteRegionSecretRequest{Secret: &iapmeshv1.RegionSecret{Name: name, Region: region}}))
}

// reads returns a us-east secret as the node would decrypt it from the full state, or "" if it cannot.
func (w *regionFixture) reads(j *joiner, name string) string {
	member := seal.Member{Node: j.id(), Key: j.sealing}
	value, _ := member.Open(w.view().Keyring, usGroup, keyring.UserSecret(name))
	return string(value)
}

func TestRegionSecretIsReadableOnlyInItsRegion(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	wantKind(t, "no region", errOf2(w.set("orders", "", "x")), fault.Invalid, "region: is required")
	wantKind(t, "the key for SAML", errOf2(w.set("saml", "us-east", "x")), fault.Invalid, "all regions")

	warnings, err := w.set("orders", "us-east", "token")
	if err != nil || !strings.Contains(warnings, "region us-east has no proxy") {
		t.Errorf("setting a secret for a region without proxies: warnings %q, error %v; want a \"has no proxy\" warning",
			warnings, err)
	}

	eu, us := w.proxyIn("eu-west", "eu-1"), w.proxyIn("us-east", "us-1")
	if got, other := w.reads(us, "orders"), w.reads(eu, "orders"); got != "token" || other != "" {
		t.Errorf("the us-east proxy reads %q and the eu-west proxy reads %q, want \"token\" and nothing", got, other)
	}

	stored := *w.view().Keyring.Secrets[usGroup+"/"+keyring.UserSecret("orders")]
	for name := range w.view().Keyring.Groups {
		if !w.opens(eu, name) {
			continue
		}
		if _, err := seal.OpenSecret(w.groupKey(eu, name), stored); err == nil || name == usGroup {
			t.Errorf("the eu-west proxy can decrypt the us-east secret with the key of group %s", name)
		}
	}

	// A user's secret with the same name as an assertion key is stored separately.
	checked := 0
	for kid, k := range w.view().Keyring.SigningKeys {
		if key := w.view().Keyring.Secrets[usGroup+"/"+kid]; k.Kind == keyring.SigningAssertion && key != nil {
			checked++
			must.Do(t, errOf2(w.set(kid, "us-east", "no key")))
			must.Do(t, w.unset(kid, "us-east"))
			if w.view().Keyring.Secrets[usGroup+"/"+kid] != key {
				t.Error("setting and deleting a secret with the same name changed the assertion key")
			}
		}
	}
	if checked == 0 {
		t.Errorf("group %s holds no assertion key, want at least one to check", usGroup)
	}

	// Revoke the region's only proxy while there are more secrets than fit in one commit.
	w.fill(usGroup, appSecrets("z-", 200))
	stolen := w.groupKey(us, usGroup)
	revoked, err := w.revocations.Revoke(t.Context(),
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "us-1"})
	must.Do(t, err)
	if s := revoked.RegionSecrets; len(s) != 201 || s[0].Name != "orders" || s[0].Region != "us-east" {
		t.Errorf("Revoke lists %d region secrets to replace, want 201, starting with orders in us-east", len(s))
	}

	waittest.Eventually(w.t, "all secrets are re-encrypted with a new key", func() bool { return w.openedBy(stolen) == 0 })
	next := w.proxyIn("us-east", "us-2")
	if got := w.reads(next, "orders"); got != "token" || w.reads(us, "orders") != "" {
		t.Errorf("the new proxy reads %q, want \"token\", and nothing for the revoked proxy", got)
	}
	must.Do(t, secrets.Check(w.view().Keyring, seal.Member{Node: next.id(), Key: next.sealing}))

	before, err := w.Provision.Snapshot()
	must.Do(t, err)
	for j, want := range map[*joiner]int{eu: 0, next: 201, w.firstNode: 201} {
		n := *w.node(j)
		n.State = keyring.NodeRevoked
		if got := len(before.Blast([]keyring.Node{n}).RegionSecrets); got != want {
			t.Errorf("a dry run for %s names %d secrets, want %d", n.Name, got, want)
		}
	}
}

func TestSharedSecretCanBeMovedToRegionOfItsUpstream(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	w.proxyIn("eu-west", "eu-1")
	us := w.proxyIn("us-east", "us-1")

	wantWarning := func(upstreamRegion, want string) {
		t.Helper()
		applied, err := w.Apply(t.Context(), "admin/ana", apply(t, strings.Replace(restoredYAML, `:1"}]`,
			fmt.Sprintf(":1\", region: %q}]\nsecret_headers: {X-Token: orders}", upstreamRegion), 1)))
		must.Do(t, err)
		got := slices.DeleteFunc(applied.Warnings, func(s string) bool { return !strings.Contains(s, "secret") })
		if len(got) != min(len(want), 1) || !strings.Contains(strings.Join(got, ""), want) {
			t.Errorf("an upstream in %q: warnings %q, want %q", upstreamRegion, got, want)
		}
	}
	deleteShared := func() error { return errOf2(w.DeleteSecret(t.Context(), "admin/ana", "orders")) }

	must.Do(t, w.setSecret("orders", []byte("old")))
	wantWarning("us-east", "")
	shared := w.saved()

	const both = "both for a region and for all regions"
	if warnings, err := w.set("orders", "us-east", "new"); err != nil || !strings.Contains(warnings, both) {
		t.Errorf("setting a regional copy: warnings %q, error %v; want a warning that a shared copy also exists",
			warnings, err)
	}
	wantWarning("", both)
	wantKind(t, "eu-west needs it", deleteShared(), fault.Conflict, "proxies in eu-west connect")
	wantWarning("us-east", both)

	must.Do(t, deleteShared())
	wantWarning("", `set it with "iapmesh set secret orders --region eu-west --file FILE"`)
	wantWarning("us-east", "")
	wantKind(t, "the last copy", w.unset("orders", "us-east"), fault.Conflict, "Route/echo refers to it")

	must.Do(t, errOf2(w.set("lost", "us-east", "saved")))
	saved := w.saved()
	must.Do(t, w.unset("lost", "us-east"))
	must.Do(t, errOf2(w.Secrets.RotateRecipientGroup(t.Context(), "admin/ana", usGroup)))
	must.Do(t, errOf3(w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))))
	w.confirm()
	waittest.Eventually(w.t, "the us-east proxy can read the restored secret", func() bool { return w.reads(us, "lost") == "saved" })

	must.Do(t, errOf3(w.Restores.Restore(t.Context(), "admin/ana", w.signed(shared))))
	if w.view().Keyring.Secrets[keyring.GroupProxies+"/"+keyring.UserSecret("orders")] != nil ||
		w.reads(w.firstNode, "orders") != "new" {
		t.Error("restoring an older snapshot brought back the shared secret or lost the regional value")
	}
}

func TestPostgresAccountNeedsSecretInUpstreamRegion(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	w.proxyIn("eu-west", "eu-1")
	w.proxyIn("us-east", "us-1")
	must.Do(t, errOf2(w.set("orders", "eu-west", "elsewhere")))
	must.Do(t, errOf2(w.Secrets.SetSecret(t.Context(), "admin/ana", "shared", []byte("everywhere"))))

	applied, err := w.Apply(t.Context(), "admin/ana", apply(t, `{kind: Route, name: db, hosts: [db.example.com],
  upstreams: [{url: "postgres://a:1", region: us-east}], postgres: {accounts: {a: orders, b: shared, c: absent}}}`))
	must.Do(t, err)
	for _, name := range []string{"orders", "shared", "absent"} {
		if all := strings.Join(applied.Warnings, "\n"); !strings.Contains(all, "set secret "+name+" --region us-east") {
			t.Errorf("no warning asks to set secret %s in us-east; warnings: %s", name, all)
		}
	}

	must.Do(t, errOf2(w.set("orders", "us-east", "here")))
	wantKind(t, "the copy in use", w.unset("orders", "us-east"), fault.Conflict, "Route/db refers to it")
}
