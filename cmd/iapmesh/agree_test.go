package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func pick(r *rand.Rand, of ...string) string { return of[r.IntN(len(of))] }

// rootPaths maps each route that randomConfiguration changes to its path prefix.
var rootPaths = map[string]string{"billing": "/", "admin": "/admin"}

// randomConfiguration returns a configuration with random rules for the routes billing and admin, which
// share a host and an application.
func randomConfiguration(r *rand.Rand, mesh *nodetest.Mesh) string {
	docs := strings.Split(mesh.Configuration(), "\n---\n") // the documents are Settings, the identity provider, echo and billing
	_, rest, _ := strings.Cut(docs[2], "{url: ")
	app, _, _ := strings.Cut(rest, "}")

	route := func(name, host, path, region string) string {
		return fmt.Sprintf("kind: Route\nname: %s\ntitle: Title-of-%[1]s\nhosts: [%s]\npath: %s\n"+
			"upstreams: [{url: %s, region: %s}]\n", name, host, path, app, region)
	}

	docs = append(docs[:3], strings.Replace(docs[1], "name: dev\nscim_token: {secret: dev-client}", "name: other", 1),
		route("far", nodetest.EchoHost, "/far", "us-east"), route("near", nodetest.EchoHost, "/near", "eu-west"))
	for _, name := range []string{"billing", "admin"} {
		docs = append(docs, route(name, nodetest.FinanceHost, rootPaths[name], pick(r, "eu-west", "us-east"))+
			fmt.Sprintf("identity_providers: [%s]\nallow: [%s]\n%s\n%s\n", pick(r, "dev", "dev", "dev, other", "other"),
				pick(r, "{anyone: true}", "{authenticated: true}", "{emails: [ana@example.com]}",
					"{authenticated: true, methods: read}"),
				pick(r, "", "deny: [{anyone: true, paths: ["+strings.TrimSuffix(rootPaths[name], "/")+"/x/]}]",
					"deny: [{emails: [bob@example.com]}]"),
				pick(r, "", "exact_paths: true", "allow_paths: [encoded_slash, semicolon]",
					"assertion: {claim_headers: {Impersonate-User: email}}")))
	}

	return strings.Join(append(docs, fmt.Sprintf("kind: Policy\nname: p\ncedar: |\n  @id(\"p\") forbid (principal, "+
		"action, resource == Route::%q) when { %s };\n", pick(r, "billing", "admin"),
		pick(r, `context.session.region == Region::"eu-west"`, `context.session.region == Region::"us-east"`,
			`context.http.path like "*;*"`))), "\n---\n")
}

// caller is a signed-in user, with the requests that they send under each configuration.
type caller struct {
	*nodetest.Session
	client  *http.Client
	blocked bool
	probes  []probe
}

// probe is a request, with the status and request ID of its latest response.
type probe struct {
	method, path string
	status       int
	id           string
}

func (p probe) allowed() bool { return p.status < http.StatusBadRequest }

// decided reports whether the audit log has a decision about the request.
func (p probe) decided() bool { return p.allowed() || p.status == http.StatusForbidden }

// consistencyChecker compares the output of CLI commands with the actual behavior of a mesh's proxies.
type consistencyChecker struct {
	*commandLine
	entry *nodetest.Region
	file  string // path of the current configuration
	seen  map[string]int
}

