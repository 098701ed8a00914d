package configedit_test

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestFormsAcceptEmailAddressesAndUserIDs(t *testing.T) {
	t.Parallel()
	config := compile(t, "[{emails: [Bob@example.com], acr: [phr]}, {groups: [dev/a]}]")
	wiki := config.Route("wiki")

	for name, want := range map[string]string{
		"ana@example.com":      `{"emails":["ana@example.com"]`,
		"user:dev/1":           `{"users":["dev/1"]`,
		"dev/team@example.com": `{"groups":["dev/team@example.com"]`,
	} {
		added := must.Get(configedit.NewRoute(config, configedit.Application{Type: configedit.Web, Name: "new",
			Host: "new.example.com", Upstream: "http://127.0.0.1:1", Provider: "dev", Group: name}))
		granted, _, err := configedit.Grant(config, wiki, name, nil)
		must.Do(t, err)
		got := string(must.Get(json.Marshal(append(added.Allow, granted.Allow[2]))))
		if got != "["+want+"},"+want+`,"acr":["phr"]}]` {
			t.Errorf("%s: added and granted rules = %s, want both to start with %v", name, got, want)
		}

		removed, _, err := configedit.Revoke(config, granted, configedit.Grantees(granted)[2].String())
		if err != nil || !reflect.DeepEqual(removed, wiki) {
			t.Errorf("%s: Revoke = %+v, %v; want the original route", name, removed, err)
		}
	}

	removed, notes, err := configedit.Revoke(config, wiki, "bob@EXAMPLE.com")
	if err != nil || len(removed.Allow) != 1 || !strings.Contains(strings.Join(notes, " "), "rule: dev/a.") {
		t.Errorf("Revoke with the address in different case = %+v, %q, %v; want the rule removed and a note about dev/a",
			removed, notes, err)
	}

	for _, name := range []string{"a*@example.com", "*.example.com", "a@b.com c@d.com", "user:other/1", "user:",
		"other/a", "other/team@example.com", "email:dev/ana@example.com", "dev/a, dev/b", "anyone",
		"ana@example,com.au"} {
		if _, _, err := configedit.Grant(config, wiki, name, nil); !fault.Is(err, fault.Invalid) {
			t.Errorf("Grant(%s): got error %v, want Invalid", name, err)
		}
	}
}

func TestAllowingEveryoneIsRefusedIfProviderHasOpenSignUp(t *testing.T) {
	t.Parallel()
	config := compile(t, "[]", &resource.IdentityProvider{Kind: "IdentityProvider", Name: "hub", Preset: "github",
		OIDC: resource.OIDC{ClientID: "mesh", ClientSecret: resource.SecretRef{Secret: "hub"}}})

	application := webApplication("everyone")
	application.Provider = "hub"
	_, addErr := configedit.NewRoute(config, application)

	both := *config.Route("wiki")
	both.IdentityProviders = []string{"dev", "hub"}
	_, _, grantErr := configedit.Grant(config, &both, "everyone", nil)

	for _, err := range []error{addErr, grantErr} {
		if err == nil || !strings.Contains(err.Error(), "anyone can create an account with the identity provider hub") {
			t.Errorf("allowing everyone: got error %v, want one that says anyone can create an account", err)
		}
	}
	if _, _, err := configedit.Grant(config, &both, "eng", nil); !fault.Is(err, fault.Invalid) {
		t.Errorf("Grant of a group without a provider on a route with two providers: got error %v, want Invalid", err)
	}

	application.Provider = "unknown"
	if _, err := configedit.NewRoute(config, application); !fault.Is(err, fault.Invalid) {
		t.Errorf("NewRoute with an unknown provider: got error %v, want Invalid", err)
	}

	both.Allow = compile(t, "[{authenticated: true}]").Route("wiki").Allow
	if _, _, err := configedit.Revoke(config, &both, "everyone"); err != nil {
		t.Errorf("Revoke of an existing rule for everyone failed: %v", err)
	}
}

