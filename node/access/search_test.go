package access_test

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// These tests compare the policy search with brute force, in which the proxies' evaluator decides every
// request of a small generated universe.

var searchSeeds = flag.Uint64("search-seeds", 100, "how many random configurations to compare with brute force")

// searchMesh defines every resource that the rules in these tests refer to. The two evening schedules
// overlap only in the weeks when New York is on daylight saving time and Paris is not.
var searchMesh = strings.Replace(settings, "name: mesh\n",
	"name: mesh\nregions: [eu, us]\ndevice_url: https://device.example.com\n", 1) + laptops + `
--- {kind: Schedule, name: paris, time_zone: Europe/Paris, from: "20:00", to: "21:00"}
--- {kind: Schedule, name: boston, time_zone: America/New_York, from: "14:00", to: "15:00"}
--- {kind: TemporaryGroup, name: prod, requesters: [okta/eng], approvers: [okta/leads], max: 1h}
--- {kind: Service, name: ci, groups: [builds], tokens: [{issuer: "https://ci.example.com", claims: {sub: a}}]}
--- {kind: Route, name: sub, hosts: [app.example.com], path: /sub, upstreams: [{url: "http://10.0.0.1"}]}
`

// protocols holds the YAML fields of the route "app" for each protocol.
var protocols = map[string]string{
	"web": `hosts: [app.example.com], upstreams: [{url: "http://10.0.0.9"}]`,
	"mcp": `hosts: [app.example.com], upstreams: [{url: "http://10.0.0.9"}], mcp: {at_root: true}`,
	"ssh": `hosts: ["*.app.example.com"], ` +
		`ssh: {accounts: [deploy, dev, root], personal_accounts: {provider: okta, domain: example.com}}, ` +
		`upstreams: [{server: "*", url: "ssh://*.internal:22", host_key: ssh-ed25519 ` +
		`AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl}]`,
}

func withApp(protocol, fields string) string {
	return searchMesh + "--- {kind: Route, name: app, identity_providers: [okta], " + protocols[protocol] +
		", " + fields + "}\n"
}

func compileMesh(t testing.TB, yaml string) *resource.Configuration {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	must.Do(t, err)
	config, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatalf("%v\n%s", err, yaml)
	}
	return config
}

// axis is one property of requests, such as the path or the source address. It lists the conditions that
// rules can put on the property, and the values that it takes in the universe.
type axis struct {
	protocols string // the protocols that the axis applies to; empty means all
	allowOnly bool
	rules     []string
	cedar     []string // conditions for which the search promises to be complete
	never     map[string]func(*policy.Request) bool
	values    []func(*policy.Request)
}

func settersFor[T any](set func(*policy.Request, T), values ...T) (out []func(*policy.Request)) {
	for _, v := range values {
		out = append(out, func(r *policy.Request) { set(r, v) })
	}
	return out
}

func forUsers(set func(*identity.Identity, *policy.Request)) func(*policy.Request) {
	return func(r *policy.Request) {
		if r.Principal.Provider() == "okta" {
			set(&r.Principal, r)
		}
	}
}

func mfaAgo(d time.Duration) func(*policy.Request) {
	return forUsers(func(who *identity.Identity, r *policy.Request) {
		who.AMR, who.AuthTime = []string{"mfa"}, r.Now.Add(-d)
	})
}