// TestPolicyCommandsPredictProxyDecisions applies random configurations to a mesh of two regions. It checks that the
// policy, explain, diff and access commands predict what the proxies do.
func TestPolicyCommandsPredictProxyDecisions(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	r := rand.New(rand.NewPCG(24, 11))
	mesh := nodetest.Start(t, "eu-west")
	mesh.AddNode("us-east", "proxy")
	a := &consistencyChecker{commandLine: newCommandLine(t, mesh), entry: mesh.In("eu-west"),
		file: filepath.Join(t.TempDir(), "mesh.yaml"), seen: map[string]int{}}

	callers := []*caller{a.signIn(r, "ana"), a.signIn(r, "bob"), a.signIn(r, "mallory")}
	mesh.Block(callers[2].Subject)
	callers[2].blocked = true

	for range 10 {
		yaml := randomConfiguration(r, mesh)
		a.write(a.file, yaml)
		var diff struct{ Access access.Preview }
		a.decode(&diff, "diff", "-f", a.file)
		mesh.Apply(yaml)

		for _, c := range callers {
			before := slices.Clone(c.probes)
			for i := range c.probes {
				a.send(c, &c.probes[i])
				a.checkPolicyCommands(c, c.probes[i])
				a.checkExplain(c, before[i], c.probes[i])
			}
			a.checkDiff(c, before, &diff.Access)
			a.checkAccessAndPortal(c)
		}

		if t.Failed() {
			t.Fatalf("the checks failed with this configuration:\n%s", yaml)
		}

		for _, c := range callers { // wait for the audit records, which the next diff reads
			for _, p := range c.probes {
				mesh.Eventually("the audit log has the request", func() bool {
					return !p.decided() || len(mesh.Records(&iapmeshv1.QueryRequest{RequestId: p.id})) > 0
				})
			}
		}
	}

	for _, what := range []string{"200", "400", "401", "403", "gain", "loss", "explain same", "explain different"} {
		if a.seen[what] == 0 {
			t.Errorf("the random cases never covered %q, want at least one; counts: %v", what, a.seen)
		}
	}
}

func (a *consistencyChecker) signIn(r *rand.Rand, name string) *caller {
	c := &caller{Session: a.entry.SignIn(name + "@example.com")}
	_ = c.Visit(a.entry, nodetest.FinanceHost, "/").Body.Close() // obtains the session cookie for that host
	c.client = c.Client(func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", a.entry.Config().Listen.Proxy)
	})
	c.client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

	c.probes = []probe{{method: "GET", path: "/"}, {method: "GET", path: "/admin"}, {method: "GET", path: "/a;b"}}
	for range 3 {
		c.probes = append(c.probes, probe{method: pick(r, "GET", "POST"), path: pick(r, "/x/y", "/X/y", "/Admin",
			"/admin.json", "/%61dmin", "/admin%2Fa", "/x%2Fy", "/admin;b", "/a//b", "/a/../admin")})
	}

	a.eventually(nil, "access", c.User) // wait until the control nodes know the user
	return c
}

func (a *consistencyChecker) write(file, text string) {
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		a.t.Fatal(err)
	}
}

// decode runs a command with -o json and decodes its output. It ignores the exit status, because some
// commands print a result and then exit with a non-zero status.
func (a *consistencyChecker) decode(into any, args ...string) {
	a.t.Helper()
	if out, _ := a.run(append(args, "-o", "json")...); json.Unmarshal([]byte(out), into) != nil {
		a.t.Fatalf("command %q printed %q, want valid JSON", args, out)
	}
}

// fetch repeats a request until the response is not a server error.
func (a *consistencyChecker) fetch(c *caller, method, host, path string) (resp *http.Response, body []byte) {
	a.mesh.Eventually("an answer to "+host+path, func() bool {
		req, err := http.NewRequestWithContext(a.t.Context(), method, a.entry.URL(host, path), nil)
		if err != nil {
			a.t.Fatal(err)
		}
		if resp, err = c.client.Do(req); err != nil {
			return false
		}
		defer resp.Body.Close()
		body, err = io.ReadAll(resp.Body)
		return err == nil && resp.StatusCode < http.StatusInternalServerError
	})
	return resp, body
}

func (a *consistencyChecker) send(c *caller, p *probe) {
	resp, _ := a.fetch(c, p.method, nodetest.FinanceHost, p.path)
	p.status, p.id = resp.StatusCode, resp.Header.Get("X-Request-Id")
	a.seen[fmt.Sprint(p.status)]++
}

// checkPolicyCommands compares `explain policy` and `test policy` with the proxy's response. These commands
// work offline and know of no blocks, so a blocked user is treated as anonymous.
func (a *consistencyChecker) checkPolicyCommands(c *caller, p probe) {
	args := []string{"explain", "policy", "-f", a.file, "-o", "json", "--region", "eu-west", "--method", p.method,
		"--url", "https://" + nodetest.FinanceHost + p.path}
	who := "anonymous: true"
	if !c.blocked {
		args, who = append(args, "--subject", c.Subject, "--email", c.User), "user: u"
	}

	var why policy.Explanation
	out, _ := a.run(args...)
	if err := json.Unmarshal([]byte(out), &why); (err != nil) != (p.status == http.StatusBadRequest) ||
		why.Decision.Allow != p.allowed() {
		a.t.Errorf("user %s: the proxy's response %+v disagrees with explain policy: %s", c.User, p, out)
	}

	tests := a.file + ".tests"
	a.write(tests, fmt.Sprintf("users: {u: {subject: %s, email: %s}}\ntests: [{name: t, expect: %s, request: {%s, "+
		"%s: 'https://billing%s', region: eu-west}}]", c.Subject, c.User,
		map[bool]string{true: "allow", false: "deny"}[p.allowed()], who, p.method, p.path))
	if out, status := a.run("test", "policy", "-f", a.file, "-t", tests); status != 0 {
		a.t.Errorf("user %s: the proxy's response %+v disagrees with test policy: %s", c.User, p, out)
	}
}

