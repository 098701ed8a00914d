package impact_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access/impact"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	console = "console: {hosts: [console.example.com], command_line: true, owners: [corp/platform, service/deploy]}\n"
	people  = "kind: Settings\nname: mesh\nissuer: https://auth.example.com\nsign_in_host: auth.example.com\n" + console + `---
{kind: IdentityProvider, name: corp, oidc: {issuer: 'https://id.example.com', client_id: a, client_secret: {secret: s}}}
---
{kind: Service, name: ci, groups: [deploy], tokens: [{issuer: 'https://ci.example.com', claims: {repository: acme/shop}}]}
`
)

// scenario edits a configuration by replacing the old/new pairs in edits. want has a substring of each
// expected finding.
type scenario struct{ edits, want []string }

func (s scenario) check(t *testing.T, c impact.Change, before string) {
	t.Helper()
	compile := func(text string) *resource.Configuration {
		return must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(text))), nil))
	}
	c.Before, c.After = compile(before), compile(strings.NewReplacer(s.edits...).Replace(before))

	got := finding.Texts(slices.Concat(c.AdminRoles(), c.StrandedKeys(), c.PrivateKeys(),
		c.SignInLoops()))
	if !slices.EqualFunc(got, s.want, strings.Contains) {
		t.Errorf("findings after the edits %q:\n%s\nwant %q", s.edits, strings.Join(got, "\n"), s.want)
	}
}

func TestFindingsReportWhoGainsOrLosesAdminRole(t *testing.T) {
	t.Parallel()
	c := impact.Change{Keyring: new(keyring.Snapshot), Caller: "corp/1",
		Session: &iapmeshv1.AdminSession{Subject: "corp/1", Groups: []string{"corp/platform"}},
		Users: []identity.Identity{
			{Subject: "corp/1", Email: "olga@example.com", Groups: []string{"corp/platform", "corp/sre"}},
			{Subject: "corp/2", Email: "ana@example.com", Groups: []string{"corp/eng"}},
		}}
	const (
		you     = "you (olga@example.com) lose the owner role and cannot undo"
		olga    = "removes the owner role from corp/platform, which affects 1 known user: olga@example.com"
		service = "removes the owner role from Service/ci"
	)

	for name, s := range map[string]scenario{
		"unchanged":       {},
		"redundant entry": {edits: []string{"owners:", "viewers: [corp/platform], owners:"}},
		"new group": {[]string{"owners:", "operators: [corp/eng], owners:"},
			[]string{"grants the operator role to corp/eng, which affects 1 known user: ana@example.com"}},
		"unknown group": {[]string{"corp/platform", "corp/typo"},
			[]string{you, "may lock out the last SSO owner", olga, "grants the owner role to corp/typo"}},
		"another person": {[]string{"corp/platform", "'email:corp/Ana@example.com'"},
			[]string{you, olga, "1 known user: ana@example.com"}},
		"caller's other group": {[]string{"corp/platform", "corp/sre"},
			[]string{"until you sign in again", "from corp/platform", "to corp/sre"}},
		"demotion": {[]string{"owners: [corp/platform,", "viewers: [corp/platform], owners: ["},
			[]string{you, "removes the last SSO owner", "olga@example.com (demoted to viewer)"}},
		"no console": {[]string{console, ""},
			[]string{you, "removes the last SSO owner", olga, service, "turns off"}},
		"no command_line":  {[]string{"command_line: true,", ""}, []string{"locked out of the CLI", service, "turns off"}},
		"new requirement":  {[]string{"owners:", "mfa: 1h, owners:"}, []string{"until you sign in again"}},
		"renamed provider": {[]string{"corp", "sso"}, []string{you, "last SSO owner", olga, "to sso/platform"}},
		"renamed Service":  {[]string{"name: ci", "name: job"}, []string{service, "grants the owner role to Service/job"}},
		"Service's groups": {[]string{"[deploy]", "[other]"}, []string{service}},
	} {
		t.Run(name, func(t *testing.T) { s.check(t, c, people) })
	}

	t.Run("caller in the console", func(t *testing.T) {
		c.Session = nil
		scenario{[]string{"corp/platform", "corp/eng"}, []string{you, olga, "ana@"}}.check(t, c, people)
		scenario{[]string{"command_line: true,", ""}, []string{service, "turns off"}}.check(t, c, people)
	})
	t.Run("enabling the console", func(t *testing.T) {
		c.Caller = ""
		scenario{[]string{"#", ""}, []string{"grants the owner role to corp/platform", "to Service/ci"}}.
			check(t, c, strings.Replace(people, console, "#"+console, 1))
	})
}

