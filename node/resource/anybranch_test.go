package resource_test

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// ciSetup describes a mesh with one Service for GitHub Actions. Its group is service/ci.
type ciSetup struct {
	claims, role, editors, more string
	loginOff                    bool
}

func (s ciSetup) compile(t *testing.T) *resource.Configuration {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", fmt.Appendf(nil, `
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com,
  console: {hosts: [console.example.com], command_line: %t, %s: [service/ci]}}
---
{kind: Zone, name: shop, editors: {hosts: [shop.example.com], groups: [%s]}}
---
{kind: Service, name: ci, groups: [ci],
  tokens: [{issuer: 'https://token.actions.githubusercontent.com', claims: {%s}}], %s}`,
		!s.loginOff, cmp.Or(s.role, "viewers"), cmp.Or(s.editors, "service/other"), s.claims, s.more))
	must.Do(t, err)

	config, err := resource.Compile(docs, nil)
	must.Do(t, err)
	return config
}

func TestReviewRefusesWritingRoleForAnyBranch(t *testing.T) {
	t.Parallel()
	const (
		repo    = "repository_id: '1'"
		repos   = "repository_id: ['1', '2']"
		main    = repo + ", ref: refs/heads/main"
		staging = repo + ", environment: staging"
	)
	accepted := ciSetup{claims: repo, role: "owners", more: "accept: [any_branch]"}
	owner := func(claims string) ciSetup { return ciSetup{claims: claims, role: "owners"} }

	for name, tc := range map[string]struct {
		before, after ciSetup
		refusal       string
	}{
		"Service drops the branch": {owner(main), owner(repo), "an owner of the mesh"},
		"Service names a pattern": {owner(main), owner(repo + ", ref: 'refs/heads/*'"),
			"unless the CI platform protects"},
		"Settings add an operator": {ciSetup{claims: repo}, ciSetup{claims: repo, role: "operators"},
			"an operator of the mesh"},
		"Settings enable the login": {ciSetup{claims: repo, role: "owners", loginOff: true}, owner(repo),
			"{event_name: push, ref: refs/heads/main}"},
		"Zone adds an editor": {ciSetup{claims: repo}, ciSetup{claims: repo, editors: "service/ci"},
			"an editor of zone shop"},
		"stored rule gains a repository": {owner(repo), owner(repos), "accept: [any_branch]"},
		"stored rule is promoted": {ciSetup{claims: staging, editors: "service/ci"}, owner(staging),
			"an owner of the mesh"},
		"closed rule would open": {owner(repo), owner(staging), "an owner of the mesh"},

		"protected branch":               {before: owner(repo), after: owner(main)},
		"viewer":                         {before: ciSetup{claims: main}, after: ciSetup{claims: repo}},
		"accepted":                       {before: owner(main), after: accepted},
		"acceptance is withdrawn":        {before: accepted, after: owner(repo)},
		"stored rule is unchanged":       {before: owner(repo), after: owner(repo)},
		"stored rule loses a repository": {before: owner(repos), after: owner(repo)},
		"stored rule is demoted": {before: owner(staging),
			after: ciSetup{claims: staging, role: "operators"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			before, after := tc.before.compile(t), tc.after.compile(t)
			_, err := after.ReviewChange(t.Context(), resource.Change{Docs: after.Documents(), Before: before,
				Changed: func(ref resource.Ref) bool { return before.Document(ref).Hash != after.Document(ref).Hash }})

			if (err != nil) != (tc.refusal != "") || !strings.Contains(fmt.Sprint(err), tc.refusal) {
				t.Errorf("refusal = %v, want one that contains %q (none if that is empty)", err, tc.refusal)
			}
		})
	}
}

func TestStoredRuleForAnyBranchIsClosedUnlessItNamesPatternOrEnvironment(t *testing.T) {
	t.Parallel()
	for claims, closed := range map[string]bool{
		"repository_id: '1'":                           true,
		"repository_id: '1', event_name: pull_request": true,
		"repository_id: '1', ref: 'refs/tags/*'":       false,
		"sub: 'repo:acme/shop:environment:prod'":       false,
	} {
		hazards := ciSetup{claims: claims, role: "owners"}.compile(t).Hazards()
		if len(hazards) != 1 || hazards[0].Closed != closed {
			t.Errorf("hazards for {%s} = %+v, want one with Closed = %t", claims, hazards, closed)
		}
	}
}
