package control_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/samltest"
)

const (
	idSettings = "kind: Settings\nname: mesh\nissuer: https://auth.example.com\nsign_in_host: auth.example.com\n---\n"
	idRoute    = "kind: Route\nname: payroll\nhosts: [pay.example.com]\nidentity_providers: [corp]\n" +
		"upstreams: [{url: 'http://127.0.0.1:1'}]\nallow: [{authenticated: true}]\ndeny: [{users: [corp/eve]}]\n"
)

func samlNamed(name, more string) string {
	return "kind: IdentityProvider\nname: " + name + "\nsaml: {metadata_url: 'https://127.0.0.1:1/m'" + more + "}\n---\n"
}

// applies advances the clock by a minute, applies yaml and returns the warnings.
func (w *fixture) applies(yaml string) string {
	w.t.Helper()
	hasKey := w.view().Keyring.Secrets[keyring.GroupProxies+"/"+keyring.SecretSAML] != nil
	if strings.Contains(yaml, "\nsaml:") && !hasKey {
		must.Do(w.t, w.setSecret(samltest.Secret, samltest.Key()))
	}

	w.clock.advance(time.Minute)
	applied, err := w.Apply(w.t.Context(), "admin/ana", apply(w.t, strings.TrimSuffix(yaml, "---\n")))
	must.Do(w.t, err)
	return strings.Join(applied.Warnings, "\n")
}

// idWarnings returns the status warnings about user IDs, one per line.
func (w *fixture) idWarnings() (text string) {
	for _, warning := range w.Warnings(w.t.Context(), w.view()) {
		if warning.Kind == iapmeshv1.WarningKind_WARNING_KIND_USER_IDS {
			text += warning.Text + "\n"
		}
	}
	return text
}

func (w *fixture) wantIDWarnings(when string, want ...string) {
	w.t.Helper()
	got := w.idWarnings()
	if strings.Count(got, "\n") != len(want) ||
		slices.ContainsFunc(want, func(text string) bool { return !strings.Contains(got, text) }) {
		w.t.Errorf("%s: user ID warnings = %q, want %q", when, got, want)
	}
}

func (w *fixture) setKnownUsers(users ...identity.Identity) {
	w.KnownUsers = func(context.Context) ([]identity.Identity, error) { return users, nil }
}

func (w *fixture) blocks(account string, addresses ...*iapmeshv1.BlockedAddress) keyring.BlockedAddresses {
	w.t.Helper()
	w.clock.advance(time.Minute)
	must.Do(w.t, errOf3(w.Provision.Revoke(w.t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: user, Value: account, Block: true, Addresses: addresses})))
	return w.view().Keyring.BlockOf(withSubject(account)).Addresses
}

func startUpgraded(t *testing.T) *fixture {
	t.Helper()
	w := start(t)
	w.runs(w.firstNode, feature.All().Names())
	return w
}

func TestProviderChangesThatAlterUserIDsWarn(t *testing.T) {
	t.Parallel()
	oidc := func(fields string) string { return "kind: IdentityProvider\nname: corp\noidc: {" + fields + "}\n---\n" }
	const issuer, google = "issuer: 'https://127.0.0.1:1', ", "issuer: 'https://accounts.google.com', "
	w := startUpgraded(t)

	for _, tc := range []struct{ before, after, field string }{
		{samlNamed("corp", ""), samlNamed("corp", ", subject_attribute: uid"), "saml.subject_attribute"},
		{samlNamed("corp", ""), samlNamed("corp", ", name_id_format: persistent"), "saml.name_id_format"},
		{samlNamed("corp", ""), samlNamed("corp", ", entity_id: other"), "saml.entity_id"},
		{samlNamed("corp", ""), samlNamed("corp", ", groups_attribute: teams"), ""},
		{samlNamed("corp", ", subject_attribute: uid"),
			samlNamed("corp", ", subject_attribute: uid, name_id_format: transient"), ""},
		{oidc(issuer + "client_id: a"), oidc(issuer + "client_id: b"), "oidc.client_id"},
		{oidc(issuer + "client_id: a"), oidc("issuer: 'https://127.0.0.1:2', client_id: a"), "oidc.issuer"},
		{oidc(issuer + "client_id: a"), oidc(issuer + "client_id: a, groups_claim: teams"), ""},
		{oidc(google + "client_id: a"), oidc(google + "client_id: b"), ""},
		{samlNamed("corp", ""), strings.ReplaceAll(idSettings, "auth.", "login."), "sign_in_host of Settings"},
	} {
		w.applies(idSettings + tc.before)
		w.blocks("corp/ana")
		w.wantIDWarnings("after a new block")
		for where, said := range map[string]string{"apply": w.applies(tc.after), "status": w.idWarnings()} {
			if strings.Contains(said, "corp/ana") != (tc.field != "") || !strings.Contains(said, tc.field) {
				t.Errorf("after applying %s: %s warnings = %q, want a warning about field %q (none if empty)",
					tc.after, where, said, tc.field)
			}
		}
	}
}

