package claimrule_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/token/claimrule"
)

const (
	gitHub     = "https://token.actions.githubusercontent.com"
	gitLab     = "https://gitlab.com/"
	buildkite  = "https://agent.buildkite.com"
	terraform  = "https://app.terraform.io"
	selfHosted = "https://ci.example.com"
)

// rule parses claims of the form "NAME=VALUE,VALUE NAME=VALUE".
func rule(text string) map[string][]string {
	claims := map[string][]string{}
	for field := range strings.FieldsSeq(text) {
		name, values, _ := strings.Cut(field, "=")
		claims[name] = strings.Split(values, ",")
	}
	return claims
}

func TestJobsOfFindsRulesThatAnyBranchSatisfies(t *testing.T) {
	t.Parallel()
	for want, byIssuer := range map[claimrule.Scope]map[string][]string{
		claimrule.Pinned: {
			gitHub: {
				"repository_id=1 event_name=push ref=refs/heads/main",
				"repository_id=1 ref=refs/heads/main,refs/tags/v1",
				"repository_id=1 ref=refs/heads/release/* ref_protected=true",
				"repository_id=1 ref=refs/heads/main environment=prod",
				"repository_id=1 event_name=schedule",
				"repository_id=1 workflow_ref=acme/shop/.github/workflows/a.yml@refs/heads/main",
				"sub=repo:acme/shop:ref:refs/heads/main",
				"sub=repo:acme/shop:ref:refs/heads/main:*",
			},
			gitLab: {
				"project_id=1 pipeline_source=push ref=main ref_type=branch ref_protected=true",
				"project_id=1 ref_path=refs/heads/main",
				"project_id=1 environment=prod environment_protected=true",
				"project_id=1 ci_config_ref_uri=gitlab.com/acme/shop//.gitlab-ci.yml@refs/heads/main",
				"sub=project_path:acme/shop:ref_type:branch:ref:main",
			},
			buildkite: {
				"organization_slug=acme build_branch=main",
				"sub=organization:acme:pipeline:shop:ref:refs/heads/main:*",
			},
			terraform: {
				"terraform_organization_name=acme terraform_run_phase=apply",
				"sub=organization:acme:project:a:workspace:b:run_phase:apply",
			},
			"https://accounts.google.com": {"email=ci@acme.iam.gserviceaccount.com"},
			selfHosted: {
				"sub=system:serviceaccount:default:mesh-ingress",
				"sub=system:serviceaccount:billing:*",
				"kubernetes.io.namespace=billing",
				"organization_id=1 environment=prod",
			},
		},
		claimrule.Unproven: {
			gitHub: {
				"repository_id=1 ref=refs/heads/*",
				"repository_id=1 ref=refs/heads/main,refs/tags/*",
				"repository_id=1 ref_type=tag",
				"repository_id=1 environment=prod",
				"sub=repo:acme/shop:environment:prod",
				"sub=repo:acme/shop:ref:refs/heads/release/*",
			},
			gitLab:    {"project_id=1 ref=release/*", "sub=project_path:acme/shop:ref_type:tag:*"},
			buildkite: {"organization_slug=acme build_branch=release/*"},
		},
		claimrule.AnyBranch: {
			gitHub: {
				"repository_id=1",
				"repository_owner=acme event_name=push",
				"repository_id=1 event_name=pull_request base_ref=main",
				"repository_id=1 event_name=schedule,pull_request",
				"repository_id=1 event_name=pull_request_target ref=refs/heads/main",
				"repository_id=1 ref=refs/heads/main,refs/pull/1/merge",
				"repository_id=1 ref_protected=true,false",
				"repository_id=1 workflow_ref=acme/shop/*",
				"repository_id=1 job_workflow_ref=acme/ci/.github/workflows/a.yml@refs/heads/main",
				"sub=repo:acme/shop:*",
				"sub=repo:acme/shop:ref:refs/heads/main,repo:acme/shop:pull_request",
			},
			gitHub + "/acme": {"actor=ana"},
			gitLab: {
				"namespace_path=acme",
				"project_id=1 pipeline_source=merge_request_event",
				"project_id=1 pipeline_source=schedule",
				"sub=project_path:acme/shop:ref_type:branch:*",
			},
			buildkite: {"organization_id=1", "sub=organization:acme:*"},
			terraform: {
				"terraform_organization_name=acme terraform_workspace_name=mesh",
				"terraform_organization_name=acme terraform_run_phase=plan,apply",
				"sub=organization:acme:project:a:workspace:b:run_phase:*",
			},
			selfHosted: {
				"repository=acme/shop", "sub=project_id:4711:*", "pipeline_slug=shop", "terraform_workspace_id=ws-1",
			},
		},
	} {
		for issuer, rules := range byIssuer {
			for _, claims := range rules {
				if got := claimrule.JobsOf(issuer, rule(claims)).Scope; got != want {
					t.Errorf("scope of %q at %s = %d, want %d", claims, issuer, got, want)
				}
			}
		}
	}
}

func TestSuggestedClaimsPinTheRule(t *testing.T) {
	t.Parallel()
	toFields := strings.NewReplacer(": ", "=", ",", "", `"`, "")
	for issuer, claims := range map[string]string{gitHub: "repository_id=1", gitLab: "project_id=1",
		buildkite: "organization_id=1", terraform: "terraform_organization_id=1"} {
		pinned := claims + " " + toFields.Replace(claimrule.JobsOf(issuer, rule(claims)).Pin)
		if got := claimrule.JobsOf(issuer, rule(pinned)); got.Scope != claimrule.Pinned {
			t.Errorf("JobsOf(%s, %q) = %+v, want a pinned rule", issuer, pinned, got)
		}
	}
}

func TestPullRequestsStartNoPinnedOrScheduledJobs(t *testing.T) {
	t.Parallel()
	for claims, want := range map[string]bool{
		"repository_id=1 event_name=pull_request":      true,
		"repository_id=1 event_name=push":              true,
		"repository_id=1 environment=prod":             true,
		"repository_id=1 ref=refs/heads/main":          false,
		"repository_id=1 event_name=schedule":          false,
		"project_id=1 pipeline_source=schedule":        false,
		"project_id=1 pipeline_source=schedule,push":   true,
		"sub=system:serviceaccount:default:log-export": false,
	} {
		if got := claimrule.JobsOf(selfHosted, rule(claims)).PullRequests; got != want {
			t.Errorf("PullRequests for %q = %t, want %t", claims, got, want)
		}
	}
}
