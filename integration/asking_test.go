package integration_test

import (
	"context"
	"fmt"
	"html"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/node/signin/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// accessRequestYAML defines temporary groups, and an HTTP route and an MCP route that only those groups can
// access. Ana is both a requester and an approver of the group root.
const accessRequestYAML = `
{kind: TemporaryGroup, name: root, requesters: [dev/engineering], approvers: [dev/finance, dev/engineering],
 max: 2h, webhook: {secret: chat}}
---
{kind: TemporaryGroup, name: fire, requesters: [dev/finance], self_approval: true, max: 5m, webhook: {secret: chat}}
---
{kind: TemporaryGroup, name: flood, requesters: [dev/finance, dev/engineering], self_approval: true, max: 5m,
 webhook: {secret: chat}}
---
{kind: TemporaryGroup, name: pair, requesters: [dev/engineering], approvers: [dev/finance], approvals: 2, max: 2h}
---
{kind: Route, name: admin, hosts: [echo.localhost], path: /admin, identity_providers: [dev],
 answer: {status: 200, text: welcome}, allow: [{groups: [temporary/root]}]}
---
{kind: Route, name: tools, hosts: [echo.localhost], path: /mcp, mcp: {}, identity_providers: [dev],
 upstreams: [{url: "http://127.0.0.1:1"}], allow: [{groups: [temporary/root], tools: [restart]},
 {groups: [temporary/fire, temporary/flood], tools: [douse]}]}
`

// portalUser is a signed-in user who requests or approves temporary access in a browser.
type portalUser struct {
	*mcpClient
	at *nodetest.Region
}

// pageResponse is the final response after any redirects, with its body.
type pageResponse struct {
	*http.Response
	t    *testing.T
	text string
}

func newPortalUser(t *testing.T, mesh *nodetest.Mesh, user string) portalUser {
	t.Helper()
	a := portalUser{&mcpClient{t: t, mesh: mesh, browser: mesh.Browser()}, mesh.In("eu-west")}
	mesh.Eventually(user+" signs in", func() bool {
		page, err := a.browser.SignIn(t.Context(), a.at.URL(nodetest.EchoHost, "/"), user, mesh.Password(user))
		return err == nil && page.StatusCode == http.StatusOK
	})
	return a
}

func (a portalUser) opens(address string, headers ...string) pageResponse {
	a.t.Helper()
	resp, text := a.send(a.browser.Client, http.MethodGet, address, "",
		append([]string{"Accept", "text/html"}, headers...)...)
	return pageResponse{resp, a.t, text}
}

func (a portalUser) posts(address, form string, headers ...string) pageResponse {
	a.t.Helper()
	resp, text := a.send(a.browser.Client, http.MethodPost, address, form, append([]string{"Accept", "text/html",
		"Origin", a.at.URL(nodetest.SignInHost, ""), "Content-Type", "application/x-www-form-urlencoded"},
		headers...)...)
	return pageResponse{resp, a.t, text}
}

// expect checks the response's status, and that its body contains each text. A text with the prefix "!"
// must not appear.
func (s pageResponse) expect(status int, texts ...string) pageResponse {
	s.t.Helper()
	_, body, found := strings.Cut(s.text, "</style>")
	if !found {
		body = s.text
	}

	if s.StatusCode != status {
		s.t.Fatalf("status of %s = %s, want %d: %s", s.Request.URL, s.Status, status, body)
	}

	for _, text := range texts {
		if text, missing := strings.CutPrefix(text, "!"); strings.Contains(body, text) == missing {
			s.t.Fatalf("page %s: presence of the text %q = %t, want the opposite: %s", s.Request.URL, text, missing, body)
		}
	}
	return s
}

func (s pageResponse) link(text string) string {
	s.t.Helper()
	found := regexp.MustCompile(`href="([^"]*)">` + text).FindStringSubmatch(s.expect(s.StatusCode, text).text)
	to, err := s.Request.URL.Parse(html.UnescapeString(found[1]))
	if err != nil {
		s.t.Fatal(err)
	}
	return to.String()
}

func setWebhook(t *testing.T, mesh *nodetest.Mesh, address string) {
	t.Helper()
	err := mesh.Try(func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewConfigServiceClient(c).SetSecret(ctx,
			&iapmeshv1.SetSecretRequest{Name: "chat", Value: []byte(address)}, o...)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestUserRequestsTemporaryAccessAndApproverGrantsItInPortal(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")

	messages := make(chan string, 100)
	chat := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/hook" {
			http.NotFound(w, r)
			return
		}
		text, _ := io.ReadAll(r.Body)
		messages <- string(text)
	}))
	t.Cleanup(chat.Close)

	awaitChatMessage := func(text string) (message string) {
		t.Helper()
		mesh.Eventually("the chat is told "+text, func() bool {
			if len(messages) > 0 {
				message = <-messages
			}
			return strings.Contains(message, text)
		})
		return message
	}

	setWebhook(t, mesh, chat.URL+"/hook")
	mesh.Apply(accessRequestYAML)
	ana, bob := newPortalUser(t, mesh, "ana@example.com"), newPortalUser(t, mesh, "bob@example.com")
	mallory := newPortalUser(t, mesh, "mallory@example.com")

	admin, own := ana.at.URL(nodetest.EchoHost, "/admin/x?a=1&b=%2F"), ana.at.URL(nodetest.SignInHost, "/.iapmesh/")
	form, portal := own+"access/root", own+"routes"

	// Only users who may request the group get the link, and only on routes to which the group would give
	// access.
	link := ana.opens(admin).expect(403).link("Request temporary access")
	ana.opens(admin, "Accept", "*/*").expect(403, `"request_access":"`+form+`"`)
	ana.opens(admin, "User-Agent", "kubectl/v1").expect(403, `"kind":"Status"`, "Open "+form+" to request")
	ana.callsTool("restart").expect(200, "Open "+form+" to request")
	ana.callsTool("other").expect(200, "You do not have access", "!"+form)
	ana.opens(portal+"?q=admin").expect(200, "Request temporary access")
	ana.opens(portal+"?q=billing").expect(200, "You do not have access to", "!Request temporary access")
	ana.opens(portal).expect(200, "Request root", "!fire")
	mallory.opens(admin).expect(403, "!"+form)
	mallory.opens(portal).expect(200, "!Just-in-time access")
	mallory.opens(form).expect(403, "You may not ask")
	mallory.posts(form, "reason=x").expect(403, "You may not ask")

	ana.opens(link).expect(200, "15 minutes", `selected>1 hour`, "2 hours", "!4 hours")
	ana.posts(link, "reason=x", "Origin", ana.at.URL(nodetest.EchoHost, "")).expect(403, "another site")
	ana.posts(link, "reason=%22kept&duration=3h").expect(400, `role="alert"`, `value="&#34;kept"`)
	waits := ana.posts(link, "reason=<b>confidential&duration=90m").expect(200, "Your request is waiting", "!Approve for")
	request, back := own+strings.TrimPrefix(waits.Request.URL.Path, "/.iapmesh/"), waits.Request.URL.String()
	ana.opens(link).expect(200, "Your request is waiting")
	if message := awaitChatMessage(waits.Request.URL.Path); strings.Contains(message, "confidential") {
		t.Errorf("the webhook message contains the request's confidential reason, want it left out: %s", message)
	}

	// Only an approver other than the requester can decide, and only from the request's own page.
	ana.opens(portal).expect(200, "Your request is waiting", "!awaiting your review")
	ana.posts(request, "answer=approve").expect(403)
	mallory.opens(request).expect(404, "!ana@")
	mallory.opens(request, "Accept", "*/*").expect(404)
	mallory.posts(request, "answer=approve").expect(404)
	bob.posts(request, "answer=approve", "Origin", ana.at.URL(nodetest.EchoHost, "")).expect(403, "another site")
	bob.posts(strings.Replace(request, "auth.", "echo.", 1), "answer=approve").expect(405)
	bob.opens(portal).expect(200, "awaiting your review", request, "!confidential")

	page := bob.opens(request+"?answer=approve").expect(200, "&lt;b&gt;confidential", "Approve for 1 hour 30 minutes",
		"The tools restart", `value="approve-for-15m0s"`)
	if policy := page.Header.Get("Content-Security-Policy"); !strings.Contains(policy, "frame-ancestors 'none'") {
		t.Errorf("Content-Security-Policy of the approval page = %q, want frame-ancestors 'none'", policy)
	}
	bob.posts(request, "answer=approve").expect(200, "The request from ana@example.com is approved")
	bob.posts(request, "answer=refuse").expect(409, "Nothing was changed", "is approved", "End this access now")
	bob.opens(own+"requests/"+strings.ToUpper(path.Base(request))).expect(200, "is approved")

	// After approval, Ana's page redirects back to the application, and never to another site.
	if to := ana.opens(back).expect(200, "You have access").Header.Get("Refresh"); to != "1; url="+admin {
		t.Errorf("Refresh header of the approved request's page = %q, want a redirect to %s", to, admin)
	}

	for _, rd := range []string{"https://evil.example/", "//evil.example/", "https://echo.localhost@evil.example/",
		`https://echo.localhost/\evil.example`, "javascript:evil", "/evil"} {
		page := ana.opens(request+"?rd="+url.QueryEscape(rd)).expect(200, "You have access", "!evil")
		if to := page.Header.Get("Refresh"); to != "" {
			t.Errorf("with rd=%s, the Refresh header = %q, want no redirect", rd, to)
		}
	}

	ana.opens(admin).expect(200, "welcome")
	ana.posts(request, "answer=withdraw").expect(200, "This request was withdrawn", "If a proxy is cut off")
	ana.opens(admin).expect(403)

	bob.opens(own+"access/fire").expect(200, "This is for emergencies", "selected>5 minutes")
	bob.posts(own+"access/fire", "reason=smoke").expect(200, "You have access", "nobody: emergency access")
	awaitChatMessage("EMERGENCY ACCESS: bob")

	// Users who are alerted about an emergency access can read its request, but not change it. Other users
	// cannot tell whether it exists.
	flood := bob.posts(own+"access/flood", "reason=water").expect(200, "End this access").Request.URL.String()
	ana.opens(flood).expect(200, "water", "!End this access")
	ana.posts(flood, "answer=withdraw").expect(403, "only read")
	for _, address := range []string{flood, flood[:len(flood)-24], own + "requests/" + strings.Repeat("0", 32)} {
		mallory.opens(address).expect(404, "everyone who can request the group", "in the console", "!water", "!flood")
	}
	bob.opens(flood[:len(flood)-24]).expect(200, "You have access")

	// The first of two required approvals grants no access, but the duration that it approves is kept.
	pair := ana.posts(own+"access/pair", "reason=both").expect(200, "Two people must").Request.URL.String()
	bob.posts(pair, "answer=approve-for-1h", "Accept", "application/json").expect(200, `"first_approval_seconds":3600`)
	bob.posts(pair, "answer=approve-for-30m", "Accept", "application/json").expect(200, `"first_approval_seconds":1800`)
	bob.posts(pair, "answer=approve-for-15m0s").expect(200, "You have approved", "!Approve for",
		"15 minutes<small>Instead of the requested 1 hour")
	bob.posts(pair, "answer=approve").expect(200, "For 15 minutes. It needs one more")
	bob.opens(portal).expect(200, "!awaiting your review")
	ana.opens(pair).expect(200, "is waiting for a second approver")
	bob.posts(pair, "answer=refuse&reason=<i>later").expect(200)
	ana.opens(pair).expect(200, "This request was refused", "&lt;i&gt;later")

	// A webhook that fails does not lose the request.
	setWebhook(t, mesh, chat.URL+"/gone")
	second := ana.posts(form, "reason=again").expect(200, "Your request is waiting").Request.URL.String()
	mesh.Eventually("the mesh's status warns that the webhook returned 404", func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings, func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_WEBHOOK && strings.Contains(w.Text, "404")
		})
	})
	bob.posts(second, "answer=refuse").expect(200, "This request was refused")
}

