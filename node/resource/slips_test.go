package resource_test

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/cedartest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// baseMeshYAML defines every resource that the rules in these tests refer to, except for the routes.
const baseMeshYAML = `
{kind: Settings, name: mesh, issuer: "https://a.example.com", sign_in_host: a.example.com, regions: [eu, us],
  device_url: "https://device.example.com"}
--- {kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: c}}
--- {kind: IdentityProvider, name: corp, oidc: {issuer: "https://corp.example.com", client_id: c}}
--- {kind: Service, name: ci, groups: [builds], tokens: [{issuer: "https://ci.example.com", claims: {sub: a}}]}
--- {kind: TemporaryGroup, name: prod, requesters: [okta/eng], approvers: [okta/leads], max: 1h}
--- {kind: Schedule, name: office, time_zone: Europe/Paris, days: [mon-fri], from: "08:00", to: "19:00"}
--- {kind: Schedule, name: weekend, time_zone: Europe/Paris, days: [sat-sun]}
--- {kind: Zone, name: inner}
--- {kind: Zone, name: empty}
`

const (
	website  = `upstreams: [{url: "http://10.0.0.9:80", region: eu}], `
	signedIn = `identity_providers: [okta], allow: [{authenticated: true}], `
)

// ruleTestRoutes maps the name of each route in these tests to its YAML fields.
var ruleTestRoutes = map[string]string{
	"web":    website + signedIn + `hosts: [web.example.com], sensitivity: 2, tags: {env: prod}, zone: inner`,
	"admin":  website + signedIn + `hosts: [web.example.com], path: /console`,
	"prom":   website + signedIn + `hosts: [prom.example.com], path: /prom, upstream_path: /`,
	"app":    website + signedIn + `hosts: [app.example.com], upstream_path: /v1, allow_paths: [encoded_slash]`,
	"exact":  website + signedIn + `hosts: [exact.example.com], exact_paths: true`,
	"below":  website + signedIn + `hosts: [exact.example.com], exact_paths: true, path: /below`,
	"any":    website + signedIn + `hosts: ["*.apps.example.com"]`,
	"public": website + `hosts: [public.example.com], allow: [{anyone: true}]`,
	"kube":   `upstreams: [{url: "https://10.0.0.9:6443"}], hosts: [kube.example.com], ` + signedIn + `kubernetes: {}`,
	"mcp": website + `hosts: [mcp.example.com], mcp: {at_root: true}, identity_providers: [okta], ` +
		`allow: [{authenticated: true}, {authenticated: true, tools: [delete_ticket, "admin.*"]}]`,
	"ssh": signedIn + `hosts: [ssh.example.com], zone: inner, ssh: {accounts: [deploy, root]}, ` +
		`upstreams: [{url: "ssh://10.0.0.9:22", region: eu, ` +
		`host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA}]`,
	"fleet": signedIn + `hosts: ["*.fleet.example.com"], ssh: {accounts: [deploy]}, upstreams: [` +
		strings.Replace(listed, "region: us", "region: eu", 1) + "]",
	"db": signedIn + `hosts: [db.example.com], postgres: {accounts: {reader: a, postgres: b, a@b.com: c}}, ` +
		`upstreams: [{url: "postgres://10.0.0.9:5432", region: eu}]`,
}

// withRule returns the YAML of the test mesh with one more rule. A rule in braces becomes a deny item, and
// any other rule becomes the condition of a Cedar forbid. The argument where names the rule's route. For a
// forbid, it may also name a zone, or be empty to cover all routes.
func withRule(where, rule string) string {
	text := baseMeshYAML + twoAuthorities()
	for name, fields := range ruleTestRoutes {
		if name == where && strings.HasPrefix(rule, "{") {
			fields += ", deny: [" + rule + "]"
		}
		text += fmt.Sprintf("--- {kind: Route, name: %s, %s}\n", name, fields)
	}

	if strings.HasPrefix(rule, "{") || rule == "" {
		return text
	}

	scope, head := "resource", "principal, action"
	if ruleTestRoutes[where] != "" {
		scope = fmt.Sprintf("resource == Route::%q", where)
	} else if where != "" {
		scope = fmt.Sprintf("resource in Zone::%q", where)
	}

	if own, conditions, ok := strings.Cut(rule, " => "); ok {
		head, rule = own, conditions
	}
	if rule != "" && !strings.HasPrefix(rule, "unless") && !strings.HasPrefix(rule, "when") {
		rule = "when { " + rule + " }"
	}
	return text + fmt.Sprintf("--- {kind: Policy, name: p, cedar: '@id(\"f\") forbid (%s, %s) %s;'}\n", head, scope, rule)
}

