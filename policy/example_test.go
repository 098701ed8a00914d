package policy_test

import (
	"fmt"
	"log"
	"net/netip"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
)

// This example lets engineers read a wiki, except for its admin pages.
func Example() {
	set, err := policy.Compile(policy.Source{Routes: []policy.Route{{
		Name:  "wiki",
		Allow: []policy.Item{{Groups: []string{"okta/engineering"}, Methods: []string{"read"}}},
		Deny:  []policy.Item{{Paths: []string{"/admin/"}}},
	}}})
	if err != nil {
		log.Fatal(err)
	}

	now := time.Date(2027, 1, 1, 9, 0, 0, 0, time.UTC)
	ana := identity.Identity{Subject: "okta/ana", Groups: []string{"okta/engineering"}, AuthTime: now}
	decide := func(method, path string) {
		decision := set.Decide(&policy.Request{
			Principal: ana, Route: "wiki", Method: method, Host: "wiki.example.com", Path: path,
			SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "eu-west", Now: now,
		})
		fmt.Println(method, path, "allowed:", decision.Allow, "policies:", decision.Policies)
	}

	// In a policy ID, "#0" is the first allow rule of the route, and "!0" its first deny rule.
	decide("GET", "/pages")
	decide("POST", "/pages")      // no rule allows it
	decide("GET", "/admin/users") // the deny rule overrides the allow rule
	// Output:
	// GET /pages allowed: true policies: [wiki#0]
	// POST /pages allowed: false policies: []
	// GET /admin/users allowed: false policies: [wiki!0]
}