func TestPortalAndConsoleShowDurationOfFirstApproval(t *testing.T) {
	t.Parallel()
	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.SetConsoleRoles("viewers: [dev/finance]")
	mesh.Apply(`{kind: TemporaryGroup, name: pair, requesters: [dev/engineering], max: 2h, approvals: 2,
  approvers: [dev/finance]}`)
	ana, bob := newPortalUser(t, mesh, "ana@example.com"), newPortalUser(t, mesh, "bob@example.com")
	own := ana.at.URL(nodetest.SignInHost, "/.iapmesh/")

	request := ana.posts(own+"access/pair", "reason=x&duration=2h").expect(200).Request.URL
	bob.posts(request.String(), "answer=approve-for-30m").expect(200, "You have approved")

	address := bob.at.Console("/access/requests/" + path.Base(request.Path))
	page := readPage(must.Get(bob.browser.SignIn(t.Context(), address, "bob@example.com",
		mesh.Password("bob@example.com"))))
	if !strings.Contains(page.text, "30 minutes granted by the first approver") {
		t.Errorf("console page of the request: status %s, text %q; want \"30 minutes granted by the first approver\"",
			page.Status, page.text)
	}

	// The mesh has no third user with a group. Without the need for a second approver, bob's portal lists the
	// request again.
	mesh.Apply(`{kind: TemporaryGroup, name: pair, requesters: [dev/engineering], max: 2h, approvers: [dev/finance]}`)
	bob.opens(own+"routes").expect(200, "has approved it for 30 minutes")
}