type outcome string

const (
	silent  outcome = "silent"
	warned  outcome = "warned"
	refused outcome = "refused"
)

// applyAfter reviews text as apply does when the stored configuration is before, which may be nil. It
// returns the new configuration, the outcome, and the error or the warnings.
func applyAfter(before *resource.Configuration, text string) (*resource.Configuration, outcome, string) {
	docs, err := resource.Parse("mesh.yaml", []byte(text))
	var config *resource.Configuration
	if err == nil {
		config, err = before.Recompile(docs, nil)
	}

	var warnings []string
	if err == nil {
		warnings, err = texts(config.ReviewChange(context.Background(), resource.Change{
			Docs: docs, Before: before, Now: time.Date(2027, 1, 4, 12, 0, 0, 0, time.UTC),
			Changed: func(ref resource.Ref) bool {
				return before == nil || before.Document(ref).Hash != config.Document(ref).Hash
			},
		}))
	}

	switch {
	case err != nil:
		return config, refused, err.Error()
	case len(warnings) > 0:
		return config, warned, strings.Join(warnings, "\n")
	}
	return config, silent, ""
}

type ruleMistake struct {
	where, rule string
	want        outcome
	says        string
}

// mistakesByField lists mistaken rules for each field of an allow or deny rule.
var mistakesByField = map[string][]ruleMistake{
	"groups": {
		{"web", `{groups: [okta/eng, corp/temps]}`, warned, `group "corp/temps" matches no request: corp is not ` +
			`among the route's identity_providers: did you mean "okta/temps"?`},
		{"public", `{groups: [okta/temps]}`, warned, "without identity_providers"},
		{"web", `{groups: [okat/temps]}`, refused, `did you mean "okta"?`},
	},
	"servers": {
		{"fleet", `{servers: [web-1, bd-1]}`, refused, `server "bd-1" matches no request: the route has no such ` +
			`server: did you mean "db-1"?`},
		{"fleet", `{servers: cache*}`, refused, `server "cache*" matches no request`},
		{"fleet", `{servers: db-1.fleet.example.com}`, refused, "the name before the first dot"},
		{"fleet", `{servers: DB-1}`, refused, "in lower case"},
		{"fleet", `{servers: "*-1"}`, refused, "a * at the end"},
		{"any", `{servers: db-1}`, refused, "only valid on a route whose upstreams set server"},
	},
	"users":         {{"web", `{users: [corp/1]}`, warned, `user "corp/1" matches no request`}},
	"emails":        {{"public", `{emails: [ana@example.com]}`, warned, "without identity_providers"}},
	"domains":       {{"public", `{domains: [example.com]}`, warned, "without identity_providers"}},
	"services":      {{"web", `{services: [cy]}`, refused, `did you mean "ci"?`}},
	"authenticated": {{"web", `{authenticated: false}`, refused, "authenticated"}},
	"anyone":        {{"web", `{anyone: false}`, refused, "anyone"}},
	"mfa":           {{"web", `{mfa: 1h}`, refused, "only valid in allow rules"}},
	"acr":           {{"web", `{acr: phr}`, refused, "only valid in allow rules"}},
	"devices":       {{"web", `{devices: laptops}`, refused, "only valid in allow rules"}},
	"hours":         {{"web", `{hours: ofice}`, refused, `did you mean "office"?`}},
	"until": {{"web", `{users: [okta/1], until: "2026-01-01T00:00Z"}`, warned,
		`until "2026-01-01T00:00:00.000Z" matches no request: this time has passed`}},
	"methods": {
		{"web", `{methods: [DELETE, TRACE]}`, warned, `method "TRACE" matches no request: nodes reject this method`},
		{"web", `{methods: CONNECT}`, warned, `method "CONNECT"`},
		{"mcp", `{methods: PUT}`, warned, "MCP uses only GET, POST and DELETE"},
		{"mcp", `{methods: read, tools: [a, b]}`, refused, `there is no request with method "read" together with`},
		{"mcp", `{methods: [POST, DELETE], tools: "get_*"}`, refused, "every tool call is a POST"},
		{"kube", `{methods: GET, paths: [/api/v1/namespaces/a/pods/b/exec/]}`, warned, `method "GET" together with path`},
	},
	"paths": {
		{"prom", `{paths: [/admin/]}`, refused, `Route/prom: deny[0]: path "/admin/" matches no request: the route ` +
			`only receives paths under /prom: did you mean "/prom/admin/"?`},
		{"prom", `{paths: [/prom/a/, =/porm/b]}`, refused, `did you mean "=/prom/b"?`},
		{"prom", `{paths: [=/]}`, refused, `path "=/"`},
		{"web", `{paths: [/console/users/]}`, warned, "Route/admin handles this path"},
		{"web", `{paths: [/console/]}`, warned, "Route/admin handles this path"},
		{"web", `{paths: [/Console/]}`, warned, "another spelling of a different route's path"},
		{"exact", `{paths: [/below/x/]}`, refused, "Route/below handles this path"},
		{"below", `{paths: [/Below/x/]}`, refused, `did you mean "/below/x/"?`},
		{"web", `{paths: [/.iapmesh/user/]}`, warned, "nodes serve this path themselves"},
		{"web", `{paths: [/my%20files/]}`, refused, "write the character itself instead of %20"},
		{"web", `{paths: ["/a;b/"]}`, refused, "semicolon"},
		{"web", `{paths: ["/admin/{id}/"]}`, refused, "a path cannot contain parameters"},
		{"web", `{paths: ["/users/:id/"]}`, refused, "a path cannot contain parameters"},
		{"app", `{paths: [/v1/admin/]}`, warned, `did you mean "/admin/"?`},
	},
	"ips": {
		{"web", `{ips: [0.0.0.0]}`, warned, "use 0.0.0.0/0"},
		{"web", `{ips: [10.1.0.0]}`, refused, "a single address, not a network"},
		{"web", `{ips: [224.0.0.0/4]}`, warned, "no connection can come from that address"},
	},
	"tools": {
		{"mcp", `{tools: ["get_.*"]}`, refused, `cannot be a regular expression or a list: did you mean "get_*"?`},
		{"mcp", `{tools: ["delete.*"]}`, warned, `did you mean "delete*"?`},
		{"mcp", `{tools: [a, tools/call]}`, refused, `tool "tools/call" is probably a mistake: it is an MCP method`},
		{"mcp", `{tools: [drop_]}`, warned, `did you mean "drop_*"?`},
		{"mcp", `{tools: [initialize]}`, refused, "it is an MCP method"},
		{"mcp", `{tools: [Delete-Ticket]}`, refused, `did you mean "delete_ticket"?`},
		{"mcp", `{tools: ["Delete_*"]}`, refused, `did you mean "delete_*"?`},
		{"mcp", `{tools: [resource/read]}`, warned, `did you mean "resources/read"?`},
		{"mcp", `{tools: ["resource/*"]}`, warned, `did you mean "resources/*"?`},
		{"mcp", `{tools: [mcp__tickets__drop]}`, warned, "is added by clients"},
	},
	"accounts": {
		{"ssh", `{accounts: [Root]}`, refused,
			`Route/ssh: deny[0]: account "Root" matches no request: the route has no such account: did you mean "root"?`},
		{"ssh", `{groups: [okta/a, okta/b], accounts: [deploy, rooot]}`, refused, `did you mean "root"?`},
		{"ssh", `{accounts: ["Ro*"]}`, refused, `did you mean "ro*"?`},
		{"ssh", `{accounts: [root, Root]}`, warned, `account "Root" matches no request`},
		{"db", `{accounts: root}`, warned, `account "root" matches no request`},
		{"db", `{accounts: postgres@db}`, refused, "no such account"},
		{"db", `{accounts: Postgres}`, refused, `did you mean "postgres"?`},
		{"db", `{accounts: "admin*"}`, warned, "expected one of a@b.com, postgres, reader"},
	},
}