func TestUserIDWarningLastsUntilResolved(t *testing.T) {
	t.Parallel()
	w := startUpgraded(t)
	w.setKnownUsers(identity.Identity{Subject: "corp/bob", Email: "bob@example.com"})
	w.applies(idSettings + samlNamed("corp", "") + idRoute)
	w.blocks("corp/ana")
	w.blocks("corp/bob")
	w.wantIDWarnings("at first")

	// The route changes in the same apply, but keeps its deny.
	changed := samlNamed("corp", ", subject_attribute: uid") + strings.Replace(idRoute, "127.0.0.1:1", "127.0.0.1:2", 1)
	want := []string{"have no effect: corp/ana.", "only by email address: corp/bob.", "corp/eve in Route/payroll"}
	for _, when := range []string{"the change", "the same file again"} {
		said := w.applies(changed)
		if slices.ContainsFunc(want, func(text string) bool { return !strings.Contains(said, text) }) {
			t.Errorf("warnings from applying %s = %q, want all three user ID warnings", when, said)
		}
		w.wantIDWarnings("after "+when, want...)
	}

	w.applies(zones("unrelated"))
	w.blocks("corp/ana", &iapmeshv1.BlockedAddress{Email: "ana@example.com"})
	w.wantIDWarnings("after a new block", want[1:]...)
	w.setKnownUsers(identity.Identity{Subject: "corp/eve", AuthTime: w.clock.now()})
	w.wantIDWarnings("after the denied account has signed in", want[1])

	w.setKnownUsers()
	w.applies(strings.Replace(idRoute, "corp/eve", "corp/eve, corp/7-eve", 1))
	w.wantIDWarnings("after a change of the deny", want[1])

	if said := w.applies(samlNamed("corp", ", subject_attribute: uid, email_attribute: upn")); !strings.Contains(said,
		"saml.email_attribute changed") {
		t.Errorf("warnings after changing email_attribute = %q, want one about that change", said)
	}
	w.clock.advance(30 * 24 * time.Hour)
	w.wantIDWarnings("after 30 days")
}

func TestRecreatedProviderWarnsAboutUserIDs(t *testing.T) {
	t.Parallel()
	w := startUpgraded(t)
	w.applies(idSettings + samlNamed("corp", "") + samlNamed("new", ""))
	w.blocks("corp/ana", &iapmeshv1.BlockedAddress{Email: "ana@example.com"})

	w.clock.advance(time.Minute)
	must.Do(t, errOf2(w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "IdentityProvider", Name: "corp"})))
	w.wantIDWarnings("without the provider", "match only by email address: corp/ana")

	if said := w.applies(samlNamed("corp", ", subject_attribute: uid")); !strings.Contains(said, "subject_attribute") {
		t.Errorf("warnings after recreating the provider = %q, want one about subject_attribute", said)
	}
	w.wantIDWarnings("with other settings", "saml.subject_attribute changed")
}

func TestEmailAddressWithTwoUserIDsWarns(t *testing.T) {
	t.Parallel()
	w := startUpgraded(t)
	w.setKnownUsers(identity.Identity{Subject: "corp/eve", Email: "eve@example.com"},
		identity.Identity{Subject: "corp/7-eve", Email: "Eve@example.com"},
		identity.Identity{Subject: "corp/8", UnverifiedEmail: "eve@example.com"})

	const two = "eve@example.com has corp/eve (denied in Route/payroll) and corp/7-eve."
	if said := w.applies(idSettings + samlNamed("corp", "") + idRoute); !strings.Contains(said, two) {
		t.Errorf("apply warnings = %q, want one about the two IDs of eve@example.com", said)
	}
	w.wantIDWarnings("with a deny", two)

	w.applies(strings.Replace(idRoute, "deny: [", "deny: [{emails: [eve@example.com]}, ", 1))
	w.wantIDWarnings("with a deny of the address")
	w.blocks("corp/eve")
	w.wantIDWarnings("with a block", "corp/eve (blocked) and corp/7-eve.")
	w.blocks("corp/7-eve")
	w.wantIDWarnings("with both blocked")
}