// callsTool calls an MCP tool with the browser's session token as a bearer token, as a script would.
func (a portalUser) callsTool(name string) pageResponse {
	a.t.Helper()
	address := a.at.URL(nodetest.EchoHost, "/mcp")
	cookie, _ := a.browser.Cookie(address, session.CookieName)
	resp, text := a.send(a.mesh.Browser().Client, http.MethodPost, address,
		fmt.Sprintf(`{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":%q}}`, name),
		"Content-Type", "application/json", "Authorization", "Bearer "+cookie.Value)
	return pageResponse{resp, a.t, text}
}

// A leader that loses its quorum may have the approval in its Raft log, and commit it when the other nodes
// return. The page must therefore not say that the approval failed.
func TestApprovalDuringQuorumLossIsNotReportedAsFailed(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	mesh.Apply(`{kind: TemporaryGroup, name: root, requesters: [dev/engineering], approvers: [dev/finance], max: 2h}`)
	ana, bob := newPortalUser(t, mesh, "ana@example.com"), newPortalUser(t, mesh, "bob@example.com")
	form := ana.at.URL(nodetest.SignInHost, "/.iapmesh/access/root")
	request := ana.posts(form, "reason=x").expect(200, "Your request is waiting").Request.URL.String()
	bob.opens(request).expect(200, "Approve for")

	mesh.In("us-east").Stop()
	mesh.In("ap-south").Stop()

	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, request, strings.NewReader("answer=approve"))
	if err != nil {
		t.Fatal(err)
	}

	req.Header.Set("Origin", bob.at.URL(nodetest.SignInHost, ""))
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	resp, err := bob.browser.Client.Do(req) // bob.posts would retry
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(resp.Body)
	pageResponse{resp, t, string(text)}.expect(503, "could not be confirmed", "may still take effect", "!action failed")
}
