package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// allKindsYAML holds one valid resource of each kind.
var allKindsYAML = `
kind: Settings
name: mesh
issuer: https://auth.example.com
sign_in_host: auth.example.com
session: {token: 30m}
regions: [eu-west, us-east]
trusted_proxies: [10.0.0.0/8]
device_url: https://device.example.com
---
kind: IdentityProvider
name: okta
oidc:
  issuer: https://example.okta.com
  client_id: iapmesh
  client_secret: {secret: okta-client}
  groups_claim: groups
---
kind: Zone
name: finance
---
kind: Schedule
name: office
time_zone: Europe/Paris
days: [mon, tue, wed, thu, fri]
from: "09:00"
to: "18:00"
---
kind: Service
name: reports
groups: [batch]
tokens:
- issuer: https://gitlab.com
  claims: {project_path: acme/reports, runner_id: [1, 2]}
- spiffe: spiffe://example.com/reports
  keys_url: https://spire.example.com:8443
---
kind: Policy
name: contractors
cedar: |
  @id("no-contractors")
  forbid (principal in Group::"okta/contractors", action, resource);
---
kind: Route
name: billing
hosts: [billing.example.com]
path: /
zone: finance
upstreams: [{url: "http://10.0.0.5:8080", region: eu-west}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
max_staleness: 30s
audit: {durable: before_forward, on_failure: serve}
assertion: {headers: [X-Goog-Iap-Jwt-Assertion], claim_headers: {X-Forwarded-Email: email}}
upstream_path: /app/
request_headers: {X-Scope-OrgID: finance, Accept-Language: ""}
secret_headers: {Authorization: billing-key}
response_headers: {Server: ""}
allow_paths: [semicolon]
host: "billing.corp.example:8080"
cross_origin: refuse
trusted_origins: ["https://shop.example.com:8443", "chrome-extension://abc"]
---
{kind: TemporaryGroup, name: root, requesters: [okta/eng], approvers: [okta/leads], max: 4h}
` + authority("laptops", deviceCA(1))

func TestEveryResourceKindParsesAndCompiles(t *testing.T) {
	t.Parallel()
	docs, err := resource.Parse("mesh.yaml", []byte(allKindsYAML))
	if err != nil {
		t.Fatal(err)
	}
	if len(docs) != len(resource.Kinds()) {
		t.Fatalf("Parse returned %d documents, want one for each of the %d kinds", len(docs), len(resource.Kinds()))
	}

	c, err := resource.Compile(docs, []string{"eu-west"})
	if err != nil {
		t.Fatal(err)
	}

	r := c.Route("billing")
	if r == nil || r.Source() != "mesh.yaml:44" || !r.DenyStale() || !r.BeforeForward() ||
		!r.ServeUnrecorded() || !r.Permits("semicolon") || r.Permits("double_slash") {
		t.Errorf("route billing = %+v, want the source mesh.yaml:44 and the staleness, audit and allow_paths settings of the YAML",
			r)
	}
	if p, err := c.Provider(r); err != nil || p.Name != "okta" {
		t.Errorf("Provider = %v, error %v; want okta", p, err)
	}
	if c.Settings.AssertionKeyRotation != resource.Duration(resource.DefaultKeyRotation) ||
		c.Digest == [32]byte{} {
		t.Errorf("settings = %+v, want the default assertion key rotation and a non-zero digest", c.Settings)
	}
}

func TestCanonicalJSONRoundTrips(t *testing.T) {
	t.Parallel()
	docs, err := resource.Parse("mesh.yaml", []byte(allKindsYAML))
	if err != nil {
		t.Fatal(err)
	}

	for _, d := range docs {
		again, err := resource.FromJSON(d.Ref(), d.JSON, d.Source)
		if err != nil {
			t.Errorf("FromJSON(%s): %v", d.Ref(), err)
			continue
		}
		if again.Hash != d.Hash || again.Source != d.Source || !cmp.Equal(again.JSON, d.JSON) {
			t.Errorf("%s: the round trip turned %s into %s, want the same JSON, hash and source", d.Ref(), d.JSON, again.JSON)
		}
	}
}

func TestFromJSONRejectsInvalidInput(t *testing.T) {
	t.Parallel()
	zone := resource.Ref{Kind: "Zone", Name: "z"}
	for name, tc := range map[string]struct {
		ref  resource.Ref
		spec string
	}{
		"unknown field":        {zone, `{"kind":"Zone","name":"z","nam":"y"}`},
		"another name":         {zone, `{"kind":"Zone","name":"y"}`},
		"another kind inside":  {zone, `{"kind":"Route","name":"z"}`},
		"no kind inside":       {zone, `{"name":"z"}`},
		"something behind":     {zone, `{"kind":"Zone","name":"z"}{}`},
		"a closing brace more": {zone, `{"kind":"Zone","name":"z"}}`},
		"cut off":              {zone, `{"kind":"Zone","name":"z"`},
		"nothing":              {zone, ``},
		"null":                 {zone, `null`},
		"too large":            {zone, `{"kind":"Zone","name":"z"` + strings.Repeat(" ", resource.MaxSpec) + `}`},
		"deep":                 {zone, `{"kind":"Zone","name":"z","parents":` + strings.Repeat("[", 100_000)},
		"unknown kind":         {resource.Ref{Kind: "Rout", Name: "z"}, `{"kind":"Rout","name":"z"}`},
	} {
		if d, err := resource.FromJSON(tc.ref, []byte(tc.spec), "x:1"); !fault.Is(err, fault.Invalid) {
			t.Errorf("%s: FromJSON = %+v, error %v; want an Invalid error", name, d.JSON, err)
		}
	}
}

