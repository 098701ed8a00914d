package zonecheck_test

import (
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

const mesh = `
kind: Settings
name: mesh
issuer: https://issuer.example.com
sign_in_host: login.example.com
console: {hosts: [console.example.com], owners: [okta/admins], command_line: true}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: a}}
---
kind: IdentityProvider
name: entra
oidc: {issuer: "https://entra.example.com", client_id: a, microsoft_graph: "https://graph.example.com"}
---
kind: Zone
name: shop
editors:
  groups: [okta/shop]
  hosts: ["*.shop.example.com"]
  upstreams:
    - {region: eu, to: [10.4.0.0/16, 127.0.0.0/8, "*.shop.svc.cluster.local"]}
    - {region: us, to: [10.4.0.0/16]}
  identity_providers: [okta, entra]
---
kind: Zone
name: blog
parents: [shop]
editors:
  groups: [okta/blog]
  hosts: ["*.blog.example.com"]
  upstreams: [{region: eu, to: [10.4.0.0/16]}]
  public: true
  max_routes: 1
---
kind: Route
name: billing
hosts: [billing.example.com]
identity_providers: [okta, entra]
allow: [{groups: [entra/Finance, "okta/cn=staff,dc=com"]}]
upstreams:
  - {url: "http://10.4.9.1", region: eu}
  - {url: "https://[::ffff:10.4.9.2]"}
  - {url: "http://Pay.shop.svc", region: eu}
  - {url: "http://localhost:81", region: eu}
`

// route returns the YAML of a route that is within its zone's bounds. The given lines add fields or
// override the defaults.
func route(name string, lines ...string) string {
	zone, label, _ := strings.Cut(name, ".")
	for _, line := range []string{"name: " + name, "zone: " + zone,
		"hosts: [" + label + "." + zone + ".example.com]", to("http://10.4.0.1", "eu")} {
		key, _, _ := strings.Cut(line, " ")
		if !slices.ContainsFunc(lines, func(given string) bool { return strings.HasPrefix(given, key) }) {
			lines = append(lines, line)
		}
	}
	return "---\nkind: Route\n" + strings.Join(lines, "\n") + "\n"
}

func web(lines ...string) string { return route("shop.web", lines...) }

func to(url, region string) string {
	return fmt.Sprintf("upstreams: [{url: %q, region: %q}]", url, region)
}

// numbered repeats a text n times, and replaces # with a counter.
func numbered(n int, text string) string {
	var all strings.Builder
	for i := range n {
		all.WriteString(strings.ReplaceAll(text, "#", fmt.Sprint(i)))
	}
	return all.String()
}

func parse(t *testing.T, text string) []resource.Document {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(text))
	if err != nil && text != "" {
		t.Fatal(err)
	}
	return docs
}

