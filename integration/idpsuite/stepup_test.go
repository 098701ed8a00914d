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

	"github.com/iapmesh/iapmesh/internal/testkit/tier"
)

// classProfile is how a provider deals with classes of authentication.
type classProfile struct {
	strong      string // the class that a rule demands; empty: there is none to ask for
	multiFactor string // another one that it delivers after a second factor
	plain       string // what it names if it delivers neither
	unmet       string // its error for a user without a passkey; empty: it signs them in without the class
	contexts    bool   // it has Entra ID's claims parameter and acrs, and ignores acr_values
}

// demanded is the class in the rule of the route acr.
func (c classProfile) demanded() string { return cmp.Or(c.strong, "phr") }

// wanted reads the classes from an authorization request.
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

// deliver asks the user for their passkey, if a class is wanted that the provider knows. It returns its
// error, if it has one.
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

// stepsUp opens a route that refuses the user, and presses the page's button, if it has one. It reports
// whether that leads to the application. If not, a page must say why, after at most one login.
func (u *user) stepsUp(route string) bool {
	u.c.t.Helper()
	status, text := u.visit(route)
	if status != http.StatusForbidden {
		u.c.t.Fatalf("%s: %s before a step-up: %d %s", u, route, status, text)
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
		u.c.t.Errorf("%s: a step-up for %s takes %d logins", u, route, n)
	}

	if status != http.StatusOK && (status != http.StatusForbidden || !strings.Contains(text, "does not meet the requirements")) {
		u.c.t.Errorf("%s: a step-up for %s ends with %d %s", u, route, status, text)
	}
	if u.opens(route) != (status == http.StatusOK) || !u.opens("any") {
		u.c.t.Errorf("%s: after a step-up with %d, the user has the wrong access", u, status)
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
			t.Errorf("%s: a password counts as MFA", u)
		}

		before := s.requestsSoFar()
		if u.stepsUp("acr") {
			t.Errorf("%s: has the class without a passkey", u)
		}
		if n := s.requestsSoFar() - before; n > 1 {
			t.Errorf("%s: a failed step-up asks the provider %d times", u, n)
		}
	}
}
