package resource_test

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// wantWarningText checks that got contains want. If want is empty, got must be empty too.
func wantWarningText(t *testing.T, what, got, want string) {
	t.Helper()
	if !strings.Contains(got, want) || want == "" && got != "" {
		t.Errorf("%s: the warnings are %q, want %q", what, got, want)
	}
}

func statusWarnings(c *resource.Configuration) (text string) {
	for _, w := range c.RuleWarnings() {
		text += w.String() + "\n"
	}
	return text
}

// durationFields lists the YAML paths of the duration fields that cannot distinguish zero from a missing
// value.
func durationFields(t reflect.Type, parent string) (paths []string) {
	if t.Kind() == reflect.Pointer || t.Kind() == reflect.Slice {
		t = t.Elem()
	}
	if t.Kind() != reflect.Struct {
		return nil
	}

	for f := range t.Fields() {
		name, _, _ := strings.Cut(f.Tag.Get("yaml"), ",")
		if f.Type == reflect.TypeFor[resource.Duration]() {
			paths = append(paths, parent+name)
		} else if name != "" {
			paths = append(paths, durationFields(f.Type, parent+name+".")...)
		}
	}
	return paths
}

func TestEveryZeroDurationGetsAWarning(t *testing.T) {
	t.Parallel()
	exempt := map[string]string{
		"Settings console.mfa":        "zero is refused",
		"Route max_staleness":         "zero is refused",
		"TemporaryGroup approver_mfa": "zero is refused",
		"TemporaryGroup max":          "zero is refused",
		"Settings ssh_ca_rotation":    "zero is the documented way to rotate only by hand",
	}

	for _, kind := range resource.Kinds() {
		for _, path := range durationFields(reflect.TypeOf(must.Get(resource.NewSpec(kind))), "") {
			field := strings.ReplaceAll(path, ".", ": {") + ": %s" + strings.Repeat("}", strings.Count(path, "."))
			for value, isZero := range map[string]bool{"0s": true, `"0h0m"`: true, "0.5h": false, "10m": false} {
				want := ""
				if isZero && exempt[kind+" "+path] == "" {
					want = kind + "/a: mesh.yaml:3:"
				}

				text := fmt.Sprintf("kind: %s\nname: a\n"+field, kind, value)
				wantWarningText(t, text, strings.Join(resource.FileWarnings("mesh.yaml", []byte(text)), "\n"), want)
			}
		}
	}
}

func TestACRUnsupportedByEntraCausesWarning(t *testing.T) {
	t.Parallel()
	const providers = `--- {kind: IdentityProvider, name: entra,
  oidc: {issuer: "https://login.microsoftonline.com/0a1b2c3d-0000-4000-8000-000000000000/v2.0", client_id: c}}
`
	const cedar = `--- {kind: Policy, name: strong, cedar: '@id("strong") permit (principal in Group::"entra/a", action,
  resource == Route::"web") when { context.session has acr && context.session.acr.contains("%s") };'}`

	for _, tc := range []struct{ providers, rule, more, want string }{
		{"entra", "authenticated: true, acr: [c1, c99]", "", ""},
		{"entra", "authenticated: true, acr: [phr]", "", `allow[0].acr: "phr" matches no user of entra`},
		{"entra", "authenticated: true, acr: [C1]", "", `did you mean "c1"?`},
		{"entra", "authenticated: true, acr: [c1, c100]", "", `"c100" matches no user`},
		{"entra, okta", "authenticated: true, acr: [c1, phr]", "", ""},
		{"entra, okta", "authenticated: true, acr: [phr]", "", "c1 to c99"},
		{"entra, okta", "groups: [okta/a], acr: [phr]", "", ""},
		{"entra", "groups: [entra/b]", fmt.Sprintf(cedar, "c1"), ""},
		{"entra", "groups: [entra/b]", fmt.Sprintf(cedar, "phr"), `acr in a Cedar policy: "phr"`},
	} {
		route := "--- {kind: Route, name: web, hosts: [web.example.com], " + website + "identity_providers: [" +
			tc.providers + "], allow: [{" + tc.rule + "}]}\n" + tc.more
		c, got, said := applyAfter(nil, baseMeshYAML+providers+route)
		if got == refused {
			t.Fatalf("apply refused %s: %s", route, said)
		}

		wantWarningText(t, "apply of "+route, said, tc.want)
		wantWarningText(t, "status of "+route, statusWarnings(c), tc.want)
	}
}

