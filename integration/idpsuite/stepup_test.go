package idpsuite_test

import (
	"cmp"
	"encoding/json"
	"html"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

// classProfile describes how a provider handles authentication context classes (acr).
type classProfile struct {
	strong      string // the class that a rule requires; empty if none can be requested
	multiFactor string // another class that the provider reports after a second factor
	plain       string // the class that the provider reports otherwise
	unmet       string // error for a user without a passkey; if empty, the user signs in without the class
	contexts    bool   // uses Entra ID's claims parameter and acrs claim, and ignores acr_values
}

// demanded returns the class that the acr route requires.
func (c classProfile) demanded() string { return cmp.Or(c.strong, "phr") }

// wanted returns the classes that an authorization request asks for.
func (c classProfile) wanted(asked url.Values) []string {
	if !c.contexts {
		return strings.Fields(asked.Get("acr_values"))
	}

	var request struct {
		IDToken struct{ ACRS struct{ Value string } } `json:"id_token"`
	}
	_ = json.Unmarshal([]byte(asked.Get("claims")), &request)
	return strings.Fields(request.IDToken.ACRS.Value)
}

// deliver authenticates the user with their passkey if the request asks for a class that the provider
// knows. If the user has no passkey, it returns the provider's error code, which may be empty.
func (c classProfile) deliver(at *ssoSession, wanted []string) (unmet string) {
	i := slices.IndexFunc(wanted, func(class string) bool { return class == c.strong || class == c.multiFactor })
	switch {
	case i < 0:
	case !at.passkey:
		return c.unmet
	default:
		at.class = wanted[i]
	}
	return ""
}

// addTo writes the class of a session into an ID token.
func (c classProfile) addTo(token claims, at *ssoSession) {
	switch class := cmp.Or(at.class, c.plain); {
	case class == "":
	case c.contexts:
		token["acrs"] = []string{class}
	default:
		token["acr"] = class
	}
}

var stepUpButton = regexp.MustCompile(`href="([^"]*step_up=[^"]*)"`)

// stepsUp opens a route that denies the user, and follows the page's step-up button, if there is one. It
// reports whether the user then reaches the application. If not, a page must explain why, after at most one
// login.
func (u *user) stepsUp(route string) bool {
	u.c.t.Helper()
	status, text := u.visit(route)
	if status != http.StatusForbidden {
		u.c.t.Fatalf("%s: status of route %s before the step-up = %d, want 403: %s", u, route, status, text)
	}

	button := stepUpButton.FindStringSubmatch(text)
	if button == nil {
		return false
	}

	to, err := u.address(route).Parse(html.UnescapeString(button[1]))
	if err != nil {
		u.c.t.Fatal(err)
	}

	before := u.idp.logins(u.name)
	status, text = u.open(to.String())
	if n := u.idp.logins(u.name) - before; n > 1 {
		u.c.t.Errorf("%s: the step-up for route %s took %d logins, want at most 1", u, route, n)
	}

	if status != http.StatusOK && (status != http.StatusForbidden || !strings.Contains(text, "does not meet the requirements")) {
		u.c.t.Errorf("%s: the step-up for route %s ended with status %d, want 200, or 403 with an explanation: %s",
			u, route, status, text)
	}
	if u.opens(route) != (status == http.StatusOK) || !u.opens("any") {
		u.c.t.Errorf("%s: wrong access after a step-up with status %d, want the route allowed only after a 200, and the session still valid",
			u, status)
	}
	return status == http.StatusOK
}

func (s *server) requestsSoFar() (n int) {
	s.change(func() { n = s.requests })
	return n
}

func TestStepUpFailsWithoutSecondFactor(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	c := newCompany(t, slices.DeleteFunc(profiles(), func(p profile) bool { return !p.traits().mfa }))
	for _, s := range c.servers {
		u := c.signIn(s, "ana", false)
		if u.opens("mfa12") {
			t.Errorf("%s: the MFA route is allowed after a password-only sign-in, want it denied", u)
		}

		before := s.requestsSoFar()
		if u.stepsUp("acr") {
			t.Errorf("%s: the acr step-up succeeded without a passkey, want it to fail", u)
		}
		if n := s.requestsSoFar() - before; n > 1 {
			t.Errorf("%s: a failed step-up sent %d sign-in requests to the provider, want at most 1", u, n)
		}
	}
}
