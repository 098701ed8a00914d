package resource_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestReturnHostFindsSharedCookieDomain(t *testing.T) {
	t.Parallel()
	for hosts, want := range map[[2]string]string{
		{"auth.example.com", "billing.example.com"}:       "example.com",
		{"auth.example.com", "example.com"}:               "example.com",
		{"auth.corp.example.com", "a.b.corp.example.com"}: "corp.example.com",
		{"auth.example.co.uk", "billing.example.co.uk"}:   "example.co.uk",
		{"auth.example.co.uk", "billing.example2.co.uk"}:  "",
		{"auth.example.com", "auth.example.org"}:          "",
		{"auth.github.io", "billing.github.io"}:           "", // a public suffix: the hosts belong to different owners
		{"auth.localhost", "billing.localhost"}:           "",
		{"auth.mesh.localhost", "billing.mesh.localhost"}: "mesh.localhost",
		{"auth", "billing"}:                               "",
		{"10.0.0.1", "10.1.0.1"}:                          "",
	} {
		for _, s := range []*resource.Settings{
			{SignInHost: hosts[0]}, {SignInHost: "auth.elsewhere.test", SignInReturnHosts: hosts[:1]},
		} {
			by, domain := s.ReturnHost(hosts[1])
			if domain != want || (by == hosts[0]) != (want != "") {
				t.Errorf("hosts %q: ReturnHost = domain %q via host %q, want domain %q", hosts, domain, by, want)
			}
		}

		if _, got := (&resource.Settings{SignInHost: hosts[1]}).ReturnHost(hosts[0]); got != want {
			t.Errorf("hosts %q in reverse order: ReturnHost = domain %q, want %q", hosts, got, want)
		}
	}
}
