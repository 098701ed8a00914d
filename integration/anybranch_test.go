package integration_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
)

// service returns the Service "deploy" with one token rule for each set of claims.
func (m *ciMesh) service(fields string, claims ...string) string {
	var rules []string
	for _, c := range claims {
		rules = append(rules, fmt.Sprintf("{issuer: %q, ca: %q, claims: {%s}}", m.platform.URL, m.platform.CA, c))
	}
	return fmt.Sprintf("{kind: Service, name: deploy, %s, tokens: [%s]}", fields, strings.Join(rules, ", "))
}

func (m *ciMesh) tokenFor(ref string) string {
	return m.platform.Pod(m.audience, m.Now(), platformtest.Claims{"repository_id": "1", "ref": ref})
}

func (a *ssoAdmin) dryRun(yaml string) (*iapmeshv1.ApplyResponse, error) {
	req := &iapmeshv1.ApplyRequest{DryRun: true}
	for _, d := range must.Get(resource.Parse("mesh.yaml", []byte(yaml))) {
		req.Resources = append(req.Resources,
			&iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON})
	}
	return profile.Unary(a.t.Context(), a.client, iapmeshv1.ConfigServiceClient.Apply, req)
}

func (a *ssoAdmin) queryAudit() error {
	return a.client.Call(a.t.Context(), auditread.QueryCall(&iapmeshv1.QueryRequest{Limit: 1},
		func(*iapmeshv1.QueryResponse) error { return nil }))
}

func TestTokenRuleForAnyBranchIsRefusedOrClosed(t *testing.T) {
	t.Parallel()
	const (
		repo   = "repository_id: '1'"
		main   = repo + ", ref: main"
		closed = "any branch or pull request satisfies its token rule"
	)
	mesh := startCIMesh(t, "eu-west")

	_, err := mesh.storedAdmin().dryRun(mesh.service("groups: [apply]", repo))
	wantErrorWith(t, err, "Service/deploy", "an owner of the mesh", "accept: [any_branch]")

	mesh.Apply(mesh.service("groups: [apply], accept: [any_branch]", repo, main))
	pull := mesh.job(mesh.tokenFor("refs/pull/1/merge"))
	must.Do(t, pull.write(), pull.queryAudit())

	// Without the acceptance, the mesh has the rule and the session that an upgrade from 0.8 leaves.
	mesh.Apply(mesh.service("groups: [apply]", repo, main))
	wantErrorWith(t, pull.write(), closed)
	mesh.refuses(mesh.tokenFor("feature"), closed)
	must.Do(t, mesh.job(mesh.tokenFor("main")).write())

	mesh.setZoneEditors("shop", "dev/engineering")
	mesh.Apply(mesh.service("groups: [apply, plan, shop], accept: [any_branch]", repo))
	mesh.setZoneEditors("shop", "service/shop")
	mesh.Apply(mesh.service("groups: [apply, plan, shop]", repo))
	must.Do(t, pull.read())
	wantErrorWith(t, pull.write(), closed)

	s := pull.sessions()
	if len(s) != 1 || s[0].Role != iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER || len(s[0].Zones) > 0 {
		t.Errorf("sessions = %v, want only the job's session, as a viewer without zones", s)
	}
}

func TestStoredTokenRuleWithRefPatternKeepsItsRole(t *testing.T) {
	t.Parallel()
	const pattern = "repository_id: '1', ref: 'refs/tags/*'"
	mesh := startCIMesh(t, "eu-west")
	mesh.Apply(mesh.service("groups: [apply], accept: [any_branch]", pattern))
	mesh.Apply(mesh.service("groups: [apply]", pattern))

	job := mesh.job(mesh.tokenFor("refs/tags/v1"))
	must.Do(t, job.write(), job.queryAudit())

	resp := must.Get(profile.Unary(t.Context(), job.client, iapmeshv1.ClusterServiceClient.GetStatus, nil))
	if text := fmt.Sprint(resp.Status.Warnings); !strings.Contains(text, "anyone who can push a branch") {
		t.Errorf("warnings = %s, want one about the rule", text)
	}
}