func TestBlockingUserStoresTheirEmailAddresses(t *testing.T) {
	t.Parallel()
	w := startUpgraded(t)
	want := func(got keyring.BlockedAddresses, text string) {
		t.Helper()
		if fmt.Sprint(got.List()) != text {
			t.Errorf("blocked addresses = %v, want %s", got.List(), text)
		}
	}

	known := []identity.Identity{{Subject: "corp/mallory", Email: "Bob@example.com"},
		{Subject: "corp/bob", Email: "bob@example.com"}, {Subject: "corp/eve", UnverifiedEmail: "bob@example.com"}}
	for i := range keyring.MaxSpared + 2 {
		known = append(known, identity.Identity{Subject: fmt.Sprint("corp/", i), Email: "nobody@example.com"})
	}
	w.setKnownUsers(known...)
	want(w.blocks("corp/mallory"), "[{bob@example.com true [corp/bob]}]")
	want(w.blocks("corp/eve"), "[]")
	want(w.blocks("corp/1"), "[]")

	// The colleague with the same address is no longer among the known users, and the blocked user has signed
	// in with a new ID at an older node.
	w.setKnownUsers(identity.Identity{Subject: "corp/mallory-2", Email: "bob@example.com"})
	want(w.blocks("corp/mallory", &iapmeshv1.BlockedAddress{AllProviders: true}), "[{bob@example.com true [corp/bob]}]")
	w.KnownUsers = func(context.Context) ([]identity.Identity, error) { return nil, errors.New("no disk") }
	want(w.blocks("corp/ana", &iapmeshv1.BlockedAddress{Email: "ana@example.com"}), "[]")

	err := errOf3(w.Provision.Revoke(t.Context(), "admin/ana", &iapmeshv1.RevokeRequest{Target: user, Value: "corp/x",
		Block: true, Addresses: []*iapmeshv1.BlockedAddress{{Email: "a\tb"}}}))
	wantKind(t, "a tab in an address", err, fault.Invalid, "control characters")
	if used := w.view().FeaturesInUse(); len(used) > 0 {
		t.Errorf("features in use after the blocks = %q, want none", used)
	}
}

// deleted deletes records directly from the store.
func (w *fixture) deleted(keys ...string) {
	w.t.Helper()
	at, err := w.engine.Commit(w.t.Context(), store.Txn{Deletes: keys})
	must.Do(w.t, err)
	must.Do(w.t, errOf2(w.source.WaitRevision(w.t.Context(), at)))
}

// writtenBy02 removes what release 0.2 did not write: the NameID defaults, the format and nodes' features.
func (w *fixture) writtenBy02() {
	w.t.Helper()
	for _, n := range w.view().Keyring.Nodes {
		old := *n
		old.Features = nil
		w.write(state.PutNode(&old))
	}
	w.deleted(state.PathNameIDDefaults, state.PathFormat)
}

// converted stores the NameID defaults, as a new leader does first.
func (w *fixture) converted() {
	w.t.Helper()
	entries, at, err := w.engine.List(w.t.Context(), "")
	must.Do(w.t, err)
	v := must.Get(state.Build(migrate.WithNameIDDefaults(entries, at, w.clock.now()), at))
	w.write(state.PutNameIDDefaults(v.NameIDDefaults()))
}

func (w *fixture) wantUnspecified(when string, v *state.View, want ...string) {
	w.t.Helper()
	for _, name := range []string{"corp", "other", "later"} {
		if got := v.AsksUnspecified(name); got != slices.Contains(want, name) {
			w.t.Errorf("%s: AsksUnspecified(%s) = %t, want the opposite", when, name, got)
		}
	}
}

func TestMeshUpgradedFrom02KeepsSAMLNameIDFormat(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.applies(idSettings + samlNamed("corp", "") + samlNamed("other", "") + idRoute)
	w.writtenBy02()

	saved := w.saved()
	recovered, err := w.survivor().Plan()
	must.Do(t, err)
	w.wantUnspecified("after a recovery", must.Get(state.Build(recovered.Entries, w.view().Revision)), "corp", "other")

	w.converted()
	w.runs(w.firstNode, feature.All().Names())
	w.applies(idSettings + samlNamed("corp", ", groups_attribute: teams") + samlNamed("later", ""))
	w.settled()
	w.wantUnspecified("after the upgrade", w.view(), "corp", "other")
	w.wantIDWarnings("after the upgrade")

	fresh := w.view().NameIDDefaults()
	fresh.Unspecified = []string{"other"} // as if corp had been deleted before the upgrade
	w.write(state.PutNameIDDefaults(fresh))
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana",
		&iapmeshv1.ApplyRequest{Delete: []string{"IdentityProvider/corp", "Route/payroll"}})))
	must.Do(t, errOf3(w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))))
	w.wantUnspecified("after the restore of a snapshot of 0.2", w.view(), "corp", "other")
}

func TestMeshUpgradedFrom03KeepsUserIDs(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.runs(w.firstNode, feature.All().Names())
	w.applies(idSettings + samlNamed("corp", ""))
	w.blocks("corp/ana")
	w.deleted(state.PathNameIDDefaults, state.PathFormat) // release 0.3 stored only the features of nodes

	w.clock.advance(time.Minute)
	w.converted()
	w.settled()
	w.wantUnspecified("after the upgrade", w.view())
	w.wantIDWarnings("if 0.2 may have made the block", "from 0.2 to 0.3")
	w.blocks("corp/ana")
	w.wantIDWarnings("after a new block")
}
