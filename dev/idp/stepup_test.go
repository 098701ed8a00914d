package idp_test

import (
	"strings"
	"testing"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/dev/idp"
)

func TestStepUpPolicyControlsACRAndAMR(t *testing.T) {
	t.Parallel()
	for policy, want := range map[idp.StepUp]string{
		idp.Deliver: "phr pwd mfa", idp.Ignore: " pwd", idp.Refuse: "unmet_authentication_requirements",
	} {
		const ana = "ana@example.com"
		setup := start(t, nil)
		setup.provider.SetStepUp(policy)
		signIn := func(options ...oauth2.AuthCodeOption) string {
			query := setup.callbackQuery(
				setup.browser.SignIn(t.Context(), setup.authorizeURL(options...), ana, setup.password(ana)))
			if query.Has("error") {
				return query.Get("error")
			}
			c, _ := setup.exchange(query.Get("code"))
			return c.ACR + " " + strings.Join(c.AMR, " ")
		}

		if got := signIn(); got != " pwd" {
			t.Errorf("policy %d: acr and amr without acr_values = %q, want \" pwd\"", policy, got)
		}
		if got := signIn(oauth2.SetAuthURLParam("acr_values", "phr phrh")); got != want {
			t.Errorf("policy %d: result of a sign-in with acr_values = %q, want %q", policy, got, want)
		}
		if got := signIn(); policy == idp.Deliver && got != want {
			t.Errorf("acr and amr of the session after the step-up = %q, want %q", got, want)
		}
	}
}
