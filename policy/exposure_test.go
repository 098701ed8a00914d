package policy_test

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/policy"
)

// randomCondition returns a random Cedar expression that combines conditions on the caller, the route and
// the request.
func randomCondition(r *rand.Rand, depth int) string {
	leaves := []string{`principal is User`, `principal is Anonymous`, `principal in Group::"a/b"`,
		`principal has email`, `context.session has mfaAge`, `resource.hasTag("t")`, `resource.sensitivity == 0`,
		`context.http.path == "/a"`, `context.http.path like "/b*"`, `action == Action::"GET"`}
	if depth == 0 {
		return leaves[r.IntN(len(leaves))]
	}

	next := func() string { return "(" + randomCondition(r, r.IntN(depth)) + ")" }
	switch r.IntN(4) {
	case 0:
		return "!" + next()
	case 1:
		return next() + " && " + next()
	case 2:
		return next() + " || " + next()
	}
	return "if " + next() + " then " + next() + " else " + next()
}

func TestExposureReportsEveryNewAnonymousAccess(t *testing.T) {
	t.Parallel()
	r := rand.New(rand.NewPCG(1, 2))
	rule := func(id, effect string) policy.CedarPolicy {
		return policy.CedarPolicy{Name: id, Cedar: fmt.Sprintf("@id(%q) %s (principal, action, resource) %s { %s };", id,
			effect, []string{"when", "unless"}[r.IntN(2)], randomCondition(r, 2))}
	}

	rules := []policy.CedarPolicy{rule("p", "permit"), rule("f", "forbid")}
	var before *policy.Set
	gains := 0
	for range 300 {
		i := r.IntN(2)
		rules[i] = rule(rules[i].Name, []string{"permit", "forbid"}[i])
		after, err := policy.Compile(policy.Source{Routes: []policy.Route{{Name: "app"}}, Policies: rules})
		if err != nil {
			continue // the validator refuses some conditions that can never hold
		}

		permits, forbids := after.Exposure("app").Beyond(before.Exposure("app"))
		for _, method := range []string{"GET", "POST"} {
			for _, path := range []string{"/", "/a", "/b"} {
				q := &policy.Request{Anonymous: true, Route: "app", Method: method, Host: "app.example.com", Path: path,
					SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "eu", Now: time.Unix(1, 0)}
				if !after.Decide(q).Allow || before.Decide(q).Allow {
					continue
				}
				gains++
				if len(permits)+len(forbids) == 0 {
					t.Fatalf("%s %s is newly allowed, but Exposure reports no change; policies:\n%v", method, path, rules)
				}
			}
		}
		before = after
	}

	if gains < 50 {
		t.Errorf("only %d requests were newly allowed, want at least 50 for a meaningful test", gains)
	}
}