// axes returns all axes, in the order in which their values are applied to a request.
func axes() []axis {
	type fits = map[string]func(*policy.Request) bool
	unchanged := func(*policy.Request) {}
	return []axis{
		{protocols: "web mcp",
			rules: []string{"paths: [/a/]", "paths: [=/a]", "paths: [/a/b/, /c/]", "paths: [/A/]", "paths: [=/a/b, =/]",
				"paths: [/sub/]", "paths: [=/a.json]"},
			cedar: []string{`context.http.path like "/a*"`, `context.http.under.contains("/a/b")`, `context.http.path == "/c"`},
			never: fits{"path: /a/": func(r *policy.Request) bool { return r.Path == "/a" || strings.HasPrefix(r.Path, "/a/") }},
			values: settersFor(func(r *policy.Request, p string) { r.Path = p }, "/", "/a", "/a/", "/a/x", "/a/b", "/a/b/x",
				"/a/B", "/a/b.json", "/A", "/A/b", "/A/x", "/a.json", "/ab", "/c", "/c/x", "/x", "/sub/x")},
		{protocols: "web",
			rules:  []string{"methods: read", "methods: write", "methods: [DELETE]", "methods: [GET, PROPFIND]", "methods: [other]"},
			cedar:  []string{`context.http.method == "PROPFIND"`},
			never:  fits{"methods: write": func(r *policy.Request) bool { return r.Method != "GET" && r.Method != "HEAD" }},
			values: settersFor(func(r *policy.Request, m string) { r.Method = m }, "GET", "HEAD", "POST", "DELETE", "PROPFIND", "MOVE")},
		{protocols: "mcp",
			rules: []string{"tools: [get]", `tools: ["get*"]`, `tools: ["*"]`, "tools: [get_all, drop]", `tools: ["x*", "o*"]`},
			cedar: []string{`(context has tool && context.tool like "get_*")`},
			never: fits{`tool: "get*"`: func(r *policy.Request) bool { return strings.HasPrefix(r.Operation.Tool, "get") }},
			values: settersFor(func(r *policy.Request, tool string) { r.Operation.Tool = tool }, "", "get", "get_all", "get_one",
				"gets", "drop", "xa", "list")},
		{protocols: "ssh",
			rules:  []string{"accounts: [root]", `accounts: ["de*"]`, `accounts: ["*"]`, `accounts: ["(own)", dev]`, `accounts: ["a*"]`},
			cedar:  []string{`(context has account && context.account == "root")`},
			never:  fits{`account: "de*"`: func(r *policy.Request) bool { return strings.HasPrefix(r.Operation.Account, "de") }},
			values: settersFor(func(r *policy.Request, a string) { r.Operation.Account = a }, "deploy", "dev", "root", "ana")},
		{protocols: "ssh",
			rules: []string{"servers: [web-1]", `servers: ["web*"]`, `servers: ["a*", "x*"]`, `servers: [db, "web-*"]`},
			never: fits{`server: "web*"`: func(r *policy.Request) bool { return strings.HasPrefix(r.Host, "web") }},
			values: settersFor(func(r *policy.Request, s string) { r.Host = s + ".app.example.com" }, "web-1", "web-2", "web",
				"a1", "db", "mail")},
		{rules: []string{"ips: [10.0.0.0/8]", "ips: [10.0.0.0/9]", "ips: [10.128.0.0/9, 192.0.2.0/24]", "ips: [0.0.0.0/0]",
			"ips: [10.1.2.3]"},
			cedar: []string{`context.session.ip.isInRange(ip("10.1.0.0/16"))`},
			never: fits{"ip: 10.1.2.3": func(r *policy.Request) bool { return r.SourceIP.String() == "10.1.2.3" }},
			values: settersFor(func(r *policy.Request, ip string) { r.SourceIP = netip.MustParseAddr(ip) }, "10.0.0.9", "10.1.2.3",
				"10.1.9.9", "10.200.0.1", "192.0.2.7", "198.51.100.1", "2001:db8::7")},
		{rules: []string{"hours: office", "hours: paris", "hours: boston", "until: 2027-02-01", "until: 2027-06-01"},
			cedar: []string{`context.time.active.contains("paris")`, `context.time.now > datetime("2027-03-01")`},
			values: settersFor(func(r *policy.Request, at string) { r.Now, _ = time.Parse(time.RFC3339, at) },
				"2026-12-01T10:00:00Z", "2026-12-01T19:30:00Z", "2026-12-05T03:00:00Z", "2027-03-16T10:00:00Z",
				"2027-03-16T18:30:00Z", "2027-03-16T19:30:00Z", "2027-07-06T10:00:00Z", "2027-07-06T18:30:00Z",
				"2027-07-06T23:00:00Z", "2028-03-14T18:30:00Z", "2028-03-14T19:30:00Z")},
		{allowOnly: true, rules: []string{"mfa: 15m", "mfa: 1h"},
			cedar: []string{`context.session.amr.contains("mfa")`, `context.session.authAge > duration("20m")`},
			never: fits{`auth_age: ">30m"`: func(r *policy.Request) bool {
				return r.Now.Sub(r.Principal.AuthTime) > 30*time.Minute
			}},
			values: []func(*policy.Request){unchanged, mfaAgo(time.Minute), mfaAgo(25 * time.Minute), mfaAgo(45 * time.Minute),
				mfaAgo(2 * time.Hour)}},
		{allowOnly: true, rules: []string{"acr: phr", "acr: [mid, phr]"},
			cedar: []string{`context.session.acr.contains("mid")`, `context.session.acr.contains("phr")`},
			values: settersFor(func(r *policy.Request, acr []string) {
				forUsers(func(who *identity.Identity, _ *policy.Request) { who.ACR = acr })(r)
			}, nil, []string{"phr"}, []string{"mid"}, []string{"mid", "phr"})},
		{allowOnly: true, rules: []string{"devices: laptops"}, cedar: []string{`context.session.devices.contains("laptops")`},
			values: []func(*policy.Request){unchanged, forUsers(func(who *identity.Identity, _ *policy.Request) {
				who.Device = &identity.Device{Authority: "laptops"}
			})}},
	}
}

