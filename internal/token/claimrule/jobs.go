package claimrule

import (
	"slices"
	"strings"
)

// Scope says which of a repository's CI jobs match a rule. Wider scopes compare greater.
type Scope int

// The values of Scope.
const (
	// Pinned rules match only a named or protected ref, or are not for a CI platform.
	Pinned Scope = iota
	// Unproven rules name a ref pattern or an environment. Any branch can match them unless the platform
	// protects those refs or that environment, and the token does not show whether it does.
	Unproven
	// AnyBranch rules match the job of any branch or pull request.
	AnyBranch
)

// Jobs describes the CI jobs that match a rule.
type Jobs struct {
	Scope Scope
	// PullRequests is set if opening a pull request, or pushing its branch, may start a matching job.
	PullRequests bool
	// Pin shows the claims that would make the rule Pinned, for use in a message.
	Pin string
}

// JobsOf classifies a rule for GitHub Actions, GitLab, Buildkite or HCP Terraform. It recognizes self-hosted
// installations by the rule's claims. Rules for other issuers are Pinned.
func JobsOf(issuer string, rule map[string][]string) Jobs {
	pin := platformPin(issuer, rule)
	if pin == "" {
		return Jobs{}
	}

	// A token must satisfy every claim, with any one of the claim's values.
	scope := AnyBranch
	for claim, values := range rule {
		widest := Pinned
		for _, value := range values {
			widest = max(widest, scopeOf(claim, value, rule))
		}
		scope = min(scope, widest)
	}

	scheduled := slices.ContainsFunc([]string{"pipeline_source", "build_source"},
		func(claim string) bool { return slices.Equal(rule[claim], []string{"schedule"}) })
	return Jobs{Scope: scope, PullRequests: scope != Pinned && !scheduled, Pin: pin}
}

// platformPin returns the claims that pin a rule on its CI platform, or "" if it is not for a CI platform.
func platformPin(issuer string, rule map[string][]string) string {
	issuer = strings.TrimSuffix(issuer, "/")
	has := func(claims ...string) bool {
		return slices.ContainsFunc(claims, func(claim string) bool { return len(rule[claim]) > 0 })
	}
	subject := func(prefix, part string) bool {
		return slices.ContainsFunc(rule["sub"],
			func(sub string) bool { return strings.HasPrefix(sub, prefix) && strings.Contains(sub, part) })
	}

	switch {
	case issuer == google:
		return ""
	case issuer == terraform, issuer == terraformEU, subject("organization:", ":workspace:"),
		subject("organization:", ":project:*"), has("terraform_organization_name", "terraform_organization_id",
			"terraform_project_name", "terraform_project_id", "terraform_workspace_name", "terraform_workspace_id",
			"terraform_full_workspace", "terraform_run_phase"):
		return "terraform_run_phase: apply"
	case issuer == buildkite, subject("organization:", ":pipeline:"), has("organization_slug", "pipeline_slug"):
		return "build_branch: main"
	case issuer == gitLab, subject("project_path:", ""), subject("project_id:", ""),
		has("project_path", "project_id", "namespace_path", "namespace_id", "pipeline_source"):
		return `pipeline_source: push, ref: main, ref_type: branch, ref_protected: "true"`
	case strings.HasPrefix(issuer+"/", gitHub+"/"), strings.HasSuffix(issuer, "/_services/token"),
		subject("repo:", ""), subject("repository_", ""), has("repository", "repository_id", "repository_owner",
			"repository_owner_id", "enterprise", "enterprise_id", "workflow_ref", "job_workflow_ref", "event_name",
			"ref"):
		return "event_name: push, ref: refs/heads/main"
	}
	return ""
}

// scopeOf returns the scope to which one value of one claim limits a rule. The platforms' claims do not
// conflict, so one list serves them all. GitHub's job_workflow_ref is omitted, because any branch can call a
// reusable workflow.
func scopeOf(claim, value string, rule map[string][]string) Scope {
	switch claim {
	case "environment", "environment_node_id", "deployment_tier":
		return Unproven
	case "environment_protected":
		return pinnedIf(value == "true")
	case "terraform_run_phase", "terraform_operation": // a pull request starts only a speculative plan
		return pinnedIf(value == "apply")
	case "sub":
		if _, named := subjectField(value, "environment"); named {
			return min(Unproven, refScope(claim, value, rule))
		}
	}
	return refScope(claim, value, rule)
}

// refScope is scopeOf for the claims that describe the job's ref or commit.
func refScope(claim, value string, rule map[string][]string) Scope {
	// Every pull request starts these workflows, and their tokens name the base branch.
	if slices.Contains(rule["event_name"], "pull_request_target") {
		return AnyBranch
	}

	switch claim {
	case "ref", "ref_path", "build_branch", "build_tag":
		return scopeOfRef(value)
	case "workflow_ref", "ci_config_ref_uri":
		if _, ref, found := strings.Cut(value, "@"); found {
			return scopeOfRef(ref)
		}
	case "ref_type":
		if value == "tag" { // the same as the pattern refs/tags/*
			return Unproven
		}
	case "ref_protected":
		return pinnedIf(value == "true")
	case "sha", "workflow_sha", "build_commit":
		return Pinned
	case "event_name": // GitHub runs schedules only on the default branch, unlike GitLab and Buildkite
		return pinnedIf(value == "schedule")
	case "sub":
		return scopeOfSubject(value)
	}
	return AnyBranch
}

// scopeOfSubject returns the scope of a subject, such as repo:acme/shop:ref:refs/heads/main.
func scopeOfSubject(sub string) Scope {
	if ref, found := subjectField(sub, "ref"); found {
		return scopeOfRef(ref)
	}
	if kind, _ := subjectField(sub, "ref_type"); kind == "tag" {
		return Unproven
	}
	return pinnedIf(strings.HasSuffix(sub, ":run_phase:apply") || strings.HasSuffix(sub, ":operation:apply"))
}

// subjectField returns a value from a subject of the form NAME:VALUE:NAME:VALUE. Refs have no colons.
func subjectField(sub, name string) (value string, found bool) {
	parts := strings.Split(sub, ":")
	for i := 0; i+1 < len(parts); i += 2 {
		if parts[i] == name {
			return parts[i+1], true
		}
	}
	return "", false
}

func scopeOfRef(ref string) Scope {
	if strings.HasSuffix(ref, "*") {
		return Unproven
	}
	return pinnedIf(!strings.HasPrefix(ref, "refs/pull/") && !strings.HasPrefix(ref, "refs/merge-requests/"))
}

func pinnedIf(pinned bool) Scope {
	if pinned {
		return Pinned
	}
	return AnyBranch
}
