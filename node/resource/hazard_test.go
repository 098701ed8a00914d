package resource_test

import (
	"fmt"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const hazardSettings = `--- {kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com,
  device_url: "https://device.example.com:8443"}
`

// refusalsOf reviews a change as the leader does, and returns the texts of its refusals by code.
func refusalsOf(t *testing.T, before, after string, known ...identity.Identity) map[string][]string {
	t.Helper()
	old, next := configurationOf(t, before), configurationOf(t, after)
	_, err := next.ReviewChange(t.Context(), resource.Change{Docs: next.Documents(), Before: old, Known: known,
		Changed: func(ref resource.Ref) bool { return old.Document(ref).Hash != next.Document(ref).Hash }})

	refusals := map[string][]string{}
	for _, e := range fault.List(err) {
		refusals[fault.CodeOf(e)] = append(refusals[fault.CodeOf(e)], e.Error())
	}
	return refusals
}

// wantRefusal checks that a change has only refusals with this code and text, or none if want is empty.
func wantRefusal(t *testing.T, refusals map[string][]string, code, want string) {
	t.Helper()
	wantWarning(t, refusals[code], want)
	delete(refusals, code)
	if len(refusals) > 0 {
		t.Errorf("other refusals = %q, want none", refusals)
	}
}

// admits reports whether a route allows a caller's request. A caller without a subject is anonymous. It also
// checks that explain and the access analysis agree with the decision.
func admits(t *testing.T, c *resource.Configuration, name string, who identity.Identity, path string) bool {
	t.Helper()
	route := c.Route(name)
	r := policy.Request{Principal: who, Anonymous: who.Subject == "", Route: name, Method: http.MethodGet,
		Host: route.Hosts[0], Path: path, SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "eu", Now: time.Now()}
	if port := route.TCPPort(); port != "" {
		r.Method, r.Path, r.Operation.Account = http.MethodConnect, resource.TunnelPrefix+port, "root"
	}
	allowed := c.Decide(route, r, nil).Allow

	var permits, forbids bool
	for _, check := range must.Get(c.Policy.Explain(&r)).Checks {
		permits = permits || check.Applies && !check.Policy.Forbid
		forbids = forbids || check.Applies && check.Policy.Forbid
	}
	if explained := permits && !forbids; explained != allowed {
		t.Errorf("explain finds an effective permit = %v, but the decision is %v", explained, allowed)
	}

	access := c.Policy.Access(&r, func(*policy.Request) bool { return true })
	if listed := len(access.Allow) > 0; listed != allowed {
		t.Errorf("the access analysis lists %v, but the decision is %v", access.Allow, allowed)
	}
	return allowed
}

func TestAnonymousGatewayLoginIsRefusedAndClosed(t *testing.T) {
	t.Parallel()
	mesh := hazardSettings + providerAt("corp", "okta", "https://acme.okta.com")
	for scheme, fields := range map[string]string{
		"ssh": "host_key: 'ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw'}]\n" +
			"ssh: {accounts: [root]}\n",
		"postgres": "plaintext: true}]\npostgres: {accounts: {root: password}}\n",
	} {
		route := mesh + "---\nkind: Route\nname: db\nhosts: [db.example.com]\nidentity_providers: [corp]\n" +
			"upstreams: [{region: eu, url: '" + scheme + "://10.0.0.1:9', " + fields
		for rules, want := range map[string]string{
			"allow: [{anyone: true}]\n":                                              "Route/db: allow[0]: anyone could log in to the " + scheme,
			"allow: [{users: [corp/b]}, {anyone: true, accounts: [root]}]\n":         "allow[1]: anyone",
			cedarPolicy("everywhere", "permit (principal, action, resource)"):        "the Cedar permit everywhere: anyone",
			"allow: [{authenticated: true}]\n" + appRoute("allow: [{anyone: true}]"): "",
		} {
			wantRefusal(t, refusalsOf(t, mesh, route+rules), diag.FindingAnonymousLogin, want)
			wantRefusal(t, refusalsOf(t, route+rules, route+"title: DB\n"+rules), diag.FindingAnonymousLogin, "")

			stored := configurationOf(t, route+rules)
			if admits(t, stored, "db", identity.Identity{}, "") {
				t.Errorf("%s, %s: the stored route admits an anonymous caller", scheme, rules)
			}
			if terms := fmt.Sprint(stored.Policy.Terms("db")); strings.Contains(terms, "but closed") != (want != "") {
				t.Errorf("%s, %s: the route's terms are %s, want a closed rule marked as such", scheme, rules, terms)
			}
			if !admits(t, stored, "db", identity.Identity{Subject: "corp/ana"}, "") {
				t.Errorf("%s, %s: the stored route refuses a user who has signed in", scheme, rules)
			}
		}

		accepted := route + "allow: [{anyone: true}]\ntags: {accept: anonymous_login}\n"
		wantRefusal(t, refusalsOf(t, mesh, accepted), diag.FindingAnonymousLogin, "")
		if !admits(t, configurationOf(t, accepted), "db", identity.Identity{}, "") {
			t.Errorf("%s: the accepted route refuses an anonymous caller", scheme)
		}
	}
}

func TestPrivateZoneClosesOnlyEditorsRulesForAnyone(t *testing.T) {
	t.Parallel()
	zone := func(public string) string {
		return hazardSettings + providerAt("hub", "github", "") + `--- {kind: Zone, name: shop, editors: {groups: [],
  hosts: ["*.shop.example.com"], upstreams: [{region: eu, to: [10.0.0.0/8]}], identity_providers: [hub],
  public: ` + public + "}}\n"
	}
	route := func(name, fields string) string {
		return "--- {kind: Route, name: " + name + ", zone: shop, hosts: [web.shop.example.com], identity_providers: [hub],\n" +
			"  upstreams: [{url: 'http://10.0.0.1', region: eu}], " + fields + "}\n"
	}
	const anyone = "allow: [{anyone: true}]"
	private, public := zone("false"), zone("true")

	for name, c := range map[string]struct {
		route, text string
		stays       bool
	}{
		"editor's route":   {"shop.web", route("shop.web", anyone), false},
		"owner's name":     {"web", route("web", anyone), true},
		"owner's field":    {"shop.web", route("shop.web", anyone+", sensitivity: 1"), true},
		"owner's approval": {"shop.web", route("shop.web", anyone+", tags: {accept: zone_public}"), true},
		"owner's Policy": {"shop.web",
			route("shop.web", "title: Web") + cedarPolicy("p", "permit (principal, action, resource)"), true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if got := refusalsOf(t, public+c.text, private+c.text); len(got) > 0 {
				t.Errorf("making the zone private: refusals = %q, want none", got)
			}
			if got := refusalsOf(t, private, private+c.text)[diag.FindingZonePublic]; (len(got) == 0) != c.stays {
				t.Errorf("adding the route: refusals = %q, want one only for an editor's route", got)
			}

			if !admits(t, configurationOf(t, public+c.text), c.route, identity.Identity{}, "/") {
				t.Error("the route refuses an anonymous caller in a public zone")
			}
			for _, who := range []identity.Identity{{}, {Subject: "hub/stranger"}} {
				if got := admits(t, configurationOf(t, private+c.text), c.route, who, "/"); got != c.stays {
					t.Errorf("caller %q is admitted in the private zone = %v, want %v", who.Subject, got, c.stays)
				}
			}
		})
	}
}

