package resource_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

func compile(t *testing.T, text string) (*resource.Configuration, error) {
	t.Helper()
	docs, err := resource.Parse("m.yaml", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return resource.Compile(docs, []string{"eu-west"})
}

func routes(hostsAndPaths ...string) string {
	var b strings.Builder
	for _, hp := range hostsAndPaths {
		name, at, _ := strings.Cut(hp, "=")
		host, path, _ := strings.Cut(at, "/")
		fmt.Fprintf(&b,
			"---\nkind: Route\nname: %s\nhosts: ['%s']\npath: /%s\nupstreams: [{url: 'http://a:1'}]\nallow: "+
				"[{anyone: true}]\n", name, host, path)
	}
	return b.String()
}

func TestMatchSelectsRouteByHostAndLongestPathPrefix(t *testing.T) {
	t.Parallel()
	c, err := compile(t, routes(
		"root=a.example.com/", "api=a.example.com/api", "v2=a.example.com/api/v2/",
		"only=b.example.com/x", "wild=*.example.com/", "wildapi=*.example.com/api", "inner=*.b.example.com/",
		"bare=localhost/",
	))
	if err != nil {
		t.Fatal(err)
	}

	for at, want := range map[string]string{
		"a.example.com/":            "root",
		"a.example.com/apis":        "root", // paths match by whole segments
		"a.example.com/api":         "api",
		"a.example.com/api/":        "api",
		"a.example.com/api/v2":      "v2",
		"a.example.com/api/v20":     "api",
		"a.example.com/api/v2/z":    "v2",
		"b.example.com/x/y":         "only",
		"b.example.com/y":           "wild", // the exact host has no route for it
		"b.example.com/api/1":       "wildapi",
		"c.example.com/":            "wild",
		"c.b.example.com/":          "inner",
		"c.d.example.com/":          "",
		"example.com/":              "",
		".example.com/":             "",
		"localhost/x":               "bare",
		"A.EXAMPLE.COM/":            "", // the caller must convert the host to lower case
		"a.example.com.evil.com/":   "",
		"evil-a.example.com.x/":     "",
		"xexample.com/":             "",
		"a.example.com:443/":        "",
		"a.example.com./":           "",
		"*.example.com/":            "wild", // a literal star is an ordinary label, and selects no other route
		"nothing.example.org/hello": "",
	} {
		host, path, _ := strings.Cut(at, "/")
		got := ""
		if r := c.Match(host, "/"+path); r != nil {
			got = r.Name
		}
		if got != want {
			t.Errorf("Match(%s) = route %q, want %q", at, got, want)
		}
	}
}

func TestLeadsElsewhereDetectsAlternativePathSpellings(t *testing.T) {
	t.Parallel()
	c, err := compile(t, routes("root=a.example.com/", "api=a.example.com/Api", "spec=a.example.com/api.yaml",
		"wild=*.example.com/", "only=b.example.com/x")+
		strings.Replace(routes("app=a.example.com/app"), "http://a:1", "http://other:1", 1))
	if err != nil {
		t.Fatal(err)
	}

	for at, want := range map[string]bool{
		"a.example.com/": false, "a.example.com/Foo": false, "a.example.com/Api/x": false,
		"a.example.com/Api": false, "a.example.com/apis": false,
		"a.example.com/api": true, "a.example.com/API/x": true, "a.example.com/api./x": true,
		"a.example.com/api.json": false,
		"a.example.com/api.yaml": false, // this path has its own route
		"a.example.com/app.js":   false, // /app belongs to another application
		"a.example.com/App":      true,
		"b.example.com/X":        true, "b.example.com/x/．．/y": true, "b.example.com/y": false,
		"c.example.com/X": false,
	} {
		host, path, _ := strings.Cut(at, "/")
		if got := c.LeadsElsewhere(c.Match(host, "/"+path), host, "/"+path); got != want {
			t.Errorf("LeadsElsewhere(%s) = %t, want %t", at, got, want)
		}

		page := c.PageOf(c.Match(host, "/"+path), host, "/"+path)
		if got := page != nil && page.Name == "api"; got != strings.HasSuffix(at, "/api.json") || page != nil &&
			!got {
			t.Errorf("PageOf(%s) = %v, want the route api for /api.json and nil otherwise", at, page)
		}
	}
}

func TestRouteSelectorMatchesByNameWildcardOrTag(t *testing.T) {
	t.Parallel()
	r := &resource.Route{Name: "billing-eu", Tags: map[string]string{"team": "finance", "empty": ""}}
	for selector, want := range map[string]bool{
		"": true, "billing-eu": true, "billing-*": true, "*": true, "tag:team=finance": true, "x,billing-eu": true,
		"x, billing-eu": true,
		"tag:empty=":    true, "billing": false, "eu": false, "tag:team=ops": false, "tag:team": false,
		"tag:none=": false, "x,,y": false, " ": false, ",": false,
		"Billing-eu": false, "tag:billing-eu": false,
	} {
		if got := r.Selected(selector); got != want {
			t.Errorf("Selected(%q) = %v, want %v", selector, got, want)
		}
	}
}

const settings = "kind: Settings\nname: mesh\nissuer: https://auth.example.com\nsign_in_host: " +
	"auth.example.com\n"

func TestCompileRejectsInconsistentDocuments(t *testing.T) {
	t.Parallel()
	signsIn := "---\nkind: Route\nname: r\nhosts: [r.example.com]\nupstreams: [{url: " +
		"'http://a:1'}]\nidentity_providers: [oktta]\n"
	okta := "---\nkind: IdentityProvider\nname: okta\noidc: {issuer: 'https://o.example.com', client_id: c}\n"

	for name, tc := range map[string]struct{ yaml, want string }{
		"the same host and path": {routes("a=h.example.com/x", "b=h.example.com/x/"),
			"h.example.com/x already belongs to Route/a"},
		"paths that differ in case": {routes("a=h.example.com/x", "b=h.example.com/X"),
			"h.example.com/X is just another spelling of a path of Route/a"},
		"the sign-in host": {settings + routes("a=auth.example.com/"), "is reserved for sign-in"},
		"a return host": {settings + "sign_in_return_hosts: [a.example.org]\n" +
			routes("a=a.example.org/"), "is reserved for sign-in"},
		"a host that nobody signs in to": {settings + "sign_in_together: [[a.example.com, b.example.com]]\n" +
			routes("a=a.example.com/"), "no route with identity_providers has b.example.com among its hosts"},
		"an unknown provider": {settings + okta + signsIn,
			`no IdentityProvider "oktta": did you mean "okta"?`},
		"a provider without Settings": {okta + strings.ReplaceAll(signsIn, "oktta", "okta"), "add Settings"},
		"no upstream, and no ingress that forwards": {settings +
			strings.Replace(routes("a=a.example.com/"), "upstreams:", "upstreams: [] #", 1), "upstreams: at least one"},
		"a header by which another route says who calls": {routes("a=a.example.com/") + "request_headers: {X-Acme-User: a}\n" +
			routes("b=b.example.com/") + "assertion: {claim_headers: {x-acme-user: email}}\n",
			"Route/a: header X-Acme-User cannot be set: Route/b"},
		"a host whose routes differ in frames": {routes("a=a.example.com/") + "frame_origins: ['https://b.example.org']\n" +
			routes("b=*.example.com/x"), "Route/a: frame_origins must be the same as for Route/b"},
		"an unknown zone": {"kind: Route\nname: r\nzone: nowhere\nhosts: [r.example.com]\nupstreams: " +
			"[{url: 'http://a:1'}]\n", "nowhere"},
		"a wrong policy": {"kind: Policy\nname: p\ncedar: 'permit(principal'\n", "p"},
		"two problems":   {routes("a=h.example.com/x", "b=h.example.com/x/") + signsIn, "add Settings"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if c, err := compile(t, tc.yaml); !fault.Is(err, fault.Invalid) ||
				!strings.Contains(err.Error(), tc.want) {
				t.Errorf("Compile = %+v, error %v; want an Invalid error that contains %q", c, err, tc.want)
			}
		})
	}
}

