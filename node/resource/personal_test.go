package resource_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
)

const (
	byDomain = "ssh: {accounts: [shared, Build], personal_accounts: {provider: okta, domain: example.com, " +
		"system_accounts: [svc-*, sap]}}"
	byClaim  = "ssh: {personal_accounts: {provider: okta, claim: unix}}"
	allowOwn = ", allow: [{authenticated: true, accounts: [(own)]}]"
)

func TestPersonalAccountIsDerivedFromEmailOrClaim(t *testing.T) {
	t.Parallel()
	at := func(email string) identity.Identity { return identity.Identity{Subject: "okta/1", Email: email} }
	with := func(claim, value string) identity.Identity {
		return identity.Identity{Subject: "okta/1", Email: "ana@example.com", Claims: map[string]string{claim: value}}
	}

	for _, tc := range []struct {
		route        string
		who          identity.Identity
		account, why string
	}{
		{byDomain, at("ana@example.com"), "ana", ""},
		{byDomain, at("Ana.Costa@Example.com"), "ana.costa", ""},
		{byDomain, at("ana@example.com"), "bob", "the user's own is ana"},
		{byDomain, at("ana@example.com"), "Ana", "the user's own is ana"},
		{byDomain, at("ana@example.org"), "ana", "no verified address at example.com"},
		{byDomain, at("ana@eu.example.com"), "ana", "no verified address"},
		{byDomain, at("ana@evil.com@example.com"), "ana", "no verified address"},
		{byDomain, identity.Identity{Subject: "okta/1", UnverifiedEmail: "ana@example.com"}, "ana", "no verified"},
		{byDomain, identity.Identity{Subject: "corp/1", Email: "ana@example.com"}, "ana", "only users of okta"},
		{byDomain, identity.Service("ci", nil), "ci", "only users of okta"},
		{byDomain, at("root@example.com"), "root", "root is a system account"},
		{byDomain, at("ROOT@example.com"), "root", "root is a system account"},
		{byDomain, at("ubuntu@example.com"), "ubuntu", "system account"},
		{byDomain, at("systemd-network@example.com"), "systemd-network", "system account"},
		{byDomain, at("svc-pay@example.com"), "svc-pay", "system account"},
		{byDomain, at("sap@example.com"), "sap", "system account"},
		{byDomain, at("sapna@example.com"), "sapna", ""},
		{byDomain, at("shared@example.com"), "shared", "default deny"},
		{byDomain, at("build@example.com"), "build", "build is in ssh.accounts"},
		{byDomain, at("ana+x@example.com"), "ana+x", "cannot be the name"},
		{byDomain, at("ana+x@example.com"), "ana", "cannot be the name"},
		{byDomain, at("\u212aim@example.com"), "kim", "cannot be the name"},
		{byDomain, at("0@example.com"), "0", "cannot be the name"},
		{byDomain, at("_apt@example.com"), "_apt", "cannot be the name"},
		{byDomain, at("-oops@example.com"), "-oops", "cannot be the name"},
		{byDomain, at(strings.Repeat("a", 33) + "@example.com"), strings.Repeat("a", 32), "cannot be the name"},
		{byClaim, with("unix", "acosta"), "acosta", ""},
		{byClaim, with("unix", "acosta"), "ana", "the user's own is acosta"},
		{byClaim, with("unix", "Acosta"), "acosta", "cannot be the name"},
		{byClaim, with("unix", "Acosta"), "Acosta", "cannot be the name"},
		{byClaim, with("unix", "root"), "root", "system account"},
		{byClaim, with("nickname", "acosta"), "acosta", "no claim unix"},
		{byClaim, at("ana@example.com"), policy.OwnAccount, "no claim unix"},
	} {
		c, _ := compileText(t, fleetOf(template, tc.route+allowOwn))
		d := c.Decide(c.Route("fleet"), loginAt("a.s.example", tc.account, tc.who), nil)
		if d.Allow != (tc.why == "") || !strings.Contains(d.Reason, tc.why) {
			t.Errorf("%+v logging in as %s: decision = %+v, want the denial reason %q (empty means allowed)",
				tc.who, tc.account, d, tc.why)
		}
	}
}