func TestEveryListedGranteeCanBeRemoved(t *testing.T) {
	t.Parallel()
	config := compile(t, `[{authenticated: true, methods: read}, {domains: [example.com, corp], mfa: 1h},
  {groups: [dev/everyone, "dev/a, dev/b"]}, {emails: [a/b@example.com]}, {users: [dev/1]}, {domains: [example.com]}]`)
	r := config.Route("wiki")

	var listed []string
	for _, g := range configedit.Grantees(r) {
		listed = append(listed, g.String())
		before := len(configedit.Grantees(r))

		var err error
		r, _, err = configedit.Revoke(config, r, g.String())
		must.Do(t, err)
		if len(configedit.Grantees(r)) != before-1 {
			t.Errorf("rules after removing %s = %s, want exactly one grantee fewer", g, rulesOf(r))
		}
	}

	want := []string{"everyone", "example.com", "@corp", "dev/everyone", "dev/a, dev/b", "a/b@example.com", "user:dev/1"}
	if !reflect.DeepEqual(listed, want) || len(r.Allow) > 0 {
		t.Errorf("listed grantees = %q, remaining rules = %s; want %q and no rules", listed, rulesOf(r), want)
	}
}

func TestRevokeNeverWidensARuleOrOverstatesItsEffect(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ allow, remove, rules, note string }{
		{allow: "[{authenticated: true, paths: [/docs/]}]", remove: "everyone", rules: "[]"},
		{allow: "[{domains: [example.com], ips: [10.0.0.0/8]}]", remove: "*@EXAMPLE.com", rules: "[]"},
		{allow: "[{domains: [a.com, b.com], methods: read}]", remove: "a.com",
			rules: `[{"domains":["b.com"],"methods":["read"]}]`, note: "Users at a.com keep their access if"},
		{allow: "[{authenticated: true}, {anyone: true}]", remove: "everyone",
			rules: `[{"anyone":true}]`, note: "Users are still allowed by allow rule 1"},
		{allow: "[{emails: [ana@a.com]}, {domains: [A.com]}]", remove: "ana@a.com",
			rules: `[{"domains":["A.com"]}]`, note: "ana@a.com is still allowed by allow rule 1"},

		// Cases without expected rules must fail.
		{allow: "[{domains: [a.com]}]", remove: "ana@a.com", note: "applies to all users at a.com"},
		{allow: "[{domains: [a.com]}]", remove: "a.com, b.com"},
		{allow: "[{groups: [dev/everyone]}]", remove: "everyone"},
		{allow: "[{groups: [dev/eng.team]}]", remove: "eng.team"},
	} {
		config := compile(t, tc.allow)
		r, notes, err := configedit.Revoke(config, config.Route("wiki"), tc.remove)
		if (err != nil) != (tc.rules == "") || err == nil && rulesOf(r) != tc.rules ||
			!strings.Contains(strings.Join(notes, " "), tc.note) {
			t.Errorf("removing %s from %s = %+v, notes %q, error %v; want rules %q and note %q",
				tc.remove, tc.allow, r, notes, err, tc.rules, tc.note)
		}
	}
}

func TestBroadGrantsInheritRequirementsAndAreExplained(t *testing.T) {
	t.Parallel()
	config := compile(t, "[{groups: [dev/a], acr: [phr]}]")

	for input, want := range map[string]string{
		"everyone":          "and every Service",
		"eng.team, group:b": "enter group:eng.team instead",
		"dev/b, eng.team":   "including the comma",
	} {
		r, notes, err := configedit.Grant(config, config.Route("wiki"), input, nil)
		must.Do(t, err)
		if strings.Count(rulesOf(r), `"acr":["phr"]`) != len(r.Allow) || !strings.Contains(strings.Join(notes, " "), want) {
			t.Errorf("Grant(%s): rules = %s, notes = %q; want acr on every rule and a note with %q",
				input, rulesOf(r), notes, want)
		}
	}
}
