package proxy_test

import (
	"cmp"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// randomOperations returns a random configuration with a temporary group and three routes: db with
// accounts, tools with MCP, and a plain route web.
func randomOperations(r *rand.Rand) string {
	who := func() string {
		return oneOf(r, "authenticated: true", "groups: [okta/a]", "groups: [okta/b]", "groups: [temporary/root]",
			"groups: [temporary/root]", "emails: [ana@example.com]", "users: [okta/bob]")
	}
	route := func(name, url, more string, limits ...string) string {
		rule := func() string { return "{" + who() + oneOf(r, limits...) + "}" }
		return fmt.Sprintf("---\nkind: Route\nname: %s\nhosts: [%[1]s.example.com]\nidentity_providers: [okta]\n"+
			"upstreams: [{%s, region: %s}]\n%s\nallow: [%s, %s]\n%s\n", name, url, oneOf(r, "eu-west", "us-east"), more,
			rule(), rule(), oneOf(r, "", "deny: ["+rule()+"]"))
	}

	accounts := oneOf(r, []string{"reader"}, []string{"reader", "root"}, []string{"ana", "reader", "root"})
	url, gateway := `url: "postgres://127.0.0.1:TCP"`, "postgres: {accounts: {"+strings.Join(accounts, ": s, ")+": s}}"
	if r.IntN(2) == 0 {
		url = `url: "ssh://127.0.0.1:TCP", host_key: ` + hostKey
		gateway = "ssh: {accounts: [" + strings.Join(accounts, ", ") + "]}"
	}

	return fmt.Sprintf("---\n{kind: TemporaryGroup, name: root, requesters: [%s], approvers: [okta/leads], max: 4h}\n",
		oneOf(r, "okta/a", "okta/a", "okta/a", "okta/b")) +
		route("db", url, gateway, "", ", accounts: [reader]", ", accounts: [r*]", ", accounts: [ana, gone]",
			", accounts: [root]") +
		route("tools", "url: http://APP", "mcp: {}", "", ", tools: [search]", ", tools: [get_*, drop]",
			", methods: read", ", methods: [PUT]") +
		route("web", "url: http://APP", "", "", ", methods: read") +
		"---\nkind: Route\nname: far\nhosts: [far.example.com]\nupstreams: [{url: http://APP, region: us-east}]\n" +
		"---\nkind: Policy\nname: p\ncedar: |\n  @id(\"p\") " + oneOf(r,
		`forbid (principal, action, resource) when { context has tool && context.tool == "drop" };`,
		`forbid (principal, action, resource) when { context has account && context.account like "*oo*" };`,
		`permit (principal, action, resource) when { context has account && context.account == "root" };`,
		`forbid (principal, action, resource == Route::"db") unless { context has account };`,
		`forbid (principal, action, resource) when { context has account && context.session.region == Region::"eu-west" };`,
	) + "\n"
}

// probe is a test request, together with its most recent result.
type probe struct {
	route, method string
	path          string // /mcp if empty
	op            policy.Operation
	allowed       bool
	id            string
}

// allProbes returns one request of each kind that the rules of randomOperations can distinguish. It omits
// DELETE, which needs an MCP session; TestMCPToolRuleAllowsOnlyEndpointPaths checks its predictions.
func allProbes() (all []probe) {
	for _, account := range []string{"ana", "reader", "root", "gone"} {
		all = append(all, probe{route: "db", method: "CONNECT", op: policy.Operation{Account: account}})
	}
	for _, tool := range []string{"", "search", "get_x", "drop", "other"} {
		all = append(all, probe{route: "tools", method: "POST", op: policy.Operation{Tool: tool}})
	}
	for _, method := range []string{"GET", "POST", "PUT"} { // tool rules do not apply outside the endpoint
		all = append(all, probe{route: "tools", method: method, path: "/api"})
	}
	return append(all, probe{route: "tools", method: "GET"}, probe{route: "tools", method: "PUT"},
		probe{route: "web", method: "GET"}, probe{route: "web", method: "POST"})
}

// prober is a user with an approved request for temporary/root, together with the probes that the user
// sends.
type prober struct {
	identity.Identity
	cookie *http.Cookie
	probes []probe
}

// predictionFixture is a mesh of two regions whose real responses are compared with the predictions of the
// CLI commands.
type predictionFixture struct {
	tcpMesh
	t    *testing.T
	api  *adminAPI
	seen map[string]int
}

func TestPredictionsMatchProxyForAccountsToolsAndTemporaryGroups(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	r := rand.New(rand.NewPCG(24, 11))
	two := newFarMesh(t, options{app: &mcpServer{name: "app"}}, "us")
	for _, p := range append(two.far, two.near) {
		p.SetGateway("postgres", lineGateway)
		p.SetGateway("ssh", lineGateway)
	}
	m := &predictionFixture{tcpMesh: tcpMesh{two.testMesh, listenTCP(t, func(c net.Conn) { _, _ = io.Copy(io.Discard, c) })},
		t: t, api: &adminAPI{mesh: two.testMesh}, seen: map[string]int{}}
	users := []*prober{m.signIn("ana", "okta/a"), m.signIn("bob", "okta/b")}

	last := ""
	for round := range 24 {
		yaml := strings.ReplaceAll(m.yaml(randomOperations(r)), "APP", m.app.Listener.Addr().String())
		version := versionOf(t, yaml)
		var diff *access.Preview
		if round > 0 { // alternate between previews with and without recorded requests
			var err error
			if diff, err = m.api.client().Preview(t.Context(), m.api.dryRun(version), uint32(round%2*100)); err != nil {
				t.Fatal(err)
			}
		}

		m.apply(yaml)
		m.api.versions = append(m.api.versions, version)
		for _, u := range users {
			before := slices.Clone(u.probes)
			for i := range u.probes {
				m.send(u, &u.probes[i])
				m.checkPolicyCommands(u, u.probes[i])
				if round > 0 && (i+round)%2 == 0 { // only every other probe, because each call compiles two configurations
					m.checkExplain(before[i], u.probes[i])
				}
			}
			m.checkAccess(u)
			if round > 0 {
				m.checkDiff(u, before, diff, !strings.Contains(last+yaml, "Region::"))
			}
		}

		if t.Failed() {
			t.Fatalf("a prediction was wrong in this round; previous configuration:\n%s\ncurrent configuration:\n%s",
				last, yaml)
		}
		last = yaml
	}

	for _, route := range []string{"db", "tools", "web"} {
		for _, what := range []string{"allowed true", "allowed false", "gain", "loss", "same", "different", "no"} {
			if m.seen[route+" "+what] == 0 {
				t.Errorf("the random configurations produced no case of %q for the route %s, want at least one; counts: %v",
					what, route, m.seen)
			}
		}
	}
}

func (m *predictionFixture) signIn(name, group string) *prober {
	who := identity.Identity{Subject: "okta/" + name, Email: name + "@example.com", Groups: []string{group}}
	token, s, err := session.NewMinter(m.keys, nil).Mint(m.views.Load(), session.Grant{Identity: who})
	if err != nil {
		m.t.Fatal(err)
	}

	m.requests = append(m.requests, state.PutAccessRequest(&iapmeshv1.AccessRequest{Id: name, Group: "root",
		Requester: &iapmeshv1.AccessPerson{Subject: who.Subject}, EndsAt: state.Stamp(m.now.Add(time.Hour)),
		Epoch: m.at.Epoch, State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED}))
	m.api.signIns = append(m.api.signIns,
		&iapmeshv1.SignIn{Identity: signins.IdentityProto(who), NodeId: "eu", SignedInAt: state.Stamp(m.now)})
	m.api.groups = append(m.api.groups, audit.Record{Kind: audit.KindGroups, Time: m.now, Actor: audit.Actor{
		Subject: who.Subject, Email: who.Email, Groups: who.Groups, SessionID: s.ID, SignedInAt: m.now, CheckedAt: m.now}})
	return &prober{who, &http.Cookie{Name: session.CookieName, Value: token}, allProbes()}
}

// send sends the probe as the user, and records in it whether it reached the application.
func (m *predictionFixture) send(u *prober, p *probe) {
	defer func() { m.seen[fmt.Sprint(p.route, " allowed ", p.allowed)]++ }()
	if p.route == "db" {
		ws, res, err := m.dial("db.example.com", m.port, u.cookie, tunnel.HeaderGateways, "ssh, postgres")
		if err != nil && (res == nil || res.StatusCode != http.StatusForbidden) {
			m.t.Fatal(err)
		}
		p.id, p.allowed = res.Header.Get("X-Request-Id"), false
		if err != nil {
			return
		}

		defer ws.CloseNow()
		if err := ws.Write(m.t.Context(), websocket.MessageBinary, []byte(p.op.Account+"\n")); err != nil {
			m.t.Fatal(err)
		}
		got, _ := readTunnel(m.t, ws, "welcome\n")
		p.allowed = got == "welcome\n"
		return
	}

	body := ""
	if p.op.Tool != "" {
		body = rpc("tools/call", `{"name":"`+p.op.Tool+`"}`)
	} else if p.method == http.MethodPost {
		body = rpc("ping", "{}")
	}

	req := m.callMCP(u.cookie, body)
	req.Method, req.Host = p.method, p.route+".example.com"
	req.URL.Opaque = cmp.Or(p.path, "/mcp")
	res := m.do(req)
	p.id, p.allowed = res.Header.Get("X-Request-Id"), res.Header.Get("X-Instance") != ""
}

// checkPolicyCommands checks that `explain policy` and `test policy` would predict the probe's result.
func (m *predictionFixture) checkPolicyCommands(u *prober, p probe) {
	view, path := m.views.Load(), cmp.Or(p.path, "/mcp")
	if p.route == "db" {
		path = resource.TunnelPrefix + m.port
	}

	who := u.Identity
	who.Groups = append(slices.Clone(who.Groups), "temporary/root")
	got, err := target.Predict(view.Config, policy.Request{Principal: who.AsMember(), Method: p.method,
		Host: p.route + ".example.com", Region: "eu-west", SourceIP: netip.MustParseAddr("127.0.0.1"), Now: time.Now(),
		Operation: p.op}, path, view.HasProxy)
	if err != nil || got.Allow != p.allowed {
		m.t.Errorf("user %s: the probe's result is %+v, but Predict = %+v, %v", u.Email, p, got, err)
	}

	in := policy.TestRequest{User: "u", Method: p.method, URL: "https://" + p.route + cmp.Or(p.path, "/"), Region: "eu-west",
		Tool: p.op.Tool, Account: p.op.Account}
	if p.op != (policy.Operation{}) {
		in.Method = http.MethodGet // policy tests are usually written with GET
	}
	result := view.Config.Policy.RunTests(policy.Tests{Tests: []policy.Test{{Request: in, Expect: "allow"}},
		Users: map[string]policy.TestUser{"u": {Subject: who.Subject, Email: who.Email, Groups: who.Groups}}},
		target.ForTests(view.Config))[0]
	if result.Pass != p.allowed {
		m.t.Errorf("user %s: the probe's result is %+v, but the policy test's result is %+v", u.Email, p, result)
	}
}

// checkExplain checks the explanation of a request that was sent under the previous configuration (then),
// against the result of sending it again under the current one (now).
func (m *predictionFixture) checkExplain(then, now probe) {
	e, err := m.api.client().Explain(m.t.Context(), then.id)
	if err != nil {
		m.t.Fatal(err)
	}

	want := map[bool]access.Result{true: access.Same, false: access.Different}[then.allowed == now.allowed]
	switch {
	case e.Allowed != then.allowed:
	case e.Again.Result == access.NoPolicy && then.method == http.MethodPut:
		return
	case e.Again.Result == access.Same && e.Record.Detail["account"] != then.op.Account:
		return // the connection was refused before the client named the account
	case e.Again.Result == access.Same && e.Today.Result == want:
		m.seen[then.route+" "+string(want)]++
		return
	}
	m.t.Errorf("the probe was %+v and is now allowed = %t, but Explain disagrees: %s. %s %s",
		then, now.allowed, e.Headline, e.Again.Text, e.Today.Text)
}

// checkAccess compares ListAccess with the probes' results, both for the signed-in user and for a query
// that lists the user's groups explicitly.
func (m *predictionFixture) checkAccess(u *prober) {
	for _, req := range []*iapmeshv1.ListAccessRequest{{User: u.Subject},
		{User: u.Subject, Groups: []string{u.Groups[0], "temporary/root"}}} {
		if len(req.Groups) > 0 && u.Subject == "okta/ana" {
			req.User = u.Email // the rules name ana by email, and bob by subject
		}
		list, err := m.api.server().ListAccess(m.t.Context(), req)
		if err != nil {
			m.t.Fatal(err)
		}

		for _, row := range list.Access {
			var some, refused, first bool
			for _, p := range u.probes {
				if p.route == row.Route && p.method != http.MethodPut {
					listed := m.config.Route(p.route).RefusesAccount(p.op.Account) == ""
					some, refused = some || p.allowed, refused || !p.allowed && listed
					first = first || p.allowed && (p.method == http.MethodGet || p.route == "db")
				}
			}

			no := row.Answer == iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO
			if no {
				m.seen[row.Route+" no"]++
			}
			if row.Now != first || no == some || row.Answer == iapmeshv1.AccessAnswer_ACCESS_ANSWER_YES && refused {
				m.t.Errorf("ListAccess(%v): some probes were allowed = %t and some refused = %t, which contradicts the row %v",
					req, some, refused, row)
			}
		}
	}
}

// checkDiff checks that the preview announced every change in a probe's result. If complete is true, the
// probes cover all cases, so it also checks that no other change was announced.
func (m *predictionFixture) checkDiff(u *prober, before []probe, diff *access.Preview, complete bool) {
	for what, effects := range map[string][]access.Effect{"gain": diff.Gains, "loss": diff.Losses} {
		// The preview cannot judge a membership that takes effect only under the new configuration.
		unjudged := slices.Contains(diff.Unjudged, "requesters of TemporaryGroup/root") &&
			m.config.MayAsk(&u.Identity, "root")
		for _, route := range []string{"db", "tools", "web"} {
			listed := slices.ContainsFunc(effects, func(e access.Effect) bool {
				return e.Route == route &&
					slices.ContainsFunc(e.Users, func(a access.Affected) bool { return a.Subject == u.Subject })
			})
			changed := false
			for i, now := range u.probes {
				changed = changed ||
					now.route == route && now.allowed != before[i].allowed && now.allowed == (what == "gain")
			}
			if changed {
				m.seen[route+" "+what]++
			}
			if !unjudged && (changed && !listed || complete && listed && !changed) {
				m.t.Errorf("user %s, route %s: the probes show a %s = %t, but the preview disagrees: %+v",
					u.Email, route, what, changed, diff)
			}
		}
	}
}