var whoRules = []string{"groups: [okta/eng]", "groups: [okta/eng]", "groups: [okta/ops]", "groups: [temporary/prod]",
	"users: [okta/ana]", "emails: [bob@example.com]", "domains: [example.com]", "services: [ci]", "authenticated: true",
	"anyone: true"}

// callers lists every identity in the test universe. The first is the user "ana" in the policy tests.
var callers = []identity.Identity{
	{Subject: "okta/ana", Email: "ana@example.com", Groups: []string{"okta/eng"}},
	{Subject: "okta/bob", Email: "bob@example.com", Groups: []string{"okta/ops"}},
	{Subject: "okta/cy", Email: "cy@example.org", Groups: []string{"okta/eng"}, Temporary: []string{"temporary/prod"}},
	identity.Service("ci", []string{"builds"}),
	{},
}

// universe is a randomly chosen protocol and up to three axes, which together define a finite set of
// requests.
type universe struct {
	*rand.Rand
	protocol string
	axes     []axis
}

func newUniverse(seed uint64) *universe {
	u := &universe{Rand: rand.New(rand.NewPCG(seed, 64))}
	u.protocol = pick(u, []string{"web", "web", "mcp", "ssh"})
	u.axes = slices.DeleteFunc(axes(),
		func(a axis) bool { return a.protocols != "" && !strings.Contains(a.protocols, u.protocol) })
	for len(u.axes) > 3 {
		i := u.IntN(len(u.axes))
		u.axes = slices.Delete(u.axes, i, i+1)
	}
	return u
}

func pick[T any](u *universe, list []T) T { return list[u.IntN(len(list))] }

func (u *universe) rule(deny bool) string {
	keys := []string{pick(u, whoRules)}
	if deny && u.IntN(2) == 0 {
		keys[0] = "anyone: true"
	}
	for _, a := range u.axes {
		if !(deny && a.allowOnly) && u.IntN(2) == 0 {
			keys = append(keys, pick(u, a.rules))
		}
	}
	return "{" + strings.Join(keys, ", ") + "}"
}

// cedarRule returns either a Policy whose condition combines simple comparisons, or "".
func (u *universe) cedarRule() string {
	var terms []string
	for range 3 {
		if a := pick(u, u.axes); a.cedar != nil {
			terms = append(terms, pick(u, []string{"", "!"})+"("+pick(u, a.cedar)+")", pick(u, []string{"&&", "||"}))
		}
	}
	if len(terms) == 0 || u.IntN(3) > 0 {
		return ""
	}
	return appPolicy(pick(u, []string{"permit", "forbid"}), strings.Join(terms[:len(terms)-1], " "))
}

func appPolicy(effect, condition string) string {
	return fmt.Sprintf("--- {kind: Policy, name: p, cedar: '@id(\"p\") %s (principal, action, "+
		"resource == Route::\"app\") when { %s };'}\n", effect, condition)
}

// ruleSet holds the rules of the route "app".
type ruleSet struct {
	allow, deny []string
	cedar       string
}

func (u *universe) rules() (rs ruleSet) {
	for range 1 + u.IntN(3) {
		rs.allow = append(rs.allow, u.rule(false))
	}
	for range u.IntN(4) {
		rs.deny = append(rs.deny, u.rule(true))
	}
	rs.cedar = u.cedarRule()
	return rs
}

