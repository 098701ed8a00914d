package legacy_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag/legacy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestResponseDerivesFindingsFromOlderLeaderWarnings(t *testing.T) {
	t.Parallel()
	const (
		moved    = ": its requests go to Route/app instead of Route/admin"
		rerouted = "[route/admin route/app address/a.example/x]"
		forbid   = "Policy/p has a forbid: without it, more requests may be allowed on Route/a, Route/b"
		unproven = "unclassified[policy/p] incomplete unproven"
	)
	for _, c := range []struct{ text, want string }{
		{"Route/a becomes public: it allows requests from anyone, without a sign-in (by a#0)", "route_public[route/a]"},
		{"Route/a is public, and may now allow more requests without a sign-in (by a#1)", "route_more_public[route/a]"},
		{"a.example/x may become public" + moved, "address_public" + rerouted},
		{"a.example/x falls under different rules" + moved, "address_rerouted" + rerouted},
		{forbid, "forbid_removed[policy/p route/a route/b]"},
		{forbid + " and more", "forbid_removed[policy/p route/a route/b] incomplete"},
		{"Policy/p: f: it applies to no route", "forbid_no_route[policy/p]"},
		{`Route/a: there is no secret s: set it with "iapmesh set secret s"`, "secret_missing[route/a secret/s]"},
		{"secret s is set both for a region and for all regions, and", "secret_shared[secret/s]"},
		{"Policy/p: and 1 more value", "omitted[policy/p] incomplete unproven"},
		{"Policy/p: f: it could not be checked (not proven): x", unproven},
		{"Policy/p: f: there is no request with x and y", "unclassified[policy/p] incomplete"},
		{"names were not checked against known users: x", "unclassified[] incomplete"},

		// The wording of release 0.4.
		{"a.example/x gets other rules" + moved, "address_rerouted" + rerouted},
		{"Route/a: there is no secret s for all regions: set it by", "secret_missing[route/a secret/s]"},
		{"Route/a: secret s is set for a region and also for all regions", "secret_shared[route/a secret/s]"},
		{"Policy/p: f: it could not be checked: x", unproven},
		{"Policy/p: f: found no request with x and y", unproven},
		{"Policy/p: f: x matches no request that could be found", unproven},
		{"Policy/p: f: it has too many combinations to check all its values: divide it", unproven},
	} {
		resp := &iapmeshv1.ApplyResponse{Warnings: []string{c.text}}
		legacy.Response(resp)

		f := resp.Findings[0]
		got := fmt.Sprint(f.Code, f.Objects)
		if f.Incomplete {
			got += " incomplete"
		}
		if f.Unproven {
			got += " unproven"
		}
		if got != c.want || f.Text != c.text {
			t.Errorf("finding for the warning %q = %s, want %s and unchanged text", c.text, got, c.want)
		}
	}
}

func TestFindingsOfCurrentLeadersAreUnchanged(t *testing.T) {
	t.Parallel()
	const text = "Policy/p: and 1 more value"
	if got := legacy.Findings([]*iapmeshv1.Finding{{Code: "omitted", Text: text}}, []string{text}); len(got) != 1 || got[0].Unproven {
		t.Errorf("Findings = %v, want the one finding unchanged, with Unproven false", got)
	}
}

func TestResponseDerivesAccessTermFieldsFromOlderNodes(t *testing.T) {
	t.Parallel()
	anyone := &iapmeshv1.AccessTerm{Who: "anyone"}
	members := &iapmeshv1.AccessTerm{Who: "in group okta/a b or okta/c or 2 others and with a listed email address",
		When: []string{"after a new sign-in"}}
	legacy.Response(&iapmeshv1.ListAccessResponse{Terms: []*iapmeshv1.AccessTerm{anyone},
		Access: []*iapmeshv1.Access{{Terms: []*iapmeshv1.AccessTerm{members}}}})

	if !anyone.Anyone || anyone.NeedsSignIn || anyone.Groups != nil {
		t.Errorf("term for anyone = %v, want Anyone set, without NeedsSignIn or groups", anyone)
	}
	if members.Anyone || !members.NeedsSignIn || !slices.Equal(members.Groups, []string{"okta/a b", "okta/c"}) {
		t.Errorf("term for group members = %v, want NeedsSignIn and the groups \"okta/a b\" and \"okta/c\", without Anyone",
			members)
	}
}