// checkExplain runs `explain` for a request that was made under the previous configuration. Its verdict on
// the current configuration must match the response that the same request got just now.
func (a *consistencyChecker) checkExplain(c *caller, then, now probe) {
	if then.id == "" || !then.decided() || now.status == http.StatusBadRequest {
		return
	}

	var e access.Explanation
	a.decode(&e, "explain", then.id)
	if e.Record.Actor.Subject == "" && !c.blocked { // the route did not accept the user's provider, and served them anonymously
		return
	}

	a.seen["explain "+string(e.Today.Result)]++
	// Compare with the record's decision, not with the earlier response, because the second proxy's record may
	// not have arrived yet.
	want := map[bool]access.Result{true: access.Same, false: access.Different}[e.Allowed == now.allowed()]
	if e.Again.Result != access.Same || e.Today.Result != want {
		a.t.Errorf("request %+v now gets status %d, which disagrees with explain: %s. %s %s",
			then, now.status, e.Headline, e.Again.Text, e.Today.Text)
	}
}

// checkDiff checks that `diff` announced every response that changed, and no others.
func (a *consistencyChecker) checkDiff(c *caller, before []probe, diff *access.Preview) {
	for what, effects := range map[string][]access.Effect{"gain": diff.Gains, "loss": diff.Losses} {
		listed, requests := c.blocked && len(effects) > 0, 0 // a blocked user counts as "anyone"
		for _, e := range effects {
			for _, u := range e.Users {
				if u.Subject == c.Subject {
					listed, requests = true, requests+u.Requests
				}
			}
		}

		possible := false
		for i, now := range c.probes {
			then := before[i]
			if then.id == "" || then.status == http.StatusBadRequest || now.status == http.StatusBadRequest {
				possible = true // the preview does not evaluate which paths a route accepts
			} else if then.allowed() != now.allowed() && now.allowed() == (what == "gain") {
				possible = true
				if a.seen[what]++; !listed {
					a.t.Errorf("user %s: request %+v now gets status %d, but diff lists no %s: %+v",
						c.User, then, now.status, what, diff)
				}
			}
		}

		if requests > 0 && !possible {
			a.t.Errorf("user %s: no request shows a %s, but diff lists one: %+v", c.User, what, diff)
		}
	}
}

func (a *consistencyChecker) checkAccessAndPortal(c *caller) {
	var list iapmeshv1.ListAccessResponse
	if err := protojson.Unmarshal([]byte(a.eventually(nil, "access", c.User, "-o", "json")), &list); err != nil {
		a.t.Fatal(err)
	}

	_, portal := a.fetch(c, "GET", nodetest.SignInHost, "/.iapmesh/routes")
	for route, path := range rootPaths {
		p := c.probes[slices.IndexFunc(c.probes, func(p probe) bool { return p.path == path })]
		row := list.Access[slices.IndexFunc(list.Access, func(a *iapmeshv1.Access) bool { return a.Route == route })]
		if row.Now != p.allowed() || p.allowed() && row.Answer == iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO ||
			!p.allowed() && row.Answer == iapmeshv1.AccessAnswer_ACCESS_ANSWER_YES {
			a.t.Errorf("user %s: the proxy's response %+v disagrees with the access command: %v", c.User, p, row)
		}
		// A blocked user gets no portal.
		if listed := strings.Contains(string(portal), "Title-of-"+route); listed != (p.allowed() && !c.blocked) {
			a.t.Errorf("user %s: the proxy's response %+v disagrees with the portal, where the route is listed = %t",
				c.User, p, listed)
		}
	}
}