func (u *universe) yaml(rs ruleSet) string {
	fields := "allow: [" + strings.Join(rs.allow, ", ") + "]"
	if len(rs.deny) > 0 {
		fields += ", deny: [" + strings.Join(rs.deny, ", ") + "]"
	}
	return withApp(u.protocol, fields) + rs.cedar
}

// baseRequest returns the caller's default request, which the axes then vary.
func (u *universe) baseRequest(who identity.Identity) policy.Request {
	r := policy.Request{Principal: who, Anonymous: who.Subject == "", Route: "app", Host: "app.example.com", Path: "/",
		Method: "GET", SourceIP: netip.MustParseAddr("198.51.100.1"), Region: "eu", Now: now}
	switch u.protocol {
	case "mcp":
		r.Method = "POST"
	case "ssh":
		r.Host, r.Path, r.Method = "mail.app.example.com", resource.TunnelPrefix+"22", "CONNECT"
		r.Operation.Account = "deploy"
	}
	return r
}

// requests returns the caller's requests for every combination of axis values.
func (u *universe) requests(who identity.Identity) []policy.Request {
	all := []policy.Request{u.baseRequest(who)}
	for _, a := range u.axes {
		var next []policy.Request
		for _, r := range all {
			for _, set := range a.values {
				varied := r
				set(&varied)
				next = append(next, varied)
			}
		}
		all = next
	}
	return all
}

func allowedAtApp(config *resource.Configuration, r policy.Request) bool {
	route := config.Match(r.Host, r.Path)
	return route != nil && route.Name == "app" && target.Decide(config, route, r, target.EveryRegion).Allow
}

func forEachSeed(t *testing.T, f func(u *universe, seed uint64)) {
	t.Helper()
	for seed := range *searchSeeds {
		f(newUniverse(seed), seed)
	}
}

func TestInvariantCounterexampleSearchAgreesWithBruteForce(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	outcomes := map[bool]int{}
	forEachSeed(t, func(u *universe, seed uint64) {
		rs := u.rules()
		config := compileMesh(t, u.yaml(rs))

		keys, who := []string{"allow: true, route: app"}, callers
		switch u.IntN(3) {
		case 0:
			keys, who = append(keys, "user: ana"), callers[:1]
		case 1:
			keys, who = append(keys, "anonymous: true"), callers[len(callers)-1:]
		}
		var limits []func(*policy.Request) bool
		for _, a := range u.axes {
			for _, key := range slices.Sorted(maps.Keys(a.never)) {
				if u.IntN(2) == 0 {
					keys, limits = append(keys, key), append(limits, a.never[key])
				}
			}
		}
		fits := func(r policy.Request) bool {
			return !slices.ContainsFunc(limits, func(fits func(*policy.Request) bool) bool { return !fits(&r) })
		}

		text := "users: {ana: {email: ana@example.com, groups: [okta/eng]}}\nnever: [{" + strings.Join(keys, ", ") + "}]"
		tests, err := policy.ParseTests("tests.yaml", []byte(text))
		must.Do(t, err)
		var last policy.Request
		got := config.Policy.RunTests(tests, func(r policy.Request, rawPath string) policy.Decision {
			last = r
			return target.ForTests(config)(r, rawPath)
		})[0]
		outcomes[got.Pass]++

		fail := func(format string, r policy.Request) {
			t.Fatalf("seed %d: "+format+"\n%+v\n%s\n%+v", seed, r, rs, text, got)
		}
		switch {
		case got.NotProven != "":
			fail("it is not proven; the last request was %+v", last)
		case !got.Pass && !(fits(last) && allowedAtApp(config, last)):
			fail("%+v is no counterexample", last)
		case got.Pass:
			for _, caller := range who {
				for _, r := range u.requests(caller) {
					if fits(r) && allowedAtApp(config, r) {
						fail("the search has missed %+v", r)
					}
				}
			}
		}
	})

	if min(outcomes[true], outcomes[false]) < int(*searchSeeds)/5 {
		t.Errorf("the generated never tests are too one-sided (count by result: %v), want at least a fifth to pass and a fifth to fail",
			outcomes)
	}
}