func TestPersonalAccountIsAllowedOnlyByRuleWithOwnPlaceholder(t *testing.T) {
	t.Parallel()
	cedar := func(effect, conditions string) string {
		return `--- {kind: Policy, name: p, cedar: '@id("p") ` + effect + " (principal, action, resource) " + conditions + ";'}"
	}
	const has = "when { context has account && context.account "
	ana := identity.Identity{Subject: "okta/1", Email: "ana@example.com"}

	for _, tc := range []struct {
		rules, cedar string
		want         bool
	}{
		{allowOwn, "", true},
		{", allow: [{authenticated: true, accounts: [shared, (own)]}]", "", true},
		{", allow: [{authenticated: true}]", "", false},
		{", allow: [{anyone: true}]", "", false},
		{", allow: [{authenticated: true, accounts: ['*']}]", "", false},
		{", allow: [{authenticated: true, accounts: [a*]}]", "", false},
		{", allow: [{authenticated: true, accounts: [ana]}]", "", false},
		{"", cedar("permit", ""), false},
		{"", cedar("permit", has+`like "*" }`), false},
		{"", cedar("permit", has+`!= "root" }`), false},
		{"", cedar("permit", has+`== "(own)" }`), true},
		{allowOwn + ", deny: [{users: [okta/1]}]", "", false},
		{allowOwn + ", deny: [{accounts: [(own)]}]", "", false},
		{allowOwn + ", deny: [{accounts: [a*]}]", "", false},
		{allowOwn + ", deny: [{accounts: [ana]}]", "", false},
		{allowOwn + ", deny: [" + strings.Repeat("{users: [okta/2]}, ", 40) + "{accounts: [ana]}]", "", false},
		{allowOwn + ", deny: [{accounts: [shared, bob]}]", "", true},
		{allowOwn, cedar("forbid", has+`== "ana" }`), false},
		{allowOwn, cedar("forbid", has+`!= "shared" }`), false},
		{allowOwn, cedar("forbid", has+`!= "(own)" }`), true},
	} {
		c, _ := compileText(t, fleetOf(template, byDomain+tc.rules)+tc.cedar)
		r := loginAt("a.s.example", "ana", ana)
		if d := c.Decide(c.Route("fleet"), r, nil); d.Allow != tc.want {
			t.Errorf("rules %s %s: decision = %+v, want Allow = %v", tc.rules, tc.cedar, d, tc.want)
		}

		c.Route("fleet").Address(&r)
		why, err := c.Policy.Explain(&r)
		applies := map[bool]bool{} // keyed by whether the policy is a forbid
		for _, check := range why.Checks {
			applies[check.Policy.Forbid] = applies[check.Policy.Forbid] || check.Applies
		}
		if err != nil || (applies[false] && !applies[true]) != tc.want {
			t.Errorf("rules %s %s: Explain = %+v, error %v; want it to agree with Allow = %v",
				tc.rules, tc.cedar, why, err, tc.want)
		}
	}
}

func TestInvalidPersonalAccountSettingsAreRefused(t *testing.T) {
	t.Parallel()
	own := func(fields string) string {
		return fleetOf(template, "ssh: {personal_accounts: {"+fields+"}}"+allowOwn)
	}
	corp := func(provider string) string {
		return strings.Replace(own("provider: corp, claim: a"), `oidc: {issuer: "https://corp.example.com",`, provider, 1)
	}

	for text, says := range map[string]string{
		own("provider: okta"):                                       "either domain or claim",
		own("provider: okta, domain: a.com, claim: a"):              "either domain or claim",
		own("provider: otka, domain: a.com"):                        `did you mean "okta"?`,
		own("provider: okta, domain: '*.a.com'"):                    "must be one domain",
		own("provider: okta, domain: '@a.com'"):                     "must be one domain",
		own("provider: okta, claim: 'a '"):                          "the name of one claim",
		own("provider: okta, claim: a, system_accounts: [Oracle]"):  "no personal account can have this name",
		own("provider: okta, claim: a, system_accounts: ['a, b']"):  "no personal account can have this name",
		fleetOf(template, twoAccounts+allowOwn):                     "(own) needs ssh.personal_accounts",
		fleetOf(template, byClaim+", allow: [{groups: [okta/a]}]"):  "allow[0] grants no account",
		fleetOf(template, "ssh: {accounts: [(own)]}"):               "must be one name",
		corp("preset: github, oidc: {client_secret: {secret: gh},"): "GitHub sends no claims",

		corp(`oidc: {issuer: "https://login.microsoftonline.com/common/v2.0",`): "each tenant of corp",
	} {
		if _, got, said := applyAfter(nil, text); got != refused || !strings.Contains(said, says) {
			t.Errorf("%s: apply result = %s with %q, want it refused with %q",
				text[strings.LastIndex(text, "upstreams"):], got, said, says)
		}
	}
}

func TestAccountRulesAreCheckedAgainstRouteAccounts(t *testing.T) {
	t.Parallel()
	for rules, want := range map[string]ruleMistake{
		allowOwn + ", deny: [{accounts: [ana, bo*]}]":                {want: silent},
		allowOwn + ", deny: [{accounts: [shraed]}]":                  {want: warned, says: `did you mean "shared"?`},
		allowOwn + ", deny: [{accounts: [Ana]}]":                     {want: refused, says: "no such account"},
		allowOwn + ", deny: [{accounts: [root]}]":                    {want: refused, says: "no such account"},
		", allow: [{groups: [okta/a], accounts: [sh*, '*', (own)]}]": {want: silent},
		", allow: [{groups: [okta/a], accounts: [own]}]":             {want: warned, says: `account "own": the route lists no such`},
		", allow: [{groups: [okta/a], accounts: [an*]}]":             {want: warned, says: "lists no such account"},
	} {
		if _, got, said := applyAfter(nil, fleetOf(template, byDomain+rules)); got != want.want || !strings.Contains(said, want.says) {
			t.Errorf("rules %s: apply result = %s with %q, want %s with %q", rules, got, said, want.want, want.says)
		}
	}
}
