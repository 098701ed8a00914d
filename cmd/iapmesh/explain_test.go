package main

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// requestID checks the status of a response, and returns its request ID.
func requestID(t *testing.T, resp *http.Response, status int) string {
	t.Helper()
	defer resp.Body.Close()
	if resp.StatusCode != status {
		t.Fatalf("status of %s = %s, want %d", resp.Request.URL, resp.Status, status)
	}
	return resp.Header.Get("X-Request-Id")
}

// billingFor returns the mesh's configuration with different policies for the route billing. It also
// removes max_staleness, because tests can be slow.
func billingFor(mesh *nodetest.Mesh, policies string) string {
	return strings.Replace(mesh.Configuration(), "max_staleness: 3s\nallow: [{groups: [dev/finance]}]", policies, 1)
}

// viewer returns a CLI for an administrator with the read-only viewer role.
func (c *commandLine) viewer() *commandLine {
	c.t.Helper()
	path := filepath.Join(c.t.TempDir(), "viewer.json")
	if _, status := c.run("issue", "admin", "vera", "--wait", "--role", "viewer", "--profile-out", path); status != 0 {
		c.t.Fatal("issue admin failed to create a viewer profile")
	}
	return &commandLine{c.t, c.mesh, path}
}

func TestExplainUsesPoliciesInForceAtRequestTime(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	mesh.Apply(billingFor(mesh, "allow: [{groups: [dev/finance]}, {groups: [dev/auditors], methods: read}]\n"+
		"deny: [{paths: [/admin/]}]"))
	cli, eu := newCommandLine(t, mesh).viewer(), mesh.In("eu-west")

	ana, bob := eu.SignIn("ana@example.com"), eu.SignInAt("bob@example.com", nodetest.FinanceHost)
	refused := requestID(t, ana.Visit(eu, nodetest.FinanceHost, "/invoices"), http.StatusForbidden)
	allowed := requestID(t, bob.Visit(eu, nodetest.FinanceHost, "/invoices"), http.StatusOK)
	forbidden := requestID(t, bob.Visit(eu, nodetest.FinanceHost, "/admin/users"), http.StatusForbidden)

	const same = "the request gets the same decision"
	cli.eventually([]string{"ana@example.com was denied access to billing: not in the group finance\n", same,
		"It would still be refused now", "in group dev/finance  groups dev/engineering  no",
		"add them to dev/finance"}, "explain", refused[:8])

	mesh.Apply(billingFor(mesh, "allow: [{groups: [dev/auditors]}]"))
	mesh.Apply(billingFor(mesh, "allow: [{emails: [ana@example.com]}]"))
	cli.eventually([]string{"ana@example.com was denied access to billing: not in the group finance\n", same,
		"Now it would be allowed: with e-mail address ana@example.com.", "in force from "}, "explain", refused)
	cli.eventually([]string{"bob@example.com was allowed to access billing: in the group finance\n", same,
		"Now it would be refused: allowed only with e-mail address ana@example.com."}, "explain", allowed)

	var e access.Explanation
	out := cli.eventually([]string{same}, "explain", forbidden, "-o", "json")
	if err := json.Unmarshal([]byte(out), &e); err != nil || e.Cause != access.ByPolicy || e.Allowed ||
		e.Headline != "bob@example.com was denied access to billing: billing!0 forbids it (at path /admin)" ||
		len(e.Rules) != 3 || e.Record.Path != "/admin/users" {
		t.Errorf("explain -o json: error %v, output %s; want a denial of /admin/users by billing!0, with 3 rules", err, out)
	}

	for id, want := range map[string]int{"0000000000": 1, refused[:7]: 2} {
		if _, status := cli.run("explain", id); status != want {
			t.Errorf("explain %s: exit status = %d, want %d", id, status, want)
		}
	}

	session := e.Record.Actor.SessionID
	cli.eventually([]string{allowed, forbidden, `"kind":"groups"`}, "query", "audit", "--session", session[:8], "-o", "json")

	// The refused request can also be found by an ID prefix, the user, or its path and source.
	for _, args := range [][]string{{refused[:8]}, {"--request", refused[:8]}, {"ana@example.com"},
		{"--path", "/invoices", "--source", "127.0.0.0/8", "--decision", "deny"}} {
		out := cli.eventually([]string{refused}, append([]string{"query", "audit", "-o", "json"}, args...)...)
		if strings.Contains(out, allowed) || strings.Contains(out, forbidden) {
			t.Errorf("query audit %v also found bob's requests, want only ana's: %s", args, out)
		}
	}
}

