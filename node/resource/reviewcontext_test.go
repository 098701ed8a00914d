package resource_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// flawedRoutes returns a configuration with n routes. Each of the review's three searches has one finding
// for each route.
func flawedRoutes(n int) *resource.Configuration {
	text := `{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: 'https://okta.example.com', client_id: a}}`
	for i := range n {
		text += fmt.Sprintf(`
---
{kind: Route, name: r%[1]d, hosts: [r%[1]d.example.com], path: /a, identity_providers: [okta], answer: {status: 200},
  deny: [{anyone: true, paths: [/b/]}], allow: [{groups: [okta/eng]}, {groups: [okta/eng], paths: [/a/b/], mfa: 5m},
  {groups: [okta/ops], paths: [/a/admin/], mfa: 5m}]}`, i)
	}
	return must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(text))), nil))
}

// countdown is a context that reports a cancellation after a given number of checks.
type countdown struct {
	context.Context
	left int
}

func (c *countdown) Err() error {
	c.left--
	if c.left < 0 {
		return context.Canceled
	}
	return nil
}

func reviewUnchanged(ctx context.Context, before, after *resource.Configuration) ([]string, error) {
	found, err := after.ReviewChange(ctx, resource.Change{Before: before, Changed: func(resource.Ref) bool { return false }})
	if fault.CodeOf(err) == diag.FindingConditionVoid { // for a route that before lacks
		return append(finding.Texts(found), err.Error()), nil
	}
	return finding.Texts(found), err
}

func TestInterruptedReviewCachesNoPartialResult(t *testing.T) {
	t.Parallel()
	const routes, searches, plenty = 3, 3, 1000
	whole := &countdown{t.Context(), plenty}
	want, err := reviewUnchanged(whole, flawedRoutes(2), flawedRoutes(routes))
	checks := plenty - whole.left
	if err != nil || len(want) != routes*searches || checks < routes*searches {
		t.Fatalf("complete review: %d context checks, findings %q, error %v; want at least 9 checks, 9 findings and no error",
			checks, want, err)
	}

	for n := range checks {
		before, after := flawedRoutes(2), flawedRoutes(routes)
		if got, err := reviewUnchanged(&countdown{t.Context(), n}, before, after); len(got) > 0 || !errors.Is(err, context.Canceled) {
			t.Errorf("review canceled after %d checks: findings %q, error %v; want none and context.Canceled", n, got, err)
		}
		if got, _ := reviewUnchanged(t.Context(), before, after); !slices.Equal(got, want) {
			t.Errorf("review after an interruption at check %d: findings %q, want %q", n, got, want)
		}
	}
}

// This test measures work by counting allocations, so it must not run in parallel.
func TestCanceledReviewSkipsExpensiveAnalysis(t *testing.T) {
	work := func(ctx context.Context) float64 {
		fresh := []*resource.Configuration{flawedRoutes(20), flawedRoutes(20)} // AllocsPerRun warms up once
		return testing.AllocsPerRun(1, func() {
			reviewUnchanged(ctx, nil, fresh[0])
			fresh = fresh[1:]
		})
	}

	if whole, canceled := work(t.Context()), work(&countdown{t.Context(), 0}); canceled > whole/20 {
		t.Errorf("a canceled review made %.0f allocations, want at most 5%% of the %.0f of a complete review",
			canceled, whole)
	}
}
