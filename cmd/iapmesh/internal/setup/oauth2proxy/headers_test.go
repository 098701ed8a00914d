package oauth2proxy_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
)

func TestImportMapsUsernameHeaderAndSendsUnprefixedGroups(t *testing.T) {
	t.Parallel()
	const explicit = "pass_user_headers = true\n"

	for name, tc := range map[string]struct{ config, want string }{
		"explicit headers": {anyEmailDomain + oidc + explicit, "ana"},
		"default headers":  {anyEmailDomain + oidc, ""}, // users without the claim must keep their access
		"Google":           {"email_domains = [\"example.com\"]\n" + explicit, ""},
	} {
		plan, _ := convert(t, rootUpstream+tc.config)
		c := compile(t, plan)
		route := c.Route("app")

		who := identity.Identity{Subject: plan.ProviderName() + "/1",
			Claims: map[string]string{"preferred_username": "ana"}}
		if got, why := c.UsernameAt(route, &who); got != tc.want || why != "" {
			t.Errorf("%s: username = %q, %q; want %q", name, got, why, tc.want)
		}
		if !route.Assertion.BareGroups {
			t.Errorf("%s: bare_groups = false, want true", name)
		}
	}
}