func TestParseRejectsInvalidInput(t *testing.T) {
	t.Parallel()
	var indented strings.Builder
	for i := range 100 {
		fmt.Fprintf(&indented, "%sa:\n", strings.Repeat(" ", i))
	}
	bomb := "kind: Zone\nname: z\nparents: [&a x, *a]\n"

	for name, tc := range map[string]struct{ yaml, want string }{
		"SAML without metadata": {"kind: IdentityProvider\nname: corp\nsaml: {entity_id: x}\n", "metadata_url or metadata"},
		"SAML and OpenID Connect": {"kind: IdentityProvider\nname: corp\nsaml: {metadata: x}\noidc: {client_id: c}\n",
			"remove preset and oidc"},
		"SAML over http": {"kind: IdentityProvider\nname: corp\nsaml: {metadata_url: \"http://a.example\"}\n",
			"must be an https URL"},
		"TCP without a port":      {tcpRoute("tcp://a"), "upstreams[0].url"},
		"TCP with a bad port":     {tcpRoute("tcp://a:0"), "upstreams[0].url"},
		"TCP with another port":   {tcpRoute("tcp://a:22", "tcp://b:23"), "upstreams[1].url"},
		"TCP beside HTTP":         {tcpRoute("tcp://a:22", "http://b:22"), "upstreams[1].url"},
		"HTTP beside TCP":         {tcpRoute("http://a:22", "tcp://b:22"), "upstreams[1].url"},
		"TCP with a path":         {tcpRoute("tcp://a:22") + "path: /x\n", "path: cannot be used with tcp:// upstreams"},
		"TCP with claim headers":  {tcpRoute("tcp://a:22") + "assertion: {claim_headers: {X-User: user}}\n", "assertion: cannot be used"},
		"TCP with methods":        {tcpRoute("tcp://a:22") + "allow: [{anyone: true, methods: read}]\n", "methods: cannot be used"},
		"TCP with denied paths":   {tcpRoute("tcp://a:22") + "deny: [{paths: [/x/]}]\n", "paths: cannot be used"},
		"unknown field":           {"kind: Zone\nname: z\nparent: [y]\n", `m.yaml:3:1: unknown field "parent": did you mean "parents"?`},
		"unknown nested field":    {"kind: Route\nname: r\nupstreams: [{ur: x}]\n", `m.yaml:3:14: upstreams[0]: unknown field "ur": did you mean "url"?`},
		"no kind":                 {"name: z\n", "kind is missing"},
		"near kind":               {"kind: Rout\nname: r\n", `did you mean "Route"?`},
		"a path to check TCP":     {tcpRoute("tcp://a:22") + "health: /healthz\n", "for tcp:// upstreams, it must be tcp"},
		"a socket without a path": {tcpRoute("unix:app.sock"), "upstreams[0].url"},
		"a socket elsewhere":      {tcpRoute("unix://host/app.sock"), "upstreams[0].url"},
		"HTTP/2 with a path":      {tcpRoute("h2c://a/b"), "upstreams[0].url"},
		"TLS options without TLS": {"kind: Route\nname: r\nhosts: [a.example.com]\nupstreams: [{url: \"http://a\", min_tls: \"1.3\"}]\n", "only for https"},
		"the same twice": {"kind: Zone\nname: z\n---\nkind: Zone\nname: z\n",
			"m.yaml:4: duplicate Zone/z: also defined at m.yaml:1"},
		"a key twice":           {"kind: Zone\nname: z\nname: y\n", "[3:1]"},
		"nothing":               {"# only a comment\n---\n", "no resources found"},
		"a list":                {"- kind: Zone\n", "m.yaml:1"},
		"a word":                {"hello\n", "m.yaml:1"},
		"wrong type":            {"kind: Route\nname: r\nhosts: {a: b}\n", "m.yaml:3:9: hosts: must be a list"},
		"no YAML":               {"kind: [Zone\n", "m.yaml"},
		"UTF-16 without a BOM":  {"k\x00i\x00n\x00d\x00", "save the file as UTF-8"},
		"UTF-8 after UTF-16":    {"\xff\xfe#\x00\nkind: Zone\nname: a\n", "save the file as UTF-8"},
		"UTF-16 after UTF-8":    {"kind: Zone\nname: a\n#\x00\n\x00", "save the file as UTF-8"},
		"no UTF-8":              {"kind: Zone\nname: \xff\n", "not UTF-8"},
		"alias":                 {bomb, "m.yaml:3:11: anchors, aliases"},
		"merge key":             {"kind: Zone\nname: z\n<<: {parents: [a]}\n", "anchors, aliases and merge keys"},
		"0.8 MB of [":           {"a: " + strings.Repeat("[", 800_000), "m.yaml:1: the document is too large (800004 bytes"},
		"10,000 documents":      {strings.Repeat("---\n[\n", 10_000), "too many documents (10000; the limit is 5000): give a route"},
		"0.2 MB of [":           {"a: " + strings.Repeat("[", 200_000), "nested more than 64 levels deep"},
		"0.2 MB of {":           {strings.Repeat("{", 200_000), "nested more than 64 levels deep"},
		"0.2 MB of - ":          {strings.Repeat("- ", 100_000) + "x", "nested more than 64 levels deep"},
		"0.2 MB of ? ":          {strings.Repeat("? ", 100_000) + "x", "nested more than 64 levels deep"},
		"0.2 MB of tags":        {"a: " + strings.Repeat("!!a ", 50_000) + "x", "m.yaml:1:8: put !!a in quotes"},
		"anchors on lines":      {"a:\n" + strings.Repeat("  &a\n", 1000) + " x", "m.yaml:3:3: "},
		"100 levels of indents": {indented.String(), "nested more than 64 levels deep"},
		"too large":             {strings.Repeat("#", resource.MaxFile+1), "the limit is 8388608"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, err := resource.Parse("m.yaml", []byte(tc.yaml))
			if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), tc.want) {
				t.Errorf("Parse: got error %.300v, want an Invalid error that contains %q", err, tc.want)
			}
		})
	}
}