func TestFindingsReportWhoGainsOrLosesZoneEditorRole(t *testing.T) {
	t.Parallel()
	c := impact.Change{Keyring: new(keyring.Snapshot), Users: []identity.Identity{
		{Subject: "corp/1", Email: "olga@example.com", Groups: []string{"corp/platform", "corp/eng"}},
		{Subject: "corp/2", Email: "ana@example.com", Groups: []string{"corp/eng"}},
		{Subject: "corp/3", Email: "bob@example.com", Groups: []string{"corp/eng", "corp/leads"}},
	}}
	const (
		zone = "---\n{kind: Zone, name: shop, editors: {groups: [corp/leads, service/team], hosts: [shop.example.com]}}\n"
		job  = "---\n{kind: Service, name: job, groups: [team], tokens: [{issuer: 'https://ci.example.com', claims: {sub: x}}]}\n"
		all  = "removes the editor role for zone shop from Service/job, corp/leads, which affects 1 known user: bob@"
	)

	for name, s := range map[string]scenario{
		"other bounds": {edits: []string{"shop.example", "store.example"}},
		"new group": {[]string{"corp/leads", "corp/leads, corp/eng"},
			[]string{"grants the editor role for zone shop to corp/eng, which affects 1 known user: ana@"}},
		"another person":   {[]string{"corp/leads", "'email:corp/ana@example.com'"}, []string{"user: bob@", "user: ana@"}},
		"Service's groups": {[]string{"[team]", "[other]"}, []string{"zone shop from Service/job"}},
		"deleted zone":     {[]string{zone, ""}, []string{all}},
		"no command_line":  {[]string{"command_line: true,", ""}, []string{"Service/ci", "turns off", all}},
	} {
		t.Run(name, func(t *testing.T) { s.check(t, c, people+zone+job) })
	}
}

func TestFindingsReportKeysThatLoseAccessAndPlaintextCredentials(t *testing.T) {
	t.Parallel()
	route := func(name, more string) string {
		return "---\n{kind: Route, name: " + name + ", hosts: [" + name + ".example.com], " +
			"upstreams: [{url: 'http://127.0.0.1:1'}], " + more + "}\n"
	}
	shop, wiki := route("shop", ""), route("wiki", "tags: {env: test}")
	a, b := route("plant-a", ""), route("plant-b", "")
	before := people + shop + wiki + a + b + "---\n{kind: Service, name: bot}\n"

	now, proxy := time.Now(), []keyring.Role{keyring.RoleProxy}
	later := now.Add(time.Hour)
	c := impact.Change{Now: now, Keyring: new(keyring.Snapshot)}
	c.Keyring.Keys = map[string]*keyring.Key{
		"1": {ID: "1", Name: "nightly", Service: "bot", RouteSelector: "shop,tag:env=test",
			State: keyring.KeyActive, ExpiresAt: later},
		"2": {ID: "2", Name: "plant", Grants: proxy, RouteSelector: "plant-*", State: keyring.KeyExpired},
		"3": {ID: "3", Grants: proxy, RouteSelector: "shop", State: keyring.KeyActive, ExpiresAt: now},
		"4": {ID: "4", Service: "bot", RouteSelector: "shop", State: keyring.KeyRevoked, ExpiresAt: later},
	}
	c.Keyring.Nodes = map[string]*keyring.Node{
		"a": {Name: "edge", Roles: proxy, BoundKey: "2", RouteSelector: "plant-*", Private: true},
		"b": {Name: "gone", Roles: proxy, BoundKey: "3", RouteSelector: "shop", State: keyring.NodeLeft},
	}

	for name, s := range map[string]scenario{
		"unchanged":             {},
		"rename within prefix":  {edits: []string{"name: plant-a", "name: plant-c"}},
		"rename with same tag":  {edits: []string{"name: wiki", "name: docs"}},
		"deletion under prefix": {edits: []string{a, ""}},
		"new host":              {edits: []string{"shop.example", "store.example"}},
		"rename":                {[]string{"name: shop", "name: store"}, []string{"shop to store. This affects key nightly (1)."}},
		"rename out of prefix":  {[]string{"name: plant-a", "name: a"}, []string{"key plant (2), node edge."}},
		"tags":                  {[]string{"env: test", "env: prod"}, []string{"wiki (tags changed)"}},
		"deletion by name":      {[]string{shop, ""}, []string{"shop (deleted)"}},
		"deletion of all":       {[]string{a, "", b, ""}, []string{"plant-a (deleted), plant-b (deleted)"}},
		"more specific route": {[]string{shop, shop + strings.Replace(shop, "name: shop", "name: api, path: /api", 1)},
			[]string{"from shop to api"}},
		"renamed Service": {[]string{"name: bot", "name: robot"}, []string{"stop working: key nightly (1)."}},
	} {
		t.Run(name, func(t *testing.T) { s.check(t, c, before) })
	}
}

func TestPrivateKeyInTagWithDottedNameIsFound(t *testing.T) {
	t.Parallel()
	c := impact.Change{Keyring: new(keyring.Snapshot)}
	const tag = `tags: {tls.key: "-----BEGIN PRIVATE KEY-----"}, answer:`

	scenario{[]string{"answer:", tag}, []string{"Route/app: this resource contains a private key"}}.check(t, c, withApp)
	scenario{}.check(t, c, strings.Replace(withApp, "answer:", tag, 1))
}
