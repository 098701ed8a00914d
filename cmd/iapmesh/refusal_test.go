package main

import (
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

var requestOnPage = regexp.MustCompile(`<span class="copy"><code>([0-9a-f]{32})<`)

// A user sends a screenshot of an error page. The request ID on it must tell the administrator who was
// refused, where and why.
func TestRequestIDOnErrorPageFindsAuditRecordWithReason(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	cli, eu := newCommandLine(t, mesh), mesh.In("eu-west")
	ana := eu.SignIn("ana@example.com")
	mesh.Apply(strings.Replace(mesh.Configuration(), "allow: [{authenticated: true}]",
		"allow: [{authenticated: true}]\n---\nkind: Route\nname: gone\nhosts: [echo.localhost]\n"+
			"path: /gone\nupstreams: [{url: http://127.0.0.1:1}]\nallow: [{anyone: true}]", 1))

	attempt := ana.BeginSignIn(eu)
	stranger := "a user who is not signed in was refused at "
	pages := map[string]struct{ host, path, want string }{
		"not in the group": {nodetest.FinanceHost, "/invoices",
			"ana@example.com was refused at GET billing.localhost/invoices: default deny; billing#0 would " +
				"allow it in group dev/finance"},
		"a provider that refuses": {nodetest.SignInHost, "/.iapmesh/callback?error=access_denied&error_description=" +
			"not+assigned%1b%5b31m%0ahere&state=" + attempt, `refused at the sign-in to auth.localhost: ` +
			`provider dev answered access_denied: not assigned\u001b[31m\nhere`},
		"another browser": {nodetest.SignInHost, "/.iapmesh/callback?code=x&state=" + strings.Repeat("7", 8) +
			strings.Repeat("A", 26), "this browser did not begin this sign-in"},
		"a steering path":    {nodetest.FinanceHost, "/a%1b%5b2J", "GET billing.localhost/a%1b%5b2J: This request is not valid"},
		"unknown host":       {"localhost", "/", stranger + "GET localhost/: "},
		"unspeakable path":   {nodetest.EchoHost, "/a%00b", "ana@example.com was refused at GET echo.localhost/a%00b"},
		"no such page":       {nodetest.EchoHost, "/.iapmesh/x", stranger + "GET echo.localhost/.iapmesh/x: "},
		"application down":   {nodetest.EchoHost, "/gone", "connection refused"},
		"wrong state":        {nodetest.SignInHost, "/.iapmesh/callback?state=x&code=y", "the state is not valid"},
		"a ticket":           {nodetest.EchoHost, "/.iapmesh/handoff?ticket=x", "this mesh did not encrypt it"},
		"a request":          {nodetest.SignInHost, "/.iapmesh/sign_in?request=x", stranger},
		"a foreign address":  {nodetest.EchoHost, "/.iapmesh/sign_in?rd=//evil.example.com/", stranger},
		"an unknown purpose": {nodetest.SignInHost, "/.iapmesh/sign_in?provider=x", stranger},
	}

	ids := map[string]string{}
	for name, tc := range pages {
		page := ana.Visit(eu, tc.host, tc.path)
		body, err := io.ReadAll(page.Body)
		id := requestOnPage.FindSubmatch(body)
		if err != nil || page.StatusCode < http.StatusBadRequest || id == nil {
			t.Errorf("%s: status %s, read error %v; want an error page with a request ID, got: %s",
				name, page.Status, err, body)
			continue
		}
		ids[name] = string(id[1])
	}

	for name, id := range ids {
		out := cli.eventually(nil, "query", "audit", "--request", id)
		if first, _, _ := strings.Cut(out, "\n"); !strings.Contains(first, pages[name].want) {
			t.Errorf("%s: want %q in the first line of the audit query, got: %s", name, pages[name].want, out)
		}
		if name == "not in the group" && !strings.Contains(out, ": 1 that no policy names.\n") {
			t.Errorf("%s: want a line about the user's groups in the audit query, got: %s", name, out)
		}
	}
}