// mistakesByAttribute lists mistaken conditions for each attribute of the Cedar schema, and for its
// variables and tags.
var mistakesByAttribute = map[string][]ruleMistake{
	"principal": {
		{"", `principal has mail`, refused, `principal has no such attribute: did you mean "email"?`},
		{"", `principal == Group::"okta/eng"`, refused, ""},
		{"web", `principal in Group::"corp/eng", action => `, warned, "not among the route's identity_providers"},
		{"", `principal is Service && principal in Group::"okta/eng"`, refused, "there is no request with"},
		{"", `principal == User::"okta/1" && principal == User::"okta/2"`, refused, "there is no request with"},
	},
	"principal tags": {{"", `principal.hasTag("team")`, refused, "have no tags"}},
	"principal.email": {
		{"", `principal has email && principal.email == "a@b.com" && principal.email == "c@b.com"`, refused, "no request"},
		{"", `context has email`, refused, "did you mean principal.email?"},
	},
	"principal.domain": {{"", `principal has email && principal.email == "a@b.com" && principal has domain && ` +
		`principal.domain == "c.com"`, refused, "there is no request with"}},
	"action": {
		{"ssh", `principal, action in Action::"read" => `, refused, "counts as CONNECT"},
		{"", `principal, action == Action::"GET" => context has tool`, refused, "every tool call is a POST"},
		{"web", `action == Action::"write"`, refused, "use action in"},
	},
	"resource": {
		{"empty", `context.http.method == "PUT"`, warned, "it applies to no route"},
		{"", `resource has sensitivty`, refused, `did you mean "sensitivity"?`},
		{"inner", `resource == Route::"db"`, warned, "it applies to none of its routes"},
	},
	"resource tags": {
		{"", `resource.hasTag("evn")`, warned, `did you mean "env"?`},
		{"", `resource.hasTag("env") && resource.getTag("env") == "Prod"`, warned, `did you mean "prod"?`},
	},
	"resource.sensitivity": {{"", `resource.sensitivity > 20`, warned, "it applies to none of its routes"}},
	"resource.regions":     {{"", `resource.regions.contains(Region::"us")`, warned, "none of its routes"}},
	"context": {
		{"", `context has tools && context.tools like "delete_*"`, refused,
			`Policy/p: f: context has tools is never true: context has no such attribute: did you mean "tool"?`},
		{"empty", `context has acount`, refused, `did you mean "account"?`},
		{"web", `context.http.method == "PUT" || context has tools`, refused, "context has tools"},
		{"mcp", `(if context has tools then "a" else "") == "a"`, warned, "context has tools is never true"},
		{"web", `context has "http.path"`, refused, "did you mean context.http.path?"},
		{"web", `unless { context has tools }`, warned, "context has tools is never true"},
	},
	"context.http":    {{"", `context.http has query`, refused, "expected one of host, method, path, under"}},
	"context.session": {{"", `context.session has mfa_age`, refused, `did you mean "mfaAge"?`}},
	"context.time":    {{"", `context.time has hour`, refused, "context.time has no such attribute"}},
	"context.http.method": {
		{"", `context.http.method == "delete"`, refused, `did you mean "DELETE"?`},
		{"", `context.http.method like "del*"`, refused, "methods are uppercase"},
		{"", `["PUT", "DELET"].contains(context.http.method)`, refused, `did you mean "DELETE"?`},
		{"", `principal, action in Action::"read" => context.http.method == "POST"`, refused, "no request"},
	},
	"context.http.host": {
		{"", `context.http.host == "Web.example.com"`, refused, `did you mean "web.example.com"?`},
		{"web", `context.http.host == "web.example.com:443"`, refused, `did you mean "web.example.com"?`},
		{"web", `context.http.host like "*.example.org"`, warned, "the route has no such host"},
		{"any", `context.http.host == "*.apps.example.com"`, refused, "the route has no such host"},
		{"", `context.http.host == "prom.example.com" && context.http.path == "/admin"`, refused, "no request"},
	},
	"context.http.path": {
		{"", `context.http.path == "admin"`, refused, `did you mean "/admin"?`},
		{"", `context.http.path like "admin/*"`, refused, `did you mean "/admin/*"?`},
		{"prom", `context.http.path like "/admin/*"`, refused, `did you mean "/prom/admin/*"?`},
		{"", `context.http.path == "/admin/*"`, refused, "only after like"},
		{"web", `context.http.path like "/app/admin/.*"`, warned, `only a dot: did you mean "/app/admin/*"?`},
		{"web", `context.http.path like "/users/.*/keys"`, warned, `did you mean "/users/*/keys"?`},
		{"", `context.http.path like "*/admin.*"`, warned, `did you mean "*/admin*"?`},
		{"", `context.http.path like "/find?q=*"`, refused, "without its query"},
		{"web", `context.http.path like "*;*"`, warned, "could be found"},
		{"ssh", `context.http.path == "/admin"`, refused, "has no path"},
	},
	"context.http.under": {
		{"exact", `context.http.under.contains("/admin/")`, refused, `did you mean "/admin"?`},
		{"", `context.http.under.containsAny(["/a", "b"])`, refused, `did you mean "/b"?`},
		{"", `context.http.under.containsAll(["/a", "/b"])`, refused, "there is no request with"},
	},
	"context.session.ip": {
		{"", `context.session.ip == ip("10.0.0.0/8")`, refused, "use isInRange"},
		{"", `context.session.ip.isInRange(ip("10.0.0.0/8")) && context.session.ip.isInRange(ip("192.168.0.0/16"))`,
			refused, "there is no request with"},
	},
	"context.session.region": {
		{"", `context.session.region == Region::"ue"`, refused, `there is no region "ue"`},
		{"", `context.session.region == Region::"eu" && context.session.region == Region::"us"`, refused, "no request"},
		{"", `unless { [Region::"eu", Region::"us"].contains(context.session.region) }`, warned, "found no request"},
	},
	"context.session.amr": {
		{"", `unless { context.session.amr.contains("MFA") }`, refused, `did you mean "mfa"?`},
		{"", `principal is Anonymous && context.session.amr.contains("pwd")`, refused, "no request"},
	},
	"context.session.acr": {
		{"", `context.session.acr.contains("phr, phrh")`, refused, "is one word or URI"},
		{"", `unless { context.session.acr.contains("urn:*") }`, warned, "is one word or URI"},
		{"", `principal is Service && context.session.acr.contains("phr")`, refused, "no request"},
	},
	"context.session.devices": {
		{"", `context.session.devices.contains("laptop")`, refused, `did you mean "laptops"?`},
		{"", `unless { context.session.devices.containsAny(["laptops", "phone"]) }`, refused, `did you mean "phones"?`},
		{"", `context.session.devices.containsAll(["laptops", "phones"])`, refused, "no request"},
		{"", `principal is Anonymous && context.session.devices.contains("laptops")`, refused, "no request"},
	},
	"context.session.authAge": {{"", `context.session.authAge > duration("2h") && ` +
		`context.session.authAge < duration("1h")`, refused, "there is no request with"}},
	"context.session.mfaAge": {{"", `context.session has mfaAge && context.session.mfaAge < duration("0h")`,
		refused, "matches no request"}},
	"context.session.keyringAge": {{"", `context.session.keyringAge < duration("-1h")`, refused, "matches no request"}},
	"context.time.now": {
		{"", `context.time.now > datetime("2028-02-01") && context.time.now < datetime("2028-01-01")`, refused, "no request"},
		{"", `context.time.now.toTime() > duration("22h") && context.time.now.toTime() < duration("6h")`, warned,
			"found no request"},
	},
	"context.time.active": {
		{"", `context.time.active.containsAny(["office", "weekends"])`, warned, `"weekends"`},
		{"", `context.time.active.containsAll(["office", "weekend"])`, warned, "found no request"},
	},
	"context.tool": {
		{"", `context has tool && context.tool == "delete_*"`, refused, "only after like"},
		{"", `context has tool && context.tool like "^get_.*"`, refused, `did you mean "get_*"?`},
		{"", `context has tool && context.tool == "drop "`, refused, "start or end with a space"},
		{"", `context has tool && context.tool == "a" && context has account`, refused, "there is no request with"},
	},
	"context.account": {
		{"", `context has account && context.account == "Root"`, refused,
			`f: context.account == "Root" matches no request: none of its routes has this account: did you mean "root"?`},
		{"inner", `context has account && ["root", "postgres"].contains(context.account)`, warned, `"postgres"`},
		{"ssh", `context has account && context.account like "*ott"`, refused, "no such account"},
		{"ssh", `context has account && context.account != "Deploy"`, warned, `is never true: the route has no such account`},
	},
}

