package service_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/service"
)

// gitHub holds the example claims from
// https://docs.github.com/actions/concepts/security/openid-connect#understanding-the-oidc-token.
const gitHub = `{"jti": "example-id", "sub": "repo:octo-org/octo-repo:environment:prod", "environment": "prod",
"aud": "https://shop.example.com", "ref": "refs/heads/main", "sha": "example-sha",
"repository": "octo-org/octo-repo", "repository_owner": "octo-org", "actor_id": "12",
"repository_visibility": "private", "repository_id": "74", "repository_owner_id": "65", "run_id": "example-run-id",
"run_number": "10", "run_attempt": "2", "runner_environment": "github-hosted", "actor": "octocat",
"workflow": "example-workflow", "head_ref": "", "base_ref": "", "event_name": "workflow_dispatch",
"ref_type": "branch", "job_workflow_ref": "octo-org/octo-automation/.github/workflows/oidc.yml@refs/heads/main",
"iss": "https://token.actions.githubusercontent.com"}`

// gitLab holds the example claims from
// https://docs.gitlab.com/ci/secrets/id_token_authentication/#token-payload.
const gitLab = `{"namespace_id": "72", "namespace_path": "my-group", "project_id": "20",
"project_path": "my-group/my-project", "user_id": "1", "user_login": "sample-user",
"user_email": "sample-user@example.com", "user_identities": [{"provider": "github", "extern_uid": "2435223452345"}],
"pipeline_id": "574", "pipeline_source": "push", "job_id": "302", "ref": "feature-branch-1", "ref_type": "branch",
"ref_path": "refs/heads/feature-branch-1", "ref_protected": "false", "groups_direct": ["mygroup/mysubgroup"],
"environment": "test-environment2", "environment_protected": "false", "deployment_tier": "testing",
"runner_id": 1, "runner_environment": "self-hosted", "sha": "714a629c0b401fdce83e847fc9589983fc6f46bc",
"jti": "235b3a54-b797-45c7-ae9a-f72d7bc6ef5b", "iss": "https://gitlab.com",
"sub": "project_path:my-group/my-project:ref_type:branch:ref:feature-branch-1", "aud": "https://shop.example.com"}`

// kubernetes holds the example claims from
// https://kubernetes.io/docs/reference/access-authn-authz/service-accounts-admin.
const kubernetes = `{"aud": ["https://shop.example.com"], "iss": "https://kubernetes.default.svc.cluster.local",
"jti": "aed34954-b33a-4142-b1ec-389d6bbb4936", "kubernetes.io": {"namespace": "my-namespace",
"node": {"name": "my-node", "uid": "646e7c5e-32d6-4d42-9dbd-e504e6cbe6b1"},
"pod": {"name": "my-pod", "uid": "5e0bd49b-f040-43b0-99b7-22765a53f7f3"},
"serviceaccount": {"name": "my-serviceaccount", "uid": "14ee3fa4-a7e2-420f-9f9a-dbc4507c3798"}},
"sub": "system:serviceaccount:my-namespace:my-serviceaccount"}`

func TestPlatformTokenIsAcceptedOnlyIfClaimsMatchService(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		claims, issuer string
		conditions     string
		want           string // the end of the reason why the token matches no service; empty if it matches
	}{
		"GitHub, a branch": {gitHub, "https://token.actions.githubusercontent.com",
			"{repository: octo-org/octo-repo, ref: refs/heads/main}", ""},
		"GitHub, an organization": {gitHub, "https://token.actions.githubusercontent.com", "{repository: octo-org/*}", ""},
		"GitHub, its subject": {gitHub, "https://token.actions.githubusercontent.com",
			"{sub: 'repo:octo-org/octo-repo:environment:prod'}", ""},
		"GitHub, any environment": {gitHub, "https://token.actions.githubusercontent.com",
			"{sub: 'repo:octo-org/octo-repo:*'}", ""},
		"GitHub, another branch": {gitHub, "https://token.actions.githubusercontent.com",
			"{repository: octo-org/octo-repo, ref: [refs/heads/stable, refs/tags/*]}",
			`claim ref: "refs/heads/main" fits no service`},
		"GitHub, another organization": {gitHub, "https://token.actions.githubusercontent.com", "{repository: octo/*}",
			`claim repository: "octo-org/octo-repo" fits no service`},
		"GitLab, a project": {gitLab, "https://gitlab.com",
			"{project_path: my-group/my-project, ref_protected: false, runner_id: 1}", ""},
		"GitLab, a group in a list": {gitLab, "https://gitlab.com",
			"{namespace_id: 72, groups_direct: [x, mygroup/mysubgroup]}", ""},
		"GitLab, without a claim": {gitLab, "https://gitlab.com", "{namespace_id: 72, user_access_level: owner}",
			"it has no claim user_access_level"},
		"Kubernetes, its subject": {kubernetes, "https://kubernetes.default.svc.cluster.local",
			"{sub: 'system:serviceaccount:my-namespace:my-serviceaccount'}", ""},
		"Kubernetes, all of a namespace": {kubernetes, "https://kubernetes.default.svc.cluster.local",
			"{kubernetes.io.namespace: my-namespace}", ""},
		"Kubernetes, an object": {kubernetes, "https://kubernetes.default.svc.cluster.local",
			"{kubernetes.io.pod: my-pod}", `claim kubernetes.io.pod: ` +
				`"map[name:my-pod uid:5e0bd49b-f040-43b0-99b7-22765a53f7f3]" fits no service`},
		"an issuer with a slash": {strings.Replace(gitLab, "https://gitlab.com", "https://id.example.com/", 1),
			"https://id.example.com", "{ref: feature-branch-1}", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := newPlatform(t, "example-key-id")
			m := newMesh(t, "kind: Service\nname: deploy\ngroups: [ci, all]\ntokens:\n- issuer: "+tc.issuer+
				"\n  claims: "+tc.conditions+"\n  keys: '"+p.keys()+"'\n")
			v := m.verifier()
			token := p.sign(claimsAt(t, m.now, tc.claims, nil))

			for range 2 { // the second result comes from the cache
				s, err := m.verify(v, host, token)
				if tc.want != "" {
					if !errors.Is(err, service.ErrNotOurs) || !strings.HasSuffix(err.Error(), ": "+tc.want) {
						t.Errorf("Verify: got error %v, want ErrNotOurs with the reason %s", err, tc.want)
					}
					continue
				}
				if err != nil {
					t.Fatal(err)
				}
				if s.Identity.Subject != "service/deploy" || !s.IssuedAt.Equal(m.now) ||
					!cmp.Equal(s.Identity.Groups, []string{"service/all", "service/ci"}) || s.Identity.Validate() != nil {
					t.Errorf("session = %+v, want a valid identity service/deploy in the groups all and ci, with the token's issue time",
						s)
				}

				if _, err := m.verify(v, "pay.example.com", token); !fault.Is(err, fault.Unauthenticated) ||
					errors.Is(err, service.ErrNotOurs) {
					t.Errorf("Verify on another host: got error %v, want Unauthenticated and not ErrNotOurs", err)
				}
			}
		})
	}
}
