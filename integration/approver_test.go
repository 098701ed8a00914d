package integration_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestApprovalRequiresRecentMFA(t *testing.T) {
	t.Parallel()
	const approver, confirm = "bob@example.com", "Verify your identity"
	mesh := nodetest.Start(t, "eu-west")
	mesh.Apply(`{kind: TemporaryGroup, name: root, requesters: [dev/engineering], approvers: [dev/finance],
 approver_mfa: 1m, max: 2h}
---
{kind: Route, name: admin, hosts: [echo.localhost], path: /admin, identity_providers: [dev],
 answer: {status: 200, text: welcome}, allow: [{groups: [temporary/root]}]}`)
	ana, bob := newPortalUser(t, mesh, "ana@example.com"), newPortalUser(t, mesh, approver)
	form := ana.at.URL(nodetest.SignInHost, "/.iapmesh/access/root")
	request := ana.posts(form, "reason=x").expect(200, "Your request is waiting", "!"+confirm).Request.URL.String()

	link := bob.opens(request).expect(200, "within the last 1 minute", "Refuse", "!Approve for").link(confirm)
	bob.posts(request, "answer=approve").expect(403, confirm)
	bob.posts(request, "answer=approve", "Accept", "*/*").expect(403, "!<a")

	back, err := bob.browser.SignIn(t.Context(), link, approver, mesh.Password(approver))
	if err != nil || back.Request.URL.String() != request {
		t.Fatalf("sign-in through the identity verification link: got response %v and error %v, want to return to the request's page",
			back, err)
	}
	bob.opens(request).expect(200, "Approve for", "!"+confirm)
	bob.posts(request, "answer=approve").expect(200, "The request from ana@example.com is approved")

	next := ana.posts(form, "reason=longer").expect(200, "Your request is waiting").Request.URL.String()
	mesh.Drift(2 * time.Minute)
	bob.posts(next, "answer=approve").expect(403, confirm)
	bob.posts(next, "answer=refuse").expect(200, "was refused")
}