func TestRuleMistakesCauseRefusalOrWarning(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	for _, table := range []map[string][]ruleMistake{mistakesByField, mistakesByAttribute} {
		for name, slips := range table {
			for _, s := range slips {
				_, got, said := applyAfter(nil, withRule(s.where, s.rule))
				if got != s.want || !strings.Contains(said, s.says) || strings.Count(said, "matches no") > 1 {
					t.Errorf("%s: rule %s at %q: apply result = %s: %s\nwant %s with %q, and \"matches no\" at most once",
						name, s.rule, s.where, got, said, s.want, s.says)
				}
			}
		}
	}
}

func TestEveryRuleFieldAndAttributeIsCoveredByMistakeTests(t *testing.T) {
	t.Parallel()
	check := func(name, word string, slips []ruleMistake) {
		if !slices.ContainsFunc(slips, func(s ruleMistake) bool { return s.want != silent && strings.Contains(s.rule, word) }) {
			t.Errorf("%s has no test case: add a mistaken deny or forbid rule to slips_test.go, and make apply report it",
				name)
		}
	}

	for field := range reflect.TypeFor[policy.Item]().Fields() {
		if key, _, _ := strings.Cut(field.Tag.Get("yaml"), ","); key != "" {
			check(key, key+":", mistakesByField[key])
		}
	}

	for _, name := range cedartest.Attributes(t) {
		check(name, strings.Replace(name, " tags", ".hasTag", 1), mistakesByAttribute[name])
		if dot := strings.LastIndex(name, "."); dot > 0 { // the review's request search must know the attribute too
			rule := name[:dot] + " has " + name[dot+1:]
			if _, got, said := applyAfter(nil, withRule("", rule)); got != silent {
				t.Errorf("condition %s: apply said %q, want no message", rule, said)
			}
		}
	}
}

