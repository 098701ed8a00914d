package integration_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"net/url"
	"path"
	"strings"
	"testing"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const overseenYAML = `
{kind: TemporaryGroup, name: root, requesters: [dev/engineering], approvers: [dev/finance], max: 2h}
---
{kind: TemporaryGroup, name: fire, requesters: [dev/engineering], self_approval: true, max: 1h, webhook: {secret: chat}}
---
{kind: Route, name: admin, hosts: [echo.localhost], path: /admin, identity_providers: [dev],
 answer: {status: 200, text: welcome}, allow: [{groups: [temporary/root, temporary/fire]}]}`

// signInToConsole signs a user in to the console.
func (a portalUser) signInToConsole(user string) {
	a.mesh.Eventually(user+" signs in at the console", func() bool {
		page, err := a.browser.SignIn(a.t.Context(), a.at.Console("/keys"), user, a.mesh.Password(user))
		return err == nil && page.StatusCode == http.StatusOK
	})
}

// awaitPage reloads a page until it contains the first text. It then requires status 200 and checks all
// texts; a text with the prefix "!" must not appear.
func (a portalUser) awaitPage(address string, texts ...string) (page pageResponse) {
	a.t.Helper()
	a.mesh.Eventually(address+" says "+texts[0], func() bool {
		page = a.opens(address)
		return strings.Contains(page.text, texts[0])
	})
	return page.expect(http.StatusOK, texts...)
}

func inactiveMemberships(t *testing.T, mesh *nodetest.Mesh) map[string]string {
	t.Helper()
	var list *iapmeshv1.ListMembershipsResponse
	err := mesh.Try(func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
		list, err = iapmeshv1.NewMembershipServiceClient(c).ListMemberships(ctx,
			&iapmeshv1.ListMembershipsRequest{}, o...)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return list.Inactive
}

func TestConsoleShowsAndEndsTemporaryAccess(t *testing.T) {
	t.Parallel()
	chat := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	t.Cleanup(chat.Close)
	mesh := nodetest.StartWithConsole(t, "eu-west")
	setWebhook(t, mesh, chat.URL)
	mesh.Apply(overseenYAML)
	ana, bob := newPortalUser(t, mesh, "ana@example.com"), newPortalUser(t, mesh, "bob@example.com")
	ana.signInToConsole("ana@example.com")
	console, own := ana.at.Console, ana.at.URL(nodetest.SignInHost, "/.iapmesh/")
	app := func(path string) string { return ana.at.URL(nodetest.EchoHost, path) }

	// An access review counts the users who can activate temporary access.
	ana.awaitPage(console("/access/route/admin"), "0 of 2 known users can access admin. 1 can activate temporary access immediately",
		"Nobody: the user takes it", "1 of dev/finance")
	ana.opens(console("/access")).expect(http.StatusOK, "1 can self-approve")
	ana.opens(console("/access/requests")).expect(http.StatusOK, "0 users have temporary access", "temporary/fire")

	// The alert for an emergency access shows its reason, and links to everything that was done with that
	// access.
	ana.opens(app("/before")).expect(http.StatusOK)
	fire := path.Base(ana.posts(own+"access/fire", "reason=<i>smoke&duration=5m").expect(http.StatusOK).Request.URL.Path)
	ana.awaitPage(app("/admin/during"), "welcome")
	link := ana.awaitPage(console("/"), "&lt;i&gt;smoke").link("Show the request and its activity")
	ana.awaitPage(link, "/admin/during", "&lt;i&gt;smoke", "activated without approval", "!/before")
	end := console("/access/requests/" + fire + "/end")
	ana.opens(link).expect(http.StatusOK, fire+`/end">End membership…`, "!end-membership")
	ana.opens(end).expect(http.StatusOK, "End the membership of ana@example.com in temporary/fire?")
	ana.posts(end, "do=end-membership&reason=false+alarm&value="+fire, "Origin", console("")).expect(http.StatusOK, "Withdrawn")
	ana.opens(end).expect(http.StatusOK, "neither active nor pending", "!end-membership")
	ana.awaitPage(link, "false alarm")
	ana.opens(app("/afterwards")).expect(http.StatusOK)
	ana.awaitPage(console("/audit"), "/afterwards")
	ana.opens(link).expect(http.StatusOK, "/admin/during", "!/afterwards")
	again := ana.posts(own+"access/fire", "duration=5m&reason=more+smoke"+strings.Repeat("%E8%AA%9E", 490)).expect(http.StatusOK).Request.URL.String()
	ana.awaitPage(console("/"), "They did so 2 times", "more smoke")
	ana.posts(again, "answer=withdraw").expect(http.StatusOK)
	ana.awaitPage(console("/access/providers"), "Answers", "1 identity provider")

	// A membership that grants no access is shown as inactive, in the console, the API and the portal.
	id := requestAndApprove(ana, bob, "1h")
	bob.awaitPage(own+"routes", "Access in the groups that you approve", "requests/"+id)
	ana.opens(own+"routes").expect(http.StatusOK, "!Access in the groups that you approve")
	extension := requestAndApprove(ana, bob, "5m")
	bob.awaitPage(own+"routes", "Access in the groups that you approve", "requests/"+extension, "!requests/"+id)
	ana.awaitPage(console("/access/requests"), "1 user has temporary access", "approved by bob@example.com", "!Inactive")
	for yaml, why := range map[string]string{
		strings.Replace(overseenYAML, "[dev/engineering]", "[dev/nobody]", 1): "no longer among",
		strings.Replace(overseenYAML, "temporary/root, ", "", 1):              "no route names the group",
	} {
		mesh.Apply(yaml)
		ana.awaitPage(console("/access/requests"), why, "Inactive", "0 users have temporary access")
		if got := inactiveMemberships(t, mesh); !strings.Contains(got[id], why) || got[extension] != got[id] || len(got) != 2 {
			t.Errorf("inactive memberships = %q, want both memberships, with the reason %q", got, why)
		}
		ana.opens(own+"requests/"+id).expect(http.StatusOK, why, "gives you no access", "!You have access")
		bob.opens(own+"requests/"+id).expect(http.StatusOK, "!has access")
		ana.opens(own+"routes").expect(http.StatusOK, "!You are a member until")
	}
	mesh.Apply(overseenYAML)
	ana.awaitPage(app("/admin"), "welcome")

	// Blocking an approver lists the memberships that the approver granted, and offers to end them.
	block := console("/sessions/block?user=bob@example.com")
	blockPage := ana.opens(block).expect(http.StatusOK, "1 membership that it approved or extended stays: ana@example.com in temporary/root")
	_, account, _ := strings.Cut(blockPage.text, `value="end-approved:`)
	account, _, _ = strings.Cut(account, `"`)
	ana.posts(block, "reason=lost&do="+url.QueryEscape(account), "Origin", console("")).expect(http.StatusOK)
	ana.opens(console("/access/requests")).expect(http.StatusOK, "1 user has temporary access", "bob@example.com (now blocked)")
	ana.posts(block, "reason=lost&do=end-approved:"+url.QueryEscape(account), "Origin", console("")).
		expect(http.StatusOK, "0 users have temporary access")
	ana.opens(app("/admin")).expect(http.StatusForbidden)
}