func TestVoidConditionIsRefusedOnlyIfIntroduced(t *testing.T) {
	t.Parallel()
	mesh := hazardSettings + providerAt("corp", "okta", "https://acme.okta.com")
	route := func(rules string) string {
		return mesh + appRoute("identity_providers: [corp]\nallow: ["+rules+"]")
	}
	const (
		wide   = "{groups: [corp/eng, corp/ops]}"
		narrow = "{groups: [corp/eng], paths: [/admin/], mfa: 15m}"
		void   = wide + ", " + narrow
	)
	forbid := cedarPolicy("f", `forbid (principal, action, resource) when { context.http.under.contains("/admin") } `+
		`unless { principal in Group::"corp/eng" && context.session has mfaAge && context.session.mfaAge <= duration("15m") }`)

	for name, c := range map[string]struct{ before, after, want string }{
		"mfa":               {mesh, route(void), "allow[1]: mfa has no effect"},
		"ips":               {mesh, route(wide + ", {groups: [corp/eng], ips: [10.0.0.0/8]}"), "ips has no effect"},
		"wider rule added":  {route(narrow), route(void), "cedar: '@id("},
		"forbid deleted":    {route(void) + forbid, route(void), "mfa has no effect"},
		"second void rule":  {route(void), route(void + ", " + strings.Replace(narrow, "eng", "ops", 1)), "mfa has no effect"},
		"with a forbid":     {mesh, route(void) + forbid, ""},
		"alternatives":      {mesh, route("{groups: [corp/eng], mfa: 1h}, {groups: [corp/eng], ips: [10.0.0.0/8]}"), ""},
		"only a guess":      {mesh, route("{groups: [corp/eng]}, {groups: [corp/ops], paths: [/admin/]}"), ""},
		"accepted":          {mesh, route(void) + "tags: {accept: condition_void}\n", ""},
		"rules reordered":   {route(void), route(narrow + ", " + wide), ""},
		"group revoked":     {route(strings.ReplaceAll(void, "corp/eng", "corp/eng, corp/x")), route(void), ""},
		"user denied":       {route(void), route(void) + "deny: [{users: [corp/eve]}]\n", ""},
		"unrelated service": {route(void), route(void) + "--- {kind: Service, name: job}\n", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			wantRefusal(t, refusalsOf(t, c.before, c.after), diag.FindingConditionVoid, c.want)
		})
	}
}