func TestExplainDescribesFailuresThatInvolvedNoPolicy(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	far := mesh.AddNode("us-east", "proxy")
	cli, eu := newCommandLine(t, mesh), mesh.In("eu-west")
	mesh.Apply("kind: Route\nname: gone\nhosts: [echo.localhost]\npath: /gone\n" +
		"upstreams: [{url: http://127.0.0.1:1}]\nallow: [{anyone: true}]")
	ana, bob := eu.SignIn("ana@example.com"), far.SignInAt("bob@example.com", nodetest.FinanceHost)

	const nothing = "No policy was involved in this response"
	want := map[string][]string{
		requestID(t, ana.Visit(eu, "localhost", "/x"), http.StatusNotFound): {"No route matches localhost/x\n", nothing},
		requestID(t, ana.Visit(eu, nodetest.EchoHost, "/gone"), http.StatusBadGateway): {
			"was allowed to access gone, but the request failed: ", "connection refused", "the same decision"},
		requestID(t, ana.Visit(eu, nodetest.SignInHost, "/.iapmesh/callback?state=x&code=y"), http.StatusBadRequest): {
			"Somebody could not sign in: ", "the state is not valid", nothing},
		requestID(t, mesh.Program("script", "").Post(eu, nodetest.EchoHost, "/form"), http.StatusUnauthorized): {
			"A user could not access echo: not signed in\n", nothing},
	}

	mesh.Revoke(ana)
	want[requestID(t, ana.Post(eu, nodetest.EchoHost, "/form"), http.StatusUnauthorized)] = []string{
		"ana@example.com could not access echo: their session was revoked\n", nothing}

	mesh.Cut("us-east")
	mesh.Eventually("the view of us-east is too old", func() bool {
		return bob.Poll(far, nodetest.FinanceHost, "/") == http.StatusServiceUnavailable
	})
	want[requestID(t, bob.Visit(far, nodetest.FinanceHost, "/"), http.StatusServiceUnavailable)] = []string{
		"bob@example.com could not access billing: the view on us-east-1 was stale\n", "the same decision",
		"Now it would be allowed: in the group finance."}
	mesh.Heal("us-east")

	for id, texts := range want {
		cli.eventually(texts, "explain", id)
	}
}

func TestDiffReportsUsersWhoGainOrLoseAccess(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	mesh.Apply(billingFor(mesh, "allow: [{groups: [dev/finance]}]"))
	cli, eu := newCommandLine(t, mesh).viewer(), mesh.In("eu-west")
	ana, bob := eu.SignIn("ana@example.com"), eu.SignInAt("bob@example.com", nodetest.FinanceHost)
	requestID(t, ana.Visit(eu, nodetest.FinanceHost, "/invoices"), http.StatusForbidden)
	requestID(t, bob.Visit(eu, nodetest.FinanceHost, "/invoices"), http.StatusOK)

	file := filepath.Join(t.TempDir(), "mesh.yaml")
	if err := os.WriteFile(file, []byte(billingFor(mesh, "allow: [{groups: [dev/engineering], methods: read}]")), 0o600); err != nil {
		t.Fatal(err)
	}

	cli.eventually([]string{"-      - dev/finance",
		"This change grants access to billing for 1 user and removes access to billing for 1 user\n",
		"in group dev/engineering, but only with method GET or HEAD or OPTIONS", "anybody in dev/engineering",
		"ana@example.com (1 recorded request, the last at ", "anybody in dev/finance", "bob@example.com (2 recorded requests",
		"and against 3 recorded requests."}, "diff", "-f", file)

	var got struct{ Access access.Preview }
	out := cli.eventually(nil, "diff", "-f", file, "--requests", "0", "-o", "json")
	if err := json.Unmarshal([]byte(out), &got); err != nil || got.Access.Requests != 0 || len(got.Access.Losses) != 1 ||
		got.Access.Losses[0].Users[0].Name != bob.User {
		t.Errorf("diff with --requests 0: error %v, output %s; want no requests replayed and one loss, for bob", err, out)
	}

	cli.eventually([]string{"billing  billing.localhost  http://", "1 healthy  in group dev/finance\n"}, "get", "routes")
}

func TestTimeoutAppliesToWholeDiffCommand(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	file := filepath.Join(t.TempDir(), "mesh.yaml")
	if err := os.WriteFile(file, []byte("{kind: Zone, name: z}"), 0o600); err != nil {
		t.Fatal(err)
	}

	var out strings.Builder
	profile := newCommandLine(t, nodetest.Start(t, "eu-west")).profile
	status := run(t.Context(), []string{"diff", "-f", file, "--timeout", "1ns", "--profile", profile},
		strings.NewReader(""), &out, &out)
	if status == 0 || !strings.Contains(out.String(), "not finished within 1ns") {
		t.Errorf("exit status = %d, want a failure with \"not finished within 1ns\"; output: %s", status, &out)
	}
}