func TestPullRequestJobPreviewsWithoutUsersOrRequests(t *testing.T) {
	t.Parallel()
	mesh := startCIMesh(t, "eu-west")
	mesh.SetConsoleRoles("command_line: true, owners: [dev/engineering], viewers: [service/plan]")
	mesh.Apply(mesh.service("groups: [plan]", "repository_id: '1'", "repository_id: '1', ref: main"))
	owner := mesh.login(ssoOwner)
	mesh.In("eu-west").SignIn(ssoOwner)
	mesh.Block("dev/blocked-account")
	pull, trusted := mesh.job(mesh.tokenFor("refs/pull/1/merge")), mesh.job(mesh.tokenFor("main"))

	must.Do(t, trusted.queryAudit())
	wantErrorWith(t, pull.queryAudit(), "any branch or pull request can sign in as service/deploy")
	if sessions := pull.sessions(); len(sessions) != 1 || len(owner.sessions()) != 3 {
		t.Errorf("the job sees the sessions %v, want only its own of three", sessions)
	}

	change := fmt.Sprintf(`{kind: Route, name: notes, hosts: [notes.localhost], answer: {status: 200},
  identity_providers: [dev], allow: [{groups: [dev/engineering]}, {emails: [%s]}]}
---
{kind: IdentityProvider, name: second, saml: {metadata_url: 'https://127.0.0.1:1/metadata'}}`,
		strings.Replace(ssoOwner, "example", "exampel", 1))
	preview := func(a *ssoAdmin) string {
		dryRun := must.Get(a.dryRun(change))
		call := func(ctx context.Context, f rpc.Func) error { return a.client.Call(ctx, profile.Func(f)) }
		p := must.Get((&access.Mesh{API: rpc.Conn(call)}).Preview(t.Context(), dryRun, 100))
		return fmt.Sprint(dryRun.Findings, dryRun.Warnings, *p)
	}

	full, limited := preview(trusted), preview(pull)
	for _, user := range []string{ssoOwner, "blocked-account"} {
		if !strings.Contains(full, user) || strings.Contains(limited, user) {
			t.Errorf("want %s only in the main branch's preview:\n%s\nThe pull request's:\n%s", user, full, limited)
		}
	}
	if !strings.Contains(limited, "anybody in dev/engineering") {
		t.Errorf("the pull request's preview = %s, want the group that gains access", limited)
	}
}

func TestProxyAdmitsServiceWithRoleOnlyByName(t *testing.T) {
	t.Parallel()
	mesh := startCIMesh(t, "eu-west")
	mesh.applyService("shop", "other", "ref: shop")
	status := func(ref string) int {
		req := must.Get(http.NewRequestWithContext(t.Context(), http.MethodGet,
			mesh.home.URL(nodetest.EchoHost, "/"), nil))
		req.Header.Set("Authorization",
			"Bearer "+mesh.platform.Pod("https://"+nodetest.EchoHost, mesh.Now(), platformtest.Claims{"ref": ref}))
		resp := must.Get(mesh.newLogin().Browser.Client.Do(req))
		defer resp.Body.Close()
		return resp.StatusCode
	}
	const route = "{kind: Route, name: echo, hosts: [echo.localhost], answer: {status: 200}, allow: [%s]}"

	mesh.Apply(fmt.Sprintf(route, "{authenticated: true}"))
	mesh.Eventually("Service/shop is served", func() bool { return status("shop") == http.StatusOK })
	if got := status("main"); got != http.StatusForbidden {
		t.Errorf("status for the owner's Service = %d, want 403", got)
	}

	mesh.Apply(fmt.Sprintf(route, "{groups: [service/apply]}"))
	mesh.Eventually("the named Service is served", func() bool { return status("main") == http.StatusOK })
}