func TestEvidentTypoInDenyIsRefusedOnlyIfIntroduced(t *testing.T) {
	t.Parallel()
	mesh := hazardSettings + providerAt("corp", "okta", "https://acme.okta.com")
	route := mesh + appRoute("identity_providers: [corp]\nallow: [{groups: [corp/eng]}]")
	deny := func(rule string) string { return route + "deny: [" + rule + "]\n" }
	forbid := func(when string) string {
		return route + cedarPolicy("f", "forbid (principal, action, resource) when { "+when+" }")
	}
	cy := identity.Identity{Subject: "corp/7", Email: "cy@example.com",
		Groups: []string{"corp/contractors", "corp/eng", "corp/team-a"}}

	for name, c := range map[string]struct{ text, want string }{
		"wrong letter":       {deny("{groups: [corp/contracters]}"), `did you mean "corp/contractors"?`},
		"wrong case":         {deny("{groups: [corp/Contractors]}"), `did you mean "corp/contractors"?`},
		"singular":           {deny("{groups: [corp/contractor]}"), `did you mean "corp/contractors"?`},
		"address as account": {deny("{users: [corp/cy@example.com]}"), `did you mean "corp/7"?`},
		"address":            {deny("{emails: [cy@exmaple.com]}"), `did you mean "cy@example.com"?`},
		"domain":             {deny("{domains: [exampel.com]}"), `did you mean "example.com"?`},
		"star in a group":    {deny("{groups: ['corp/contract*']}"), "* is not a wildcard"},
		"star in a path":     {forbid(`context.http.path == "/admin/*"`), "accept: [deny_typo] to the Policy"},
		"path template":      {deny("{paths: ['/users/{id}/keys/']}"), "a path cannot contain parameters"},
		"group in a forbid":  {forbid(`principal in Group::"corp/contracters"`), `did you mean "corp/contractors"?`},
		"exception of a permit": {route + cedarPolicy("p", `permit (principal in Group::"corp/eng", action, resource) `+
			`unless { principal in Group::"corp/contracters" }`), `did you mean "corp/contractors"?`},

		"known group":        {deny("{groups: [corp/contractors]}"), ""},
		"new group":          {deny("{groups: [corp/interns]}"), ""},
		"sibling group":      {deny("{groups: [corp/team-b]}"), ""},
		"both spellings":     {deny("{groups: [corp/contractors, corp/Contractors]}"), ""},
		"typo in a permit":   {route + cedarPolicy("p", `permit (principal in Group::"corp/contracters", action, resource)`), ""},
		"accepted on route":  {deny("{groups: [corp/contracters]}") + "tags: {accept: deny_typo}\n", ""},
		"accepted on Policy": {forbid(`context.http.path == "/admin/*"`) + "accept: [deny_typo]\n", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			wantRefusal(t, refusalsOf(t, route, c.text, cy), diag.FindingDenyTypo, c.want)

			edited := strings.NewReplacer("name: app\n", "name: app\ntitle: App\n", "@id", " @id").Replace(c.text)
			wantRefusal(t, refusalsOf(t, c.text, edited, cy), diag.FindingDenyTypo, "")

			stored := configurationOf(t, c.text)
			found := len(stored.Hazards()) + len(stored.DenyTypos([]identity.Identity{cy}))
			if (found > 0) != (c.want != "") {
				t.Errorf("the stored configuration has %d hazards, want one only if the change is refused", found)
			}
		})
	}
}

func TestRouteForServiceNeedsSettings(t *testing.T) {
	t.Parallel()
	const service = "--- {kind: Service, name: job, groups: [ci]}\n"
	named := service + appRoute("allow: [{services: [job]}]")

	for name, c := range map[string]struct{ before, after, want string }{
		"by name":          {"", named, "Route/app: the route allows Service/job"},
		"by group":         {"", service + appRoute("allow: [{groups: [service/ci]}]"), "add Settings"},
		"any caller":       {"", service + appRoute("allow: [{authenticated: true}]"), "add Settings"},
		"Settings deleted": {hazardSettings + named, named, "add Settings"},
		"with Settings":    {"", hazardSettings + named, ""},
		"public route":     {"", service + appRoute("allow: [{anyone: true}]"), ""},
		"already stored":   {named, named + "title: App\n", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			wantRefusal(t, refusalsOf(t, c.before, c.after), diag.FindingSettingsMissing, c.want)
		})
	}
}