func TestUnverifiableServerNamesInDenyRuleWarnOnlyWhenAdded(t *testing.T) {
	t.Parallel()
	var c *resource.Configuration
	for _, step := range []struct{ rules, want string }{
		{"deny: [{servers: [db1, db]}]", "deny[0].servers: cannot check db1, db, because"},
		{"deny: [{servers: [db1, db]}], title: Lab", ""},
		{"deny: [{servers: [db1, db]}, {servers: [db1, bd-*]}]", "deny[1].servers: cannot check bd-*, because"},
		{"deny: [{servers: [web-*], accounts: [root]}]", ""},
	} {
		var said string
		c, _, said = applyAfter(c, fleetOf(template,
			twoAccounts+", allow: [{groups: [okta/sre]}, {groups: [okta/eng], servers: [web-*]}], "+step.rules))

		wantWarningText(t, step.rules, said, step.want)
		wantWarningText(t, "status of "+step.rules, statusWarnings(c), "")
	}
}

func TestPersonalAccountsThatMatchNoUserCauseWarning(t *testing.T) {
	t.Parallel()
	at := func(email string) identity.Identity { return identity.Identity{Subject: "okta/" + email, Email: email} }
	with := func(unix string) identity.Identity {
		return identity.Identity{Subject: "okta/1", Claims: map[string]string{"unix": unix}}
	}
	type users = []identity.Identity

	for _, tc := range []struct {
		source  string
		known   users
		want    string
		lasting bool
	}{
		{source: "domain: example.com"},
		{source: "domain: corp.example"},
		{source: "domain: exmaple.com", want: `domain "exmaple.com": no known user has it: did you mean "example.com"?`},
		{source: "domain: exmaple.com", known: users{at("ana@exmaple.com")}},
		{source: "domain: acme.org", known: users{at("bob@other.org"), at("ana@ACME.org")}},
		{source: "domain: acme.org", known: users{{Subject: "corp/1", Email: "ana@acme.net"}}},
		{source: "domain: acme.org", known: users{at("ana@acme.net")},
			want: `no known user of okta has a verified address at "acme.org": did you mean "acme.net"?`},
		{source: "claim: email", want: "set domain instead of claim", lasting: true},
		{source: `claim: "http://schemas.xmlsoap.org/ws/2005/05/identity/claims/upn"`, want: "cannot contain @",
			lasting: true},
		{source: "claim: unix", known: users{at("ana@example.com")}},
		{source: "claim: unix", known: users{with("Bob B"), with("ana")}},
		{source: "claim: unix", known: users{with("ana@example.com")}, want: `one user has "ana@example.com"`},
	} {
		text := fleetOf(template, "ssh: {personal_accounts: {provider: okta, "+tc.source+"}}"+allowOwn)
		docs := must.Get(resource.Parse("mesh.yaml", []byte(text)))
		c, _ := compileText(t, text)

		warnings := must.Get(c.Review(docs, func(resource.Ref) bool { return true }, tc.known))
		wantWarningText(t, tc.source, strings.Join(warnings, "\n"), tc.want)
		if status := statusWarnings(c); (status != "") != tc.lasting {
			t.Errorf("%s: status warnings = %q, want a warning: %v", tc.source, status, tc.lasting)
		}
	}
}

func TestTemporaryGroupWithZeroApprovalsCausesWarning(t *testing.T) {
	t.Parallel()
	for field, want := range map[string]string{"approvals: 0": "needs one approval", "approvals: 1": "", "": ""} {
		file := []byte("{kind: TemporaryGroup, name: root, requesters: [a/b], approvers: [a/c], max: 1h, " + field + "}")
		wantWarningText(t, field, strings.Join(resource.FileWarnings("mesh.yaml", file), "\n"), want)
	}
}
