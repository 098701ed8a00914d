package access_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// These cases lie outside the universe that the brute-force comparison covers.
func TestInvariantCheckFindsRareCounterexamples(t *testing.T) {
	t.Parallel()
	const key = "host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"
	twoRegions := searchMesh + `--- {kind: Route, name: app, hosts: ["*.app.example.com"], identity_providers: [okta],
  ssh: {accounts: [root]}, allow: [{groups: [okta/eng]}], upstreams: [
    {server: a, url: "ssh://10.0.0.1:22", region: us, ` + key + `}, {server: b, url: "ssh://10.0.0.2:22", region: eu, ` + key + "}]}\n"

	for name, tc := range map[string]struct{ yaml, never, want string }{
		"the personal account of a listed address": {
			withApp("ssh", `allow: [{emails: [de-bob@example.com], accounts: ["(own)"]}]`), `account: "de*"`, `"de-bob"`},
		"the personal account of any member": {
			withApp("ssh", `allow: [{groups: [okta/eng], accounts: ["(own)"]}]`), `account: sapadm`, "sapadm@example.com"},
		"a time just after a limit": {
			withApp("web", "title: App") + appPolicy("permit", `context.time.now > datetime("2031-01-01")`),
			"anonymous: true", "2031-01-01T00:00:00.001Z"},
		"a personal account that no deny names": {
			withApp("ssh", `allow: [{domains: [example.com], accounts: ["(own)"]}], deny: [{accounts: ["a*", "x*"]}]`),
			`account: "(own)"`, "@example.com"},
		"no personal account outside the denied domain": {
			withApp("ssh", `allow: [{groups: [okta/eng], accounts: ["(own)"]}], deny: [{domains: [example.com]}]`),
			`account: "(own)"`, ""},
		"a server in the other region": {
			twoRegions + appPolicy("forbid", `context.session.region == Region::"us"`), "account: root", "the server is b"},
		"a path that no prefix has": {
			withApp("web", "allow: [{anyone: true}]") +
				appPolicy("forbid", `context.http.path like "/x*" || context.http.path == "/"`), "anonymous: true", "(GET /0"},
	} {
		config := compileMesh(t, tc.yaml)
		tests, err := policy.ParseTests("tests.yaml", []byte("never: [{allow: true, route: app, "+tc.never+"}]"))
		must.Do(t, err)

		got := config.Policy.RunTests(tests, target.ForTests(config))[0]
		if got.Pass != (tc.want == "") || !strings.Contains(got.Problem, tc.want) {
			t.Errorf("%s: never test = %+v, want a counterexample containing %q (empty means a pass)", name, got, tc.want)
		}
	}
}

func TestPreviewFindsRareAccessGainsOrReportsIncompleteSearch(t *testing.T) {
	t.Parallel()
	const patterns = `!(context.http.path like "/a*x" && context.http.path like "/*b*y*")`
	const ownForEng = `allow: [{groups: [okta/eng], accounts: ["(own)"]}]`
	closed := withApp("web", "title: App")
	permit := func(condition string) string { return closed + appPolicy("permit", "principal is User && "+condition) }

	for name, tc := range map[string]struct {
		before, after, gains string
		notProven            bool
	}{
		"a group and a domain": {closed,
			permit(`principal in Group::"okta/a" && principal has domain && principal.domain == "x.example"`),
			"a user in okta/a with the address x7q-other@x.example", false},
		"three groups": {closed,
			permit(`principal in Group::"okta/a" && principal in Group::"okta/b" && principal in Group::"okta/c"`),
			"a user in okta/a and okta/b and okta/c", false},
		"a pattern of addresses": {closed, permit(`principal has email && principal.email like "*@x.example"`),
			"@x.example", true},
		"a deny of personal accounts is removed": {
			withApp("ssh", ownForEng+`, deny: [{groups: [okta/ops], accounts: ["k*"]}]`), withApp("ssh", ownForEng),
			"a user in okta/eng and okta/ops with the address k", false},
		"an exception that no sample fits is removed": {permit(patterns), permit("true"), "", true},
	} {
		l := newLeader(t, tc.before)
		p, err := l.client().Preview(t.Context(), l.dryRun(t, tc.after), 0)
		must.Do(t, err)

		gains := ""
		for _, e := range p.Gains {
			gains += e.Who()
		}
		if !strings.Contains(gains, tc.gains) || (len(p.NotProven) > 0) != tc.notProven {
			t.Errorf("%s: effects = %q, not proven = %q; want a gain for %q and unproven = %v",
				name, effects(p), p.NotProven, tc.gains, tc.notProven)
		}
	}
}