func compile(t *testing.T, text string) *resource.Configuration {
	t.Helper()
	c, err := resource.Compile(parse(t, text), nil)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func nodes() []*keyring.Node {
	return []*keyring.Node{
		{Name: "edge", Addresses: keyring.Addresses{Mesh: "10.4.8.1:7443", Proxy: "edge.example.com:443"}},
		{Name: "local", Addresses: keyring.Addresses{Mesh: "127.0.0.1:7443"}},
	}
}

func TestCheckEnforcesZoneBounds(t *testing.T) {
	t.Parallel()
	const url, quota, claims = "upstreams[0].url", "editors.max_routes", "assertion.claim_headers"
	shared, outside := to("http://10.4.9.1", "eu"), to("http://10.5.0.1", "eu")
	admin := route("shop.admin", "sensitivity: 3", to("http://10.4.0.7", "eu"),
		"assertion: {audience: aud.shop.example.com}")

	for name, tc := range map[string]struct {
		stored, set, remove string
		alsoBlog            bool
		field, says         string // field and text in the refusal; empty if the change is permitted
	}{
		"a typical route": {set: web("identity_providers: [okta]", "rate: 10/s", "tags: {}", "health: /healthz",
			"allow: [{groups: [okta/a, service/ci], mfa: 1h, until: 2099-01-01}]", "deny: [{anyone: true}]",
			"assertion: {claim_headers: {X-Forwarded-User: user}, bare_groups: true}", "response_headers: {X-Frame-Options: DENY}")},
		"TCP":             {set: web(to("tcp://DB.shop.svc.cluster.local.:5432", "eu"))},
		"a wildcard":      {set: web(`hosts: ["*.shop.example.com"]`)},
		"a missing route": {remove: "Route/shop.gone"},

		"another kind":          {set: "{kind: Zone, name: shop}", field: "kind"},
		"deleting another kind": {remove: "Zone/shop", field: "kind"},
		"deleting outside":      {remove: "Route/billing", field: "zone"},
		"no zone":               {set: web(`zone: ""`), field: "zone", says: "(shop)"},
		"a child zone":          {set: route("blog.web"), field: "zone"},
		"no prefix":             {set: web("name: shopping"), field: "name"},
		"changing zones":        {stored: web(), set: web("zone: blog"), alsoBlog: true, field: "name"},
		"adopting a route":      {stored: web(`zone: ""`, "hosts: [a.example.com]"), set: web(), field: "zone"},

		"the parent domain": {set: web("hosts: [shop.example.com]"), field: "hosts", says: "*.shop.example.com"},
		"a deeper host":     {set: web("hosts: [a.b.shop.example.com]"), field: "hosts"},
		"another network":   {set: web(outside), field: url, says: "10.4.0.0/16"},
		"no region":         {set: web(to("http://10.4.0.1", "")), field: "upstreams[0].region", says: "eu, us"},
		"another region":    {set: web(to("http://10.4.0.1", "ap")), field: "upstreams[0].region"},
		"listed elsewhere":  {set: web(to("http://a.shop.svc.cluster.local", "us")), field: url},
		"a socket":          {set: web(to("unix:/run/app", "eu")), field: url},
		"another provider":  {set: web("identity_providers: [google]"), field: "identity_providers", says: "okta"},
		"a public path":     {set: web("allow: [{anyone: true, paths: [/a/]}]"), field: "allow[0].anyone"},
		"a public zone":     {set: route("blog.web", "allow: [{anyone: true}]"), alsoBlog: true},

		"a secret":         {set: web("secret_headers: {X-Key: db}"), field: "secret_headers"},
		"an empty struct":  {set: web("mcp: {}", "identity_providers: [okta]"), field: "mcp"},
		"a new header":     {set: web("assertion: {claim_headers: {X-Api-User: user}}"), field: claims},
		"a routing header": {set: web("assertion: {claim_headers: {L5d-Dst-Override: name}}"), field: claims},
		"clearing cookies": {set: web("response_headers: {clear-Site-data: x}"), field: "response_headers"},

		"replacing a read-only route":  {stored: admin, set: route("shop.admin"), field: "sensitivity"},
		"deleting a read-only route":   {stored: admin, remove: "Route/shop.admin", field: "sensitivity"},
		"hiding a read-only route":     {stored: admin, set: web("hosts: [admin.shop.example.com]", "path: /a"), field: "hosts"},
		"bypassing a read-only route":  {stored: admin, set: web(to("http://10.4.0.7", "eu")), field: url},
		"a read-only route's audience": {stored: admin, set: route("shop.aud"), field: "hosts"},
		"an owner's default page": {set: web(), stored: web("name: default", `hosts: ["*.shop.example.com"]`,
			"upstreams: []", "answer: {status: 404}")},

		"correcting after narrowing": {stored: web(outside), set: web()},
		"deleting after narrowing":   {stored: web(outside), remove: "Route/shop.web"},
		"adding after narrowing":     {stored: web(outside), set: route("shop.new")},
		"unchanged after narrowing":  {stored: web(outside), set: web(outside), field: url},

		"a foreign upstream":      {set: web(shared), field: url, says: "Route/billing"},
		"as TCP":                  {set: web(to("tcp://10.4.9.1:80", "eu")), field: url},
		"with a padded port":      {set: web(to("h2c://10.4.9.1:080/", "eu")), field: url},
		"mapped, without region":  {set: web(to("http://10.4.9.2:443", "us")), field: url},
		"by its full name":        {set: web(to("http://pay.shop.svc.cluster.local.", "eu")), field: url},
		"by a loopback address":   {set: web(to("http://127.0.0.2:81", "eu")), field: url},
		"on another port":         {set: web(to("http://10.4.9.1:81", "eu"))},
		"in another region":       {set: web(to("http://10.4.9.1", "us"))},
		"shared within the zone":  {stored: route("shop.old"), set: web()},
		"shared by two own zones": {set: web() + route("blog.web"), alsoBlog: true, field: url},
		"shared by an owner":      {stored: web(shared), set: web(shared, "title: Shop")},
		"beyond the shared path":  {stored: web(shared, "upstream_path: /shop"), set: web(shared), field: url},

		"another provider's group": {set: web("deny: [{groups: [google/a]}]"), field: "deny[0].groups"},
		"a temporary group":        {set: web("deny: [{groups: [temporary/a]}]"), field: "deny[0].groups", says: "owners"},
		"a misnamed group":         {set: web("allow: [{groups: [entra/Shop]}]"), field: "allow[0].groups"},
		"newly in a deny":          {set: web("deny: [{groups: [entra/Finance]}]"), field: "deny[0].groups"},
		"an object ID":             {set: web("deny: [{groups: [entra/3f2504e0-4f89-11d3-9a0c-0305e82c3301]}]")},
		"part of an LDAP name":     {set: web("allow: [{groups: [okta/dc=com]}]"), field: "allow[0].groups"},
		"an owner's LDAP name":     {set: web(`allow: [{groups: ["okta/cn=staff,dc=com"]}]`)},
		"64 denied groups":         {set: web("deny: [{groups: [" + numbered(64, "okta/g#,") + "]}]")},
		"65 denied groups": {stored: route("shop.old", "deny: [{groups: ["+numbered(64, "okta/g#,")+"]}]"),
			set: web("deny: [{groups: [okta/new]}]"), field: "deny[0].groups"},

		"a separator": {set: web(`allow: [{groups: ["okta/everyone,"]}]`), field: "allow[0].groups"},
		"brackets":    {set: web(`allow: [{groups: ["okta/[everyone]"]}]`), field: "allow[0].groups"},
		"padding":     {set: web(`allow: [{groups: ["okta/everyone'"]}]`), field: "allow[0].groups"},
		"padding after a tenant": {field: "allow[0].groups",
			set: web(`allow: [{groups: ["okta/3f2504e0-4f89-11d3-9a0c-0305e82c3301/'everyone"]}]`)},
		"ordinary names": {set: web(`allow: [{groups: ["okta/Sales / EU (all)", "okta/Ana's team", okta//a/b]}]`)},

		"a node's mesh port":                   {set: web(to("tcp://10.4.8.1:7443", "us")), field: url, says: "mesh node"},
		"a node's proxy port":                  {set: web(to("https://10.4.8.1", "eu")), field: url, says: "mesh node"},
		"beside a node":                        {set: web(to("http://10.4.8.1:8080", "eu"))},
		"a node, by an owner":                  {stored: web(to("https://10.4.8.1", "eu")), set: web(to("https://10.4.8.1", "eu"))},
		"an upstream named like a zone's host": {stored: route("blog.a", to("https://a.shop.example.com", "eu"))},

		"100 routes":        {set: numbered(100, route("shop.r#"))},
		"101 routes":        {stored: web(), set: numbered(100, route("shop.r#")), field: quota},
		"beyond max_routes": {stored: route("blog.a"), set: route("blog.b"), alsoBlog: true, field: quota},
		"renaming above max_routes": {stored: route("blog.a") + route("blog.b"), set: route("blog.c"),
			remove: "Route/blog.a", alsoBlog: true},
		"many groups":    {set: web("allow: [{groups: [" + numbered(400, "okta/g#,") + "]}]"), field: quota},
		"many hosts":     {set: web("hosts: [" + numbered(401, "h#.shop.example.com,") + "]"), field: quota},
		"many upstreams": {set: web("upstreams: [" + numbered(401, `{url: "http://10.4.0.1:1#", region: eu},`) + "]"), field: quota},
		"many bytes": {field: quota, set: numbered(4, route("shop.r#", "upstreams: []",
			"answer: {status: 200, text: "+strings.Repeat("<", 100_000)+"}"))},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := zonecheck.Request{Config: compile(t, mesh+tc.stored), Zones: []string{"shop", "deleted"},
				Set: map[resource.Ref]resource.Document{}, Nodes: nodes()}
			if tc.alsoBlog {
				r.Zones = append(r.Zones, "blog")
			}
			for _, d := range parse(t, tc.set) {
				r.Set[d.Ref()] = d
			}
			if kind, name, ok := strings.Cut(tc.remove, "/"); ok {
				r.Remove = []resource.Ref{{Kind: kind, Name: name}}
			}

			err := zonecheck.Check(r)
			if tc.field == "" {
				if err != nil {
					t.Fatalf("Check: got error %v, want the change permitted", err)
				}
				return
			}

			info := fault.InfoOf(err)
			if !fault.Is(err, fault.Denied) || info.Code != diag.ErrorZoneBounds ||
				!slices.Contains(info.Objects, diag.Field.Ref(tc.field)) || !strings.Contains(err.Error(), tc.says) {
				t.Fatalf("Check: got error %v (%+v), want a refusal of the field %s that contains %q",
					err, info, tc.field, tc.says)
			}
		})
	}
}