func TestDigestIgnoresDocumentOrder(t *testing.T) {
	t.Parallel()
	one, two := routes("a=h.example.com/x"), routes("b=h.example.com/y")
	ab, err := compile(t, one+two)
	if err != nil {
		t.Fatal(err)
	}
	ba, err := compile(t, two+one)
	if err != nil {
		t.Fatal(err)
	}

	other, err := compile(t, one)
	if err != nil {
		t.Fatal(err)
	}

	if ab.Digest != ba.Digest || ab.Digest == other.Digest {
		t.Errorf("digests %x, %x, %x: want the first two equal, the third not", ab.Digest, ba.Digest, other.Digest)
	}
}

func TestParseRejectsInvalidFieldValues(t *testing.T) {
	t.Parallel()
	route := "kind: Route\nname: r\nhosts: [r.example.com]\nupstreams: [{url: 'http://a:1'}]\n"
	provider := "kind: IdentityProvider\nname: p\noidc: {issuer: 'https://o.example.com', client_id: c}\n"

	for _, tc := range []struct{ base, from, to, want string }{
		{route, "name: r", "name: R", "name"},
		{route, "name: r", "name: -r", "name"},
		{route, "hosts: [r.example.com]", "hosts: []", "hosts: at least one"},
		{route, "r.example.com", "R.example.com", "hosts: host"},
		{route, "r.example.com", "'r.example.com:443'", "hosts: host"},
		{route, "r.example.com", "'a.*.example.com'", "hosts: host"},
		{route, "r.example.com", "'*'", "hosts: host"},
		{route, "http://a:1", "ftp://a:1", "upstreams[0].url"},
		{route, "http://a:1", "http://:1", "upstreams[0].url"},
		{route, "http://a:1", "http://a:1/x", "upstreams[0].url"},
		{route, "http://a:1", "http://u:p@a:1", "upstreams[0].url"},
		{route, "http://a:1", "http://a:1?", "upstreams[0].url"},
		{route, "http://a:1", "http://a:1#", "upstreams[0].url"},
		{route, "url: 'http://a:1'", "url: 'http://a:1', region: EU", "region"},
		{route, "url: 'http://a:1'", "url: 'https://a:1', ca: x", "upstreams[0].ca"},
		{route, "hosts:", "host: R.example.com\nhosts:", "must be upstream or a host name"},
		{route, "hosts:", "host: 'r.example.com:0'\nhosts:", "must be upstream or a host name"},
		{route, "hosts:", "host: '*.example.com'\nhosts:", "must be upstream or a host name"},
		{route, "hosts:", "path: x\nhosts:", "path"},
		{route, "hosts:", "path: /a/../b\nhosts:", "path"},
		{route, "hosts:", "upstream_path: /a/../b\nhosts:", "upstream_path"},
		{route, "hosts:", "upstream_path: http://b/\nhosts:", "upstream_path"},
		{route, "hosts:", "path: /a//b\nhosts:", "path"},
		{route, "hosts:", "path: /a%2fb\nhosts:", "path"},
		{route, "hosts:", "path: /.iapmesh/x\nhosts:", "is reserved for iapmesh"},
		{route, "hosts:", "title: \"a\\nb\"\nhosts:", "title"},
		{route, "hosts:", "contact: " + strings.Repeat("a", 251) + "\nhosts:", "at most 250 bytes"},
		{route, "hosts:", "on_stale: allow\nhosts:", "requires max_staleness"},
		{route, "hosts:", "max_staleness: 1s\nhosts:", "at least 2s"},
		{route, "hosts:", "max_staleness: -5s\nhosts:", "duration"},
		{route, "hosts:", "max_staleness: 5s\non_stale: denny\nhosts:", `did you mean "deny"?`},
		{route, "hosts:", "audit: {durable: after}\nhosts:", "audit.durable"},
		{route, "hosts:", "audit: {on_failure: ignore}\nhosts:", "audit.on_failure"},
		{route, "hosts:", "allow_paths: [dots]\nhosts:", "allow_paths"},
		{route, "hosts:", "cross_origin: refuse_all\nhosts:", `did you mean "refuse"?`},
		{route, "hosts:", "trusted_origins: ['https://Shop.example.com']\nhosts:", "expected a lowercase origin"},
		{route, "hosts:", "trusted_origins: ['https://shop.example.com/']\nhosts:", "trusted_origins"},
		{route, "hosts:", "trusted_origins: ['https://shop.example.com:443']\nhosts:", "trusted_origins"},
		{route, "hosts:", "trusted_origins: ['null']\nhosts:", "trusted_origins"},
		{route, "hosts:", "frame_origins: ['https://a.example/']\nhosts:", "frame_origins"},
		{route, "hosts:", "cross_origin: allow\nframe_origins: ['https://a.example']\nhosts:", "must be refuse with frame_origins"},
		{route, "hosts:", "trusted_origins: ['*']\nhosts:", "trusted_origins"},
		{route, "hosts:", "cors: {origins: ['*']}\nhosts:", "cors.origins"},
		{route, "hosts:", "assertion: {headers: [host]}\nhosts:", "cannot be set"},
		{route, "hosts:", "assertion: {headers: [x_user]}\nhosts:", "cannot be set"},
		{route, "hosts:", "assertion: {headers: [x-iapmesh-jwt-assertion]}\nhosts:", "cannot be set"},
		{route, "hosts:", "assertion: {headers: [X-A], claim_headers: {x-a: email}}\nhosts:", "set twice"},
		{route, "hosts:", "assertion: {claim_headers: {X-A: mail}}\nhosts:", `did you mean "email"?`},
		{route, "hosts:", "assertion: {groups: match}\nhosts:", `did you mean "matched"?`},
		{provider, "name: p", "name: service", "reserved"},
		{route, "hosts:", "redirect: https://new.example.com/\nhosts:", "upstreams, redirect and answer are mutually exclusive"},
		{route, "hosts:", "answer: {status: 404}\nhosts:", "upstreams, redirect and answer are mutually exclusive"},
		{route, "hosts:", "answer: {text: a}\nhosts:", "answer.status 0"},
		{route, "hosts:", "answer: {status: 302}\nhosts:", "answer.status 302"},
		{route, "hosts:", "redirect: https://new.example.com\nhosts:", "must be a URL or a path"},
		{route, "hosts:", "redirect: //new.example.com/\nhosts:", "must be a URL or a path"},
		{route, "hosts:", "redirect: new/\nhosts:", "must be a URL or a path"},
		{route, "hosts:", "redirect: 'javascript:a/'\nhosts:", "must be a URL or a path"},
		{route, "hosts:", "redirect: https://new.example.com/?a=/\nhosts:", "plain segments"},
		{route, "hosts:", "request_headers: {content-length: '5'}\nhosts:", "cannot be set"},
		{route, "hosts:", "request_headers: {Forwarded: for=a}\nhosts:", "cannot be set"},
		{route, "hosts:", "request_headers: {X_Tenant: a}\nhosts:", "cannot be set"},
		{route, "hosts:", "request_headers: {X-Iapmesh-Jwt-Assertion: a}\nhosts:", "cannot be set"},
		{route, "hosts:", "request_headers: {X-Webauth-User: admin}\nhosts:", "Use assertion.claim_headers"},
		{route, "hosts:", "secret_headers: {X-Http-Method-Override: a}\nhosts:", "Use assertion.claim_headers"},
		{route, "hosts:", "request_headers: {X-A: a, x-a: b}\nhosts:", "set twice"},
		{route, "hosts:", "request_headers: {X-A: a}\nsecret_headers: {X-a: b}\nhosts:", "set twice"},
		{route, "hosts:", "request_headers: {X-A: \"a\\nb\"}\nhosts:", "one line"},
		{route, "hosts:", "secret_headers: {Authorization: Bearer abc}\nhosts:", "secret_headers.Authorization"},
		{route, "hosts:", "response_headers: {Set-Cookie: a=b}\nhosts:", "cannot be set"},
		{provider, "name: p", "name: p.q", "must not contain a dot"},
		{provider, "https://o", "http://o", "oidc.issuer"},
		{provider, "client_id: c", "client_id: ''", "oidc.client_id"},
		{provider, "client_id: c", "client_id: c, ca: x", "oidc.ca"},
		{provider, "client_id: c", "client_id: c, scopes: [email]", "openid"},
		{provider, "name: p", "name: provider", "is reserved"},
		{provider, "name: p", "name: p\nshared_signals: {token: {secret: t}}", "shared_signals.audience"},
		{provider, "name: p", "name: p\nshared_signals: {audience: a, issuer: 'http://o'}", "shared_signals.issuer"},
		{provider, "name: p", "name: p\nshared_signals: {audience: a, endpoint_url: 'https://o/p'}", "shared_signals.token"},
		{provider, "name: p", "name: p\nshared_signals: {audience: a, client_id: c}", "shared_signals.token_url"},
		{provider, "name: p", "name: p\nshared_signals: {audience: a, token_url: 'https://o/t'}", "needs endpoint_url"},
		{settings, "name: mesh", "name: other", "must be mesh"},
		{settings, "name: mesh", "name: mesh\ncontact: \"a\\tb\"", "contact"},
		{settings, "issuer: https://auth.example.com", "issuer: https://u@auth.example.com", "issuer"},
		{settings, "sign_in_host: auth.example.com", "sign_in_host: '*.example.com'", "sign_in_host"},
		{settings, "kind: Settings", "kind: Settings\nsign_in_return_hosts: ['*.example.org']", "sign_in_return_hosts"},
		{settings, "kind: Settings", "kind: Settings\nsign_in_return_hosts: ['a.example.org:444']", "sign_in_return_hosts"},
		{settings, "kind: Settings", "kind: Settings\nsign_in_return_hosts: [auth.example.com]", "sign_in_return_hosts"},
		{settings, "kind: Settings", "kind: Settings\nsign_in_return_hosts: [a.example.org, a.example.org]", "sign_in_return_hosts"},
		{settings, "kind: Settings", "kind: Settings\nsign_in_together: [[a.example.com]]", "expected a list of 2 to 4 hosts"},
		{settings, "kind: Settings", "kind: Settings\nsign_in_together: [[a.example.com, b.example.com, c.example.com, " +
			"d.example.com, e.example.com]]", "expected a list of 2 to 4 hosts"},
		{settings, "kind: Settings", "kind: Settings\nsign_in_together: [[a.example.com, a.example.org]]",
			"different domains"},
		{settings, "kind: Settings", "kind: Settings\nsign_in_together: [[a.example.com, b.example.com], " +
			"[b.example.com, c.example.com]]", "duplicate host"},
		{settings, "kind: Settings", "kind: Settings\nsession: {token: 2h}", "session.token"},
		{settings, "kind: Settings", "kind: Settings\nsession: {recheck: 1s}", "session.recheck"},
		{settings, "kind: Settings", "kind: Settings\nsession: {max: 13h}", "session.max"},
		{settings, "kind: Settings", "kind: Settings\nsession: {offline: -1s}", "session.offline"},
		{settings, "kind: Settings", "kind: Settings\njwks_max_age: 2h", "jwks_max_age"},
		{settings, "kind: Settings", "kind: Settings\nsession_key_rotation: 1s", "session_key_rotation"},
		{settings, "kind: Settings", "kind: Settings\nca_rotation: 23h",
			"ca_rotation 23h0m0s: must be at least 24h0m0s, or 0s"},
		{settings, "kind: Settings", "kind: Settings\ngroup_key_rotation: 1s", "group_key_rotation"},
		{settings, "kind: Settings", "kind: Settings\ngossip_key_rotation: 59s", "gossip_key_rotation"},
		{settings, "kind: Settings", "kind: Settings\nregions: [EU]", "region"},
		{settings, "kind: Settings", "kind: Settings\ntrusted_proxies: [10.0.0.1]", "trusted_proxies"},
		{settings, "kind: Settings", "kind: Settings\ningresses: [10.0.0.1]", "ingresses"},
		{"kind: Policy\nname: p\ncedar: x\n", "cedar: x", "cedar: ' '", "cedar: is required"},
		{"kind: Schedule\nname: s\ntime_zone: Europe/Paris\n", "Europe/Paris", "Local", "time_zone"},
		{"kind: Schedule\nname: s\ntime_zone: Europe/Paris\n", "Europe/Paris", "Mars/Base", "time_zone"},
	} {
		t.Run(tc.to, func(t *testing.T) {
			t.Parallel()
			if _, err := resource.Parse("m.yaml", []byte(tc.base)); err != nil {
				t.Fatalf("Parse of the unmodified document: %v", err)
			}

			_, err := resource.Parse("m.yaml", []byte(strings.Replace(tc.base, tc.from, tc.to, 1)))
			if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), tc.want) {
				t.Errorf("Parse: got error %v, want an Invalid error that contains %q", err, tc.want)
			}
		})
	}
}