func tcpRoute(upstreams ...string) string {
	return "kind: Route\nname: r\nhosts: [db.example.com]\nupstreams: [{url: '" +
		strings.Join(upstreams, "'}, {url: '") + "'}]\n"
}

func TestParseReportsAllProblemsAtOnce(t *testing.T) {
	t.Parallel()
	_, err := resource.Parse("m.yaml",
		[]byte(
			"kind: Zone\nname: Z\n---\nkind: Service\nname: s\ngroups: [X]\n---\nkind: Zone\nname: ok\n---\nkind: Nope\n"))
	for _, want := range []string{`m.yaml:1: Zone/Z: name "Z"`, `m.yaml:4: Service/s: groups "X"`,
		"m.yaml:11: kind"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Parse: got error %v, want it to contain %q", err, want)
		}
	}
}

func TestCanonicalKindNormalizesNameOrSuggestsCorrection(t *testing.T) {
	t.Parallel()
	for in, want := range map[string]string{"route": "Route", "Routes": "Route", "policies": "Policy",
		"identityproviders": "IdentityProvider"} {
		if got, err := resource.CanonicalKind(in); err != nil || got != want {
			t.Errorf("CanonicalKind(%q) = %q, error %v; want %q", in, got, err, want)
		}
	}

	if _, err := resource.CanonicalKind("rout"); err == nil ||
		!strings.Contains(err.Error(), `did you mean "Route"`) {
		t.Errorf("CanonicalKind(\"rout\"): got error %v, want a suggestion of Route", err)
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(allKindsYAML))
	f.Add([]byte("kind: Zone\nname: z\nparents: [&a x, *a]\n"))
	f.Add([]byte("a: {b: [!!str c, \"d\"]}\n---\n? - x\n: |\n  y\n"))

	f.Fuzz(func(t *testing.T, data []byte) {
		docs, err := resource.Parse("f.yaml", data)
		if err != nil {
			if !fault.Is(err, fault.Invalid) {
				t.Fatalf("Parse: got error %v, want kind Invalid", err)
			}
			return
		}

		for _, d := range docs { // the replicated state must accept every parsed document too, with the same hash
			again, err := resource.FromJSON(d.Ref(), d.JSON, d.Source)
			if err != nil || again.Hash != d.Hash {
				t.Fatalf("FromJSON(%s, %s): error %v; want no error and the same hash", d.Ref(), d.JSON, err)
			}
		}
	})
}

func FuzzFromJSON(f *testing.F) {
	docs, err := resource.Parse("mesh.yaml", []byte(allKindsYAML))
	if err != nil {
		f.Fatal(err)
	}
	for _, d := range docs {
		f.Add(d.Ref().Kind, d.Ref().Name, d.JSON)
	}

	f.Fuzz(func(t *testing.T, kind, name string, spec []byte) {
		d, err := resource.FromJSON(resource.Ref{Kind: kind, Name: name}, spec, "f:1")
		if err != nil {
			if !fault.Is(err, fault.Invalid) {
				t.Fatalf("FromJSON: got error %v, want kind Invalid", err)
			}
			return
		}

		again, err := resource.FromJSON(d.Ref(), d.JSON, "f:1")
		if err != nil || again.Hash != d.Hash {
			t.Fatalf("the round trip turned %s into %s (error %v), want the same hash", d.JSON, again.JSON, err)
		}
		_, _ = resource.Compile([]resource.Document{d}, nil) // it may return an error, but must not panic
	})
}