func TestFindingsReportOwnerChangesThatAffectZones(t *testing.T) {
	t.Parallel()
	working := mesh + web() + route("shop.admin", "sensitivity: 3", to("http://10.9.0.1", "eu"))
	narrowed := strings.Replace(working, "10.4.0.0/16", "10.4.1.0/24", 1)
	acme := func(value string) string { return strings.Replace(mesh, "console:", "acme: "+value+"\nconsole:", 1) }
	twoRoutes := mesh + route("blog.a") + route("blog.b")
	billing := to("http://10.4.9.1", "eu")
	shared := mesh + web(billing)
	undelegated := shared[:strings.Index(shared, "editors:")] + shared[strings.Index(shared, "---\nkind: Zone\nname: blog"):]
	readOnly := func(lines ...string) string { return route("shop.x", append(lines, "sensitivity: 3")...) }

	for name, tc := range map[string]struct{ before, after, want string }{
		"delegating":         {"", working, ""},
		"suspending editors": {working, strings.Replace(working, "[okta/shop]", "[]", 1), ""},
		"narrowing":          {working, narrowed, "route/shop.web"},
		"a later change":     {narrowed, narrowed + route("blog.a", to("http://10.4.0.2", "eu")), ""},
		"an owner's route":   {mesh, mesh + web(to("http://10.8.0.1", "eu")), "route/shop.web"},
		"a lower max_routes": {strings.Replace(twoRoutes, "max_routes: 1", "max_routes: 2", 1), twoRoutes, "zone/blog"},
		"enabling ACME":      {mesh, acme("{}"), "zone/blog zone/shop"},
		"a zone under ACME":  {strings.ReplaceAll(acme("{}"), "blog", "news"), acme("{}"), "zone/blog"},
		"ACME with hosts":    {mesh, acme("{hosts: [login.example.com]}"), ""},

		"sharing an endpoint":        {mesh + web(), shared, "route/shop.web"},
		"delegating a shared route":  {undelegated, shared, "route/shop.web"},
		"retitling a shared route":   {shared, mesh + web(billing, "title: Shop"), ""},
		"sharing with another route": {shared, shared + readOnly(billing), "route/shop.web"},
		"sharing a host":             {working, working + readOnly(billing, "hosts: [web.shop.example.com]", "path: /x"), "route/shop.web"},
		"sharing an audience":        {working, working + readOnly(billing, "assertion: {audience: web.shop.example.com}"), "route/shop.web"},
	} {
		var got []string
		for _, f := range zonecheck.Findings(compile(t, tc.before), compile(t, tc.after), nodes()[1:]) {
			got = append(got, f.Objects[0])
		}

		if strings.Join(got, " ") != tc.want {
			t.Errorf("%s: objects of the findings = %q, want %q", name, got, tc.want)
		}
	}
}