// An unset rotation period means the default, and zero disables the rotation. Both must survive a round
// trip through canonical JSON.
func TestSecretRotationUsesDefaultIfUnsetAndIsDisabledByZero(t *testing.T) {
	t.Parallel()
	type periods struct{ ca, group, gossip time.Duration }
	for extra, want := range map[string]periods{
		"": {resource.DefaultCARotation, resource.DefaultGroupKeyRotation,
			resource.DefaultGossipKeyRotation},
		"ca_rotation: 0s":  {0, resource.DefaultGroupKeyRotation, resource.DefaultGossipKeyRotation},
		"ca_rotation: 24h": {24 * time.Hour, resource.DefaultGroupKeyRotation, resource.DefaultGossipKeyRotation},
		"group_key_rotation: 0s\ngossip_key_rotation: 1m": {resource.DefaultCARotation, 0, time.Minute},
	} {
		docs, err := resource.Parse("m.yaml",
			[]byte("kind: Settings\nname: mesh\nissuer: https://auth.example.com\nsign_in_host: auth.example.com\n"+
				extra+"\n"))
		if err != nil {
			t.Fatal(err)
		}

		doc, err := resource.FromJSON(docs[0].Ref(), docs[0].JSON, "m.yaml")
		if err != nil {
			t.Fatal(err)
		}
		c, err := resource.Compile([]resource.Document{doc}, nil)
		if err != nil {
			t.Fatal(err)
		}

		var got periods
		if got.ca, got.group, got.gossip = c.Settings.SecretRotation(); got != want {
			t.Errorf("settings %q: SecretRotation = %v, want %v", extra, got, want)
		}
	}

	var none *resource.Settings
	if ca, group, gossip := none.SecretRotation(); ca == 0 || group == 0 || gossip == 0 {
		t.Error("SecretRotation without Settings returned a zero period, want the defaults")
	}
}