func TestValidDenyRulesCauseNoWarning(t *testing.T) {
	t.Parallel()
	for where, rules := range map[string][]string{
		"web": {
			`{anyone: true}`, `{authenticated: true, methods: [write, PROPFIND]}`, `{services: [ci]}`,
			`{groups: [okta/a, temporary/prod, service/builds], paths: [/, /Admin/, =/a.json, /café/, /consoles/]}`,
			`{emails: [Ana@example.com, bob@example.com], ips: [0.0.0.0/0, "::/0", 10.0.0.1, 127.0.0.1]}`,
			`{domains: [example.com, example.org], hours: [office, weekend], until: "2027-02-01T00:00Z"}`,
			`{users: [okta/1, okta/2], paths: [/odata/$metadata/, "/v1/things:delete/", /.git/, /100%/, /@me/]}`,
			`context.http.under.contains("/admin/")`, // this matches the second form of the path
			`context.http.under.contains("/api") && context.http.path like "*.pdf"`,
			`context.http.path like "/.*"`, `context.http.path like "*/.*"`, `context.http.path like "*/.git/*"`,
			`context.http.path like "*/.env.*"`, `context.http.path like "/files/*.*"`,
			`context.http.path like "/users/*/keys" && context.http.path like "*/keys"`,
			`when { context.http.under.contains("/a") } unless { context.http.path == "/a" || context.http.under.contains("/a/b") }`,
			`if context.http.method == "GET" then context.http.path == "/a" else context.http.path == "/b"`,
		},
		"public": {`{ips: [192.0.2.0/24], paths: [/admin/]}`, `{services: [ci]}`, `principal is Anonymous`},
		"prom": {`{paths: [/, /prom/, =/prom, /prom/admin/, /Prom/Admin/]}`, `context.http.path like "*.json"`,
			`context.http.path like "/*/admin"`, `context.http.path like "/pr*"`, `context.http.path like "*/admin/*"`},
		"app":   {`{paths: [/admin/, /a%2Fb/]}`},
		"exact": {`{paths: [/Below/, /, =/a/]}`},
		"any":   {`context.http.host == "a.apps.example.com"`, `context.http.host like "test-*"`},
		"kube":  {`{methods: write, paths: [/api/v1/namespaces/a/pods/b/exec/]}`, `{methods: read, paths: [/api/v1/secrets/]}`},
		"mcp": {`{tools: ["*", "delete_*", delete_ticket, "resources/*", prompts/get, admin.users.drop, "admin.*"]}`,
			`{tools: [delete_ticket, Delete_Ticket], methods: write}`, `{methods: [DELETE, read]}`,
			`{tools: [resources_list]}`, `(if context has tool then context.tool else "") == "a"`},
		"ssh": {`{accounts: [root, "dep*", "*"]}`, `principal, action in Action::"write" => `},
		"db": {`{groups: [okta/a], accounts: [postgres]}`,
			`principal has email && context has account && context.account == principal.email`},
		"inner": {`context has account && context.account == "root"`, `context.http.under.contains("/admin")`},
		"": {
			`principal, action => `, `principal is Service, action => `,
			`principal in Group::"okta/a", action => unless { context.time.active.contains("office") }`,
			`principal in Group::"okta/a" && principal in Group::"okta/b" && !(principal in Group::"okta/c")`,
			`principal is User in Group::"temporary/prod" && !context.session.amr.contains("mfa")`,
			`principal is User, action => unless { principal is User && principal has domain && principal.domain == "example.com" }`,
			`principal has email && principal.email like "ext-*" && principal has domain && principal.domain == "example.com"`,
			`principal has domain && principal.domain like "*.example.com"`,
			`context has account && ["root", "postgres"].contains(context.account)`,
			`context has account && context.account != "reader"`, `unless { context has account && context.account == "root" }`,
			`context has tool && context.tool like "delete_*" && context.tool like "*_all"`,
			`context has tool && context.tool == "a" || context has account && context.account == "root"`,
			`["web.example.com", "db.example.com", "x.apps.example.com"].contains(context.http.host)`,
			`resource.sensitivity >= 2 && !(context.session has mfaAge && context.session.mfaAge < duration("1h"))`,
			`resource.hasTag("env") && resource.getTag("env") == "prod" && action in Action::"write"`,
			`unless { resource.hasTag("open") || resource.regions.contains(context.session.region) }`,
			`context.session.keyringAge > duration("5m") && context.session.authAge.toHours() == 8`,
			`context.session.ip.isInRange(ip("10.0.0.0/8")) && !context.session.ip.isInRange(ip("10.0.0.0/9"))`,
			`unless { context.session.devices.contains("laptops") }`, `context.session.devices.isEmpty()`,
			`context.session.devices.contains("phones") && !context.session.acr.contains("phr")`,
			`context.session.acr.containsAll(["a", "b"])`, `context.session.acr == ["a"] || context.session.acr == ["b"]`,
			`!context.session.acr.isEmpty() && !context.session.devices.isEmpty()`,
			`context.session.ip.isIpv6() || context.session.ip.isLoopback()`,
			`unless { context.session.ip.isInRange(ip("0.0.0.0/0")) }`,
			`context.time.now > datetime("2031-12-20") && context.time.now < datetime("2031-12-27") && ` +
				`context.time.active.contains("office")`,
			`context.time.now.toTime() > duration("22h10m") && context.time.now.toTime() < duration("22h20m")`,
		},
	} {
		for _, rule := range rules {
			if _, got, said := applyAfter(nil, withRule(where, rule)); got != silent {
				t.Errorf("rule %s at %q: apply said %q, want no message", rule, where, said)
			}
		}
	}
}