func TestCompareAgreesWithBruteForce(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	differences, ruledOut := 0, 0
	forEachSeed(t, func(u *universe, seed uint64) {
		old := u.rules()
		next := ruleSet{slices.Clone(old.allow), slices.Clone(old.deny), old.cedar}
		switch u.IntN(4) {
		case 0:
			next.allow[0] = u.rule(false)
		case 1:
			next.deny = append(next.deny, u.rule(true))
		case 2:
			next.cedar = u.cedarRule()
		default:
			next.allow = append(next.allow, u.rule(false))
		}
		before, after := compileMesh(t, u.yaml(old)), compileMesh(t, u.yaml(next))

		for _, who := range callers {
			first, found := u.baseRequest(who), map[[2]bool]bool{}
			answers := func(r policy.Request) [2]bool { return [2]bool{allowedAtApp(before, r), allowedAtApp(after, r)} }
			loss, gain := policy.Compare(first, before.Policy.Slice(&first), after.Policy.Slice(&first),
				func(r *policy.Request) bool {
					found[answers(*r)] = true
					return true
				})
			if loss+gain != "" {
				t.Fatalf("seed %d: Compare is not proven (loss: %s, gain: %s), want a complete search\nbefore: %+v\nafter: %+v",
					seed, loss, gain, old, next)
			}

			mayLose, mayGain := policy.MayChange(first, before.Policy.Slice(&first), after.Policy.Slice(&first),
				func(*policy.Request) bool { return true })
			if !mayLose || !mayGain {
				ruledOut++
			}

			for _, r := range u.requests(who) {
				got := answers(r)
				if got[0] == got[1] {
					continue
				}
				differences++
				if got[0] && !mayLose || got[1] && !mayGain {
					t.Fatalf("seed %d: MayChange ruled out the decisions (before, after) = %v for request %+v\nbefore: %+v\nafter: %+v",
						seed, got, r, old, next)
				}
				if !found[got] {
					t.Fatalf("seed %d: Compare missed the decisions (before, after) = %v for request %+v\nbefore: %+v\nafter: %+v",
						seed, got, r, old, next)
				}
			}
		}
	})

	if differences == 0 || ruledOut == 0 {
		t.Errorf("%d requests changed, and MayChange ruled out %d changes; want some of each", differences, ruledOut)
	}
}

// If a warning says that a rule's condition has no effect, removing the rule must not deny any request of
// the universe.
func TestIneffectiveConditionWarningsAgreeWithBruteForce(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	warned := 0
	forEachSeed(t, func(u *universe, seed uint64) {
		// Each rule has one value of a path or name, so a warning is about the whole rule.
		guard := pick(u, []string{"mfa: 15m", "acr: phr", "devices: laptops", "ips: [10.0.0.0/9]", "hours: office"})
		key, _, _ := strings.Cut(guard, ":")
		narrow := u.rule(false)
		if strings.Contains(narrow, key) || strings.Contains(narrow, "anyone") || strings.Contains(narrow, "services") {
			return
		}
		others := []string{u.rule(false), u.rule(false), pick(u, []string{"{authenticated: true}", u.rule(false)})}
		all := append([]string{strings.TrimSuffix(narrow, "}") + ", " + guard + "}"}, others...)
		with, without := compileMesh(t, u.yaml(ruleSet{allow: all})), compileMesh(t, u.yaml(ruleSet{allow: others}))

		found := with.Policy.VoidConditions([]string{"app"})
		said := len(found) > 0 && strings.HasPrefix(found[0].Text, "allow[0]")
		if !said && others[2] == "{authenticated: true}" && !strings.Contains(narrow, "/sub/") &&
			!strings.Contains(narrow, "(own)") && !strings.Contains(narrow, `accounts: ["a*"]`) &&
			!(strings.Contains(narrow, "tools") && strings.Contains(narrow, "paths")) {
			t.Fatalf("seed %d: no warning for allow[0] in %s, want one because a wider rule allows every authenticated user",
				seed, all)
		}
		if !said || strings.Contains(found[0].Text, "no effect for") {
			return
		}

		warned++
		for _, who := range callers[:3] {
			for _, r := range u.requests(who) {
				r.Principal.ACR, r.Principal.Device = []string{"phr"}, &identity.Device{Authority: "laptops"}
				if allowedAtApp(with, r) && !allowedAtApp(without, r) {
					t.Fatalf("seed %d: request %+v is allowed only by the rule that this warning calls ineffective: %s\n%s",
						seed, r, found[0].Text, all)
				}
			}
		}
	})

	if warned == 0 {
		t.Error("no generated configuration produced a warning, so the test checked nothing")
	}
}