func TestFindingsWarnWhenZoneUpstreamsCoverNodes(t *testing.T) {
	t.Parallel()
	for before, want := range map[string]int{
		"": 2,
		strings.Replace(mesh, "10.4.0.0/16", "10.4.0.0/24", 2): 1,
		strings.Replace(mesh, "[okta/shop]", "[]", 1):          0,
	} {
		if got := zonecheck.Findings(compile(t, before), compile(t, mesh), nodes()); len(got) != want {
			t.Errorf("Findings = %v, want %d findings", got, want)
		}
	}
}

// Check relies on these compile errors, which also apply to owners.
func TestCompileRejectsInvalidDelegation(t *testing.T) {
	t.Parallel()
	const hosts, inZone = "editors.hosts", "a.shop.example.com"
	signals := "name: entra\nshared_signals: {issuer: 'https://HOST', audience: a, endpoint_url: 'https://HOST/poll', " +
		"token_url: 'https://HOST/token', client_id: a, client_secret: {secret: a}}"
	signals = strings.ReplaceAll(signals, "HOST", inZone)

	ca := &x509.Certificate{IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign}
	authority := fmt.Sprintf("---\n{kind: DeviceAuthority, name: mdm, ca: %q, crl_url: 'https://%s/crl'}\n---",
		certtest.SelfSigned(ca).PEM, inZone)

	for _, tc := range []struct{ old, new, says string }{
		{"name: entra", signals, "in shared_signals.issuer of"},
		{"name: entra", signals, "in shared_signals.endpoint_url of"},
		{"name: entra", signals, "in shared_signals.token_url of"},
		{"---", authority, hosts},
		{"graph.example.com", inZone, hosts},
		{"console:", "acme: {directory_url: 'https://" + inZone + "'}\nconsole:", hosts},
		{"name: billing", "name: billing\nmcp: {metadata_hosts: ['" + inZone + ":444']}", hosts},
		{"name: billing", "name: billing\nhost: " + inZone + ":444", hosts},
		{"---", route("blog.a", "host: upstream", to("https://"+inZone, "eu")) + "---", hosts},
		{"name: blog", "name: shop.blog", "cannot have a dot"},
		{"  groups: [okta/shop]", "", "editors.groups"},
		{"[okta/shop]", "[shop]", "editors.groups"},
		{"  identity_providers: [okta, entra]", "  identity_providers: [google]", "editors.identity_providers"},
		{"region: us, ", "", "editors.upstreams[1]"},
		{"127.0.0.0/8", "127.0.0.1/8", "editors.upstreams[0].to"},
		{"max_routes: 1", "max_routes: 0", "max_routes"},
		{"max_routes: 1", "max_routes: 5001", "max_routes"},
		{`["*.blog.example.com"]`, "[]", hosts},
		{"*.blog.example.com", "Blog.example.com", hosts},
		{"*.blog.example.com", inZone, hosts},
		{"billing.example.com", inZone, hosts},
		{"billing.example.com", `"*.shop.example.com"`, hosts},
		{"name: billing", "name: billing\nassertion: {audience: " + inZone + "}", hosts},
		{"login.example.com", inZone, hosts},
		{"console.example.com", inZone, hosts},
		{"issuer.example.com", inZone, hosts},
		{"okta.example.com", "A.shop.example.com.", hosts},
		{"console:", "entrance: " + inZone + ":444\nconsole:", hosts},
		{"console:", "device_url: https://" + inZone + ":444\nconsole:", hosts},
		{"console:", "sign_in_return_hosts: [" + inZone + "]\nconsole:", hosts},
		{"console:", "sign_in_together: [[billing.example.com, " + inZone + "]]\nconsole:", hosts},
		{"---", "---\n{kind: Service, name: ci, tokens: [{issuer: 'https://" + inZone + "', claims: {sub: a}}]}\n---", hosts},
	} {
		docs, err := resource.Parse("mesh.yaml", []byte(strings.Replace(mesh, tc.old, tc.new, 1)))
		if err == nil {
			_, err = resource.Compile(docs, nil)
		}
		if err == nil || !strings.Contains(err.Error(), tc.says) {
			t.Errorf("configuration with %q instead of %q: got error %v, want one containing %q", tc.new, tc.old, err, tc.says)
		}
	}
}
