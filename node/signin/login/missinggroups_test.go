package login_test

import (
	"encoding/json"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestSessionCarriesTheCauseOfMissingGroups(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		claim           string // the name of a claim that the ID token sets to true
		userInfo, graph int    // the status that each endpoint returns; 0 if it is not configured
		want            string
	}{
		"no claim":         {want: identity.GroupsNotSent},
		"overage":          {claim: "hasgroups", want: identity.GroupsTooMany},
		"malformed claim":  {claim: "groups", want: identity.GroupsUnreadable},
		"userinfo is down": {userInfo: 503, want: identity.GroupsUnavailable},
		"userinfo refuses": {userInfo: 400, want: identity.GroupsNotSent},
		"Graph is down":    {graph: 503, want: identity.GroupsUnavailable},
		"Graph refuses":    {graph: 403, want: identity.GroupsUnreadable},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			text := strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, e.server.URL, 1)

			e.claims = func(c map[string]any) { c["email"], c[test.claim] = ana, true }
			if test.userInfo != 0 {
				e.userInfo = func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(test.userInfo) }
			}
			if test.graph != 0 {
				e.graph = func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(test.graph) }
				text = withGraph(text, e.server.URL)
			}
			mesh.apply(text)

			if got := mesh.user().get(mesh.url("eu", "billing", "/")).Header.Get("Groups-Cause"); got != test.want {
				t.Errorf("cause of the missing groups = %q, want %q", got, test.want)
			}
		})
	}
}

func TestMissingScopeIsReportedUntilGroupsArriveWithoutIt(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	groups := make(chan []string, 1)
	e.claims = func(c map[string]any) { c["groups"] = <-groups }
	e.discovery = func(d map[string]any) { d["scopes_supported"] = []string{"openid", "groups"} }
	mesh.apply(strings.NewReplacer(mesh.idps["dev"].server.URL, e.server.URL, "profile, groups]", "profile]").
		Replace(mesh.yaml()))

	for _, step := range []struct {
		groups []string
		want   string
	}{{nil, identity.GroupsNeedScope}, {[]string{"eng"}, ""}, {nil, identity.GroupsNotSent}} {
		groups <- step.groups
		if got := mesh.user().get(mesh.url("eu", "billing", "/")).Header.Get("Groups-Cause"); got != step.want {
			t.Fatalf("cause of the missing groups = %q, want %q", got, step.want)
		}
	}
	close(groups)

	view := mesh.views.Load()
	fresh := idpclient.New(mesh.regions["eu"].secrets, slog.New(slog.DiscardHandler), mesh.now)
	checks := fresh.Diagnose(t.Context(), view, view.Config.Providers["dev"], []string{"auth.localhost"})
	if !slices.ContainsFunc(checks, func(c *iapmeshv1.Check) bool { return c.Code == diag.CheckGroupsScope }) {
		t.Errorf("Diagnose = %v, want a check about the missing groups scope", checks)
	}
}

func TestOversizedIDTokenIsExplained(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	subjects := make(chan string, 1)
	e.claims = func(c map[string]any) { c["sub"], c["groups"] = <-subjects, objectIDs(3000) }
	mesh.apply(strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, e.server.URL, 1))

	for _, subject := range []string{"a", "a", "a", "b", "c"} {
		subjects <- subject
		mesh.expectPage(mesh.user().get(mesh.url("eu", "billing", "/")), http.StatusForbidden, "too many groups")

		if got := mesh.regions["eu"].login.Failing(mesh.views.Load()); (len(got) > 0) != (subject == "c") {
			t.Fatalf("Failing after a sign-in by user %s = %v, want a warning only after the third distinct user",
				subject, got)
		}
	}
}

func TestEntraGroupNameIsIgnoredInAllowButFailsClosedInDeny(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	e.graph = func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(map[string][]string{"value": {staff}})
	}
	text := strings.NewReplacer(mesh.idps["dev"].server.URL, e.server.URL, "dev/engineering", "dev/"+staff).
		Replace(withGraph(mesh.yaml(), e.server.URL))
	billing, wiki := mesh.url("eu", "billing", "/"), mesh.url("eu", "wiki", "/") // wiki allows dev/finance

	cedar := func(policy string) string {
		return text + "\n---\n{kind: Policy, name: p, cedar: '@id(\"p\") " + policy + ";'}"
	}
	for name, restricted := range map[string]string{
		"deny":     strings.Replace(text, staff+"]}]", staff+"]}]\ndeny: [{groups: [dev/finance]}]", 1),
		"forbid":   cedar(`forbid (principal in Group::"dev/finance", action, resource)`),
		"unless":   cedar(`permit (principal is User, action, resource) unless { principal in Group::"dev/finance" }`),
		"negation": cedar(`permit (principal is User, action, resource) when { !(principal in Group::"dev/finance") }`),
	} {
		mesh.apply(text)
		u := mesh.user()
		if !mesh.expectSignedIn(u.get(billing)).Allowed || mesh.expectSignedIn(u.get(wiki)).Allowed {
			t.Fatal("want billing allowed by the group's object ID, and wiki denied because its rule uses a group name")
		}

		mesh.apply(restricted)
		if got := mesh.expectSignedIn(u.get(wiki)); got.Allowed {
			t.Errorf("identity at wiki after a %s rule with a group name was added = %+v, want access denied", name, got)
		}
		// A permit that cannot be evaluated grants nothing, but leaves billing's own rule in force.
		want := name == "unless" || name == "negation"
		if got := mesh.expectSignedIn(u.get(billing)); got.Allowed != want {
			t.Errorf("identity at billing after a %s rule with a group name was added = %+v, want allowed = %t",
				name, got, want)
		}
	}

	// Only the rule that uses a group name fails closed.
	mesh.apply(text)
	earlier := mesh.user()
	mesh.expectSignedIn(earlier.get(billing))

	mesh.apply(strings.Replace(text, "allow: [{groups: [dev/finance]}]",
		"allow: [{authenticated: true}]\ndeny: [{groups: [dev/finance]}]", 1))
	later := mesh.user()
	if !mesh.expectSignedIn(earlier.get(billing)).Allowed || !mesh.expectSignedIn(later.get(billing)).Allowed {
		t.Error("billing is denied, want it unaffected by wiki's deny rule with a group name")
	}
	if mesh.expectSignedIn(earlier.get(wiki)).Allowed || mesh.expectSignedIn(later.get(wiki)).Allowed {
		t.Error("wiki is allowed, want its deny rule with a group name to fail closed")
	}
}
