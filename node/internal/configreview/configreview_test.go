package configreview_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/node/internal/configreview"
	"github.com/iapmesh/iapmesh/node/resource"
)

// routes returns a configuration in which each kind of search has a finding for each route.
func routes(n int) *resource.Configuration {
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

func TestInterruptedReviewStopsAndCachesNoPartialResult(t *testing.T) {
	t.Parallel()
	review := func(before, after *resource.Configuration, leaveAt int) (_ []string, calls int, _ error) {
		ctx, leave := context.WithCancel(t.Context())
		defer leave()

		found, err := configreview.Run(ctx, after, resource.Change{Before: before, Changed: func(resource.Ref) bool {
			calls++
			if calls == leaveAt {
				leave()
			}
			return false
		}})
		return finding.Texts(found), calls, err
	}

	const count, searches = 3, 3
	want, total, err := review(routes(2), routes(count), 0)
	if err != nil || len(want) != count*searches || total < count*(searches+2) { // each deny's finding causes two calls
		t.Fatalf("%d checkpoints, findings %q, error %v", total, want, err)
	}

	for leaveAt := 1; leaveAt <= total; leaveAt++ {
		before, after := routes(2), routes(count)
		if _, calls, err := review(before, after, leaveAt); calls != leaveAt || !errors.Is(err, context.Canceled) {
			t.Errorf("the caller left at checkpoint %d, and the review ended at %d with %v", leaveAt, calls, err)
		}
		if got, _, _ := review(before, after, 0); !slices.Equal(got, want) {
			t.Errorf("after an interruption at checkpoint %d: got %q, want %q", leaveAt, got, want)
		}
	}
}