func TestTCPRoutesMatchByHostAndPort(t *testing.T) {
	t.Parallel()
	website := routes("web=db.example.com/", "other=x.example.com/")
	db, ssh := tcpRoute("tcp://a:5432", "tcp://b:5432"), strings.Replace(tcpRoute("tcp://a:22"), "name: r", "name: ssh", 1)
	wild := strings.NewReplacer("name: r", "name: wild", "db.", "'*.", ".com", ".com'").Replace(tcpRoute("tcp://a:23"))
	c, err := compile(t, website+"---\n"+db+"---\n"+ssh+"---\n"+wild)
	if err != nil {
		t.Fatal(err)
	}

	for path, want := range map[string]string{resource.TunnelPrefix + "5432": "r", resource.TunnelPrefix + "22": "ssh",
		resource.TunnelPrefix + "23": "wild", resource.TunnelPrefix + "2": "", "/": "web"} {
		r := c.Match("db.example.com", path)
		switch {
		case r == nil && want == "":
		case r == nil || r.Name != want:
			t.Errorf("Match(%s) = %+v, want route %q", path, r, want)
		case c.LeadsElsewhere(r, "db.example.com", path):
			t.Errorf("LeadsElsewhere(%s) = true, want false", path)
		}
	}

	_, err = compile(t, db+"---\n"+strings.Replace(db, "name: r", "name: twice", 1))
	if err == nil || !strings.Contains(err.Error(), "db.example.com:5432 already belongs to Route/r") {
		t.Errorf("Compile with the same host and port twice: got error %v, want a conflict with Route/r", err)
	}
}

