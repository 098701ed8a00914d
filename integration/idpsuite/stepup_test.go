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
	"time"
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
// whether that leads to the application. If not, a page must say why, after one visit to the provider.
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
	before := u.at.requestsSoFar()
	status, text = u.follow(u.browser.Get(u.c.t.Context(), to.String()))
	if n := u.at.requestsSoFar() - before; n != 1 {
		u.c.t.Errorf("%s: a step-up for %s asks the provider %d times", u, route, n)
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

// demandClass has a user try without a passkey, and again after they have set one up.
func demandClass(c *company, found *results) {
	users, works := c.everywhere("ana"), map[*user]bool{}
	for _, u := range users {
		if u.stepsUp("acr") {
			c.t.Errorf("%s: is let in without a passkey", u)
		}
		u.at.change(func() { u.passkey = true })
		works[u] = u.stepsUp("acr")
		found.note(u, class, yes(works[u]))
		if works[u] != (u.at.classes.strong != "") {
			c.t.Errorf("%s: is let in with a passkey: %t", u, works[u])
		}
	}
	c.until(time.Hour+step, func() {
		for _, u := range users {
			if u.opens("acr") != works[u] || !u.stream.open() {
				c.t.Fatalf("%s: a check at the provider has changed the class, or the connection has ended", u)
			}
		}
	})
}

// renewFactor has a user whose second factor is too old. A provider that can be asked for one wants it only
// then.
func renewFactor(c *company, _ *results) {
	users, works := c.everywhere("ana"), map[*user]bool{}
	for _, u := range users {
		works[u] = u.opens("mfa1")
	}
	c.until(time.Hour+step, func() {
		for _, u := range users {
			u.opens("any")
		}
	})
	for _, u := range users {
		u.at.change(func() { u.passkey, u.secondFactor = true, u.at.classes.multiFactor == "" })
		if u.stepsUp("mfa1") != works[u] {
			c.t.Errorf("%s: mfa works at the sign-in: %t, but not the same by a step-up", u, works[u])
		}
	}
}
