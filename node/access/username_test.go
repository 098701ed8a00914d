package access_test

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestAccessReviewOmitsUsersWithoutUsername(t *testing.T) {
	t.Parallel()
	m := newMesh(t, routes+`
--- {kind: IdentityProvider, name: staff, oidc: {issuer: "https://staff.example.com", client_id: a},
  username: {domain: example.com}}
--- {kind: Route, name: git, hosts: [git.example.com], upstreams: [{url: "http://10.0.0.9"}],
  identity_providers: [staff], allow: [{groups: [staff/eng]}], assertion: {claim_headers: {Remote-User: username}}}`)
	for subject, email := range map[string]string{
		"staff/1": "admin@example.com", "staff/2": "ana@example.com", "staff/3": "bob@example.org",
		"staff/4": "eve@example.com",
	} {
		m.signIn(email, identity.Identity{Subject: subject, Groups: []string{"staff/eng"}})
	}

	var got []string
	for _, u := range m.listAccess(t, &iapmeshv1.ListAccessRequest{Route: "git"}).Users {
		got = append(got, u.Email)
	}
	if want := []string{"ana@example.com", "eve@example.com"}; !slices.Equal(got, want) {
		t.Errorf("users = %q, want %q", got, want)
	}
}