// Terraform validates one document at a time. Check must accept references to documents that may come
// later, but report the document's own mistakes.
func TestCheckReportsOwnErrorsOfDocumentButAllowsUnresolvedReferences(t *testing.T) {
	t.Parallel()
	const route = "kind: Route\nname: r\nhosts: [a.test]\nidentity_providers: [okta]\nzone: internal\n"
	for name, tc := range map[string]struct{ text, want string }{
		"refers to others": {route + "allow: [{groups: [okta/eng], hours: office}, {services: [job]}]", ""},
		"an item":          {route + "allow: [{groups: [okta/eng], hours: office}, {methods: read}]", "allow[1]: "},
		"a method":         {route + "allow: [{authenticated: true, methods: [GETT]}]", "GETT"},
		"policy": {"kind: Policy\nname: p\ncedar: |\n  @id(\"a\")\n  forbid (principal in Group::\"okta/x\", action, " +
			"resource in Zone::\"z\")\n  unless { context.time.active.contains(\"office\") };", ""},
		"Cedar":     {"kind: Policy\nname: p\ncedar: |\n  @id(\"a\")\n  forbid (principal, action resource);", "2:"},
		"attribute": {"kind: Policy\nname: p\ncedar: |\n  @id(\"a\")\n  forbid (principal, action, resource) when {context.tim};", "tim"},
		"beside a name": {"kind: Policy\nname: p\ncedar: |\n  @id(\"a\")\n  forbid (principal, action, resource in " +
			"Zone::\"z\") when {context.tim};", "`tim`"},
		"settings":   {"kind: Settings\nname: mesh\nissuer: https://a.test\nsign_in_host: a.test\nsign_in_together: [[b.test, c.b.test]]", ""},
		"sub-zone":   {"kind: Zone\nname: z\nparents: [y]", ""},
		"own parent": {"kind: Zone\nname: z\nparents: [z]", "z"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			docs, err := resource.Parse("m.yaml", []byte(tc.text))
			if err != nil {
				t.Fatal(err)
			}
			err = docs[0].Check()
			if (err == nil) != (tc.want == "") || err != nil && !strings.Contains(err.Error(), tc.want) {
				t.Errorf("Check: got error %v, want %q (empty means no error)", err, tc.want)
			}
		})
	}
}
