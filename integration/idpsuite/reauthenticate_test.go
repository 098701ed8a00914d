package idpsuite_test

import (
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

const (
	slowFactor   = 4 * time.Minute
	slowRedirect = 3 * time.Second
)

// loginProfile describes how a provider handles prompt=login and max_age. The zero value follows OpenID
// Connect Core 1.0 §3.1.2.1, as these providers do:
//
//	Auth0: auth0.com/docs/authenticate/login/max-age-reauthentication
//	Keycloak: requireReauthentication in OIDCLoginProtocol.java (not checked against a release)
//	Okta Identity Engine: developer.okta.com/docs/guides/step-up-authentication
type loginProfile struct {
	// wanted reports whether a user who has a session must log in again. If it is nil, the provider follows
	// the standard.
	wanted func(loginRequest) bool

	checksAgain     bool // the provider evaluates the request again when the browser returns from the login
	rejectsZero     bool // no login satisfies max_age=0
	timeOfPassword  bool // auth_time is the time of the password entry, not of the last factor
	expiresByMaxAge bool // the ID token expires max_age after auth_time
	oktaPipeline    string
}

// loginRequest is an authorization request of a user who has a session at the provider.
type loginRequest struct {
	session     *ssoSession
	age         time.Duration // age of the session
	promptLogin bool
	maxAge      time.Duration
	hasMaxAge   bool
}

func (r loginRequest) tooOld() bool { return r.hasMaxAge && r.age > r.maxAge }

func always(loginRequest) bool { return true }
func never(loginRequest) bool  { return false }

// Source: AuthorizationFlowInitView.get in authentik/providers/oauth2/views/authorize.py, at development
// commit 02a34d22. It skips a max_age of 0. For prompt=login, it notes the current login in the session,
// accepts any other login, and never removes the note.
func authentikLogin() loginProfile {
	return loginProfile{checksAgain: true, wanted: func(r loginRequest) bool {
		return r.maxAge > 0 && r.tooOld() || r.promptLogin && !r.session.replaces
	}}
}

// Source: RequestFormRequiresLogin in internal/oidc/util.go of Authelia 4.39.20, which runs before and after
// the login. It measures the age at the time of the original request, and no age satisfies a max_age of 0.
func autheliaLogin() loginProfile {
	return loginProfile{rejectsZero: true}
}

// Microsoft documents prompt=login, but not max_age. The rest combines bug reports: issue 46078 of
// keycloak/keycloak, and issues 444 and 455 of AzureAD/microsoft-authentication-library-for-python.
func entraLogin() loginProfile { return loginProfile{timeOfPassword: true, expiresByMaxAge: true} }

// Source: developer.okta.com/docs/guides/step-up-authentication, which says to send max_age=1 instead of 0 to
// Classic Engine. It does not say what happens otherwise, so the profile assumes that the session is reused.
func oktaClassic() profile {
	p := okta()
	p.name = "okta-classic"
	p.classes.strong = p.classes.multiFactor // phr needs Identity Engine

	// A "thin" ID token: support.okta.com/help/s/article/Okta-Groups-or-Attribute-Missing-from-Id-Token.
	p.idToken = func(g *grant, refresh bool) claims {
		c := okta().idToken(g, refresh)
		delete(c, "groups")
		return c
	}
	p.login = loginProfile{oktaPipeline: "v1", wanted: func(r loginRequest) bool {
		return r.maxAge > 0 && r.tooOld()
	}}
	return p
}

func maxAgeOf(asked url.Values) (age time.Duration, limited bool) {
	seconds, err := strconv.Atoi(asked.Get("max_age"))
	return time.Duration(seconds) * time.Second, err == nil
}

// wantsLogin reports whether an authorization request makes the provider show its login form.
func (s *server) wantsLogin(at *ssoSession, asked url.Values) bool {
	if at == nil {
		return true
	}

	r := loginRequest{session: at, age: s.mesh.Now().Sub(at.began),
		promptLogin: slices.Contains(strings.Fields(asked.Get("prompt")), "login")}
	r.maxAge, r.hasMaxAge = maxAgeOf(asked)
	if s.login.wanted != nil {
		return s.login.wanted(r)
	}
	return r.promptLogin || r.tooOld()
}

// loops reports whether the provider demands another login when the browser returns from a login, which
// would loop forever.
func (s *server) loops(at *ssoSession, asked url.Values) bool {
	if s.login.rejectsZero {
		return asked.Get("max_age") == "0"
	}
	return s.login.checksAgain && at.replaces && s.wantsLogin(at, asked)
}

// waitForFactor advances the clock by the time that a slow user needs for the second factor and the
// redirect.
func (s *server) waitForFactor(at *ssoSession) {
	s.mesh.Drift(slowFactor)
	if !s.login.timeOfPassword {
		at.began = s.mesh.Now()
	}
	s.mesh.Drift(slowRedirect)
}

// requestStepUp follows a link that asks for a fresh second factor, two minutes after the user's last
// action.
func (u *user) requestStepUp() (status int, text string) {
	u.c.t.Helper()
	u.c.mesh.Drift(2 * time.Minute)

	link := u.address("mfa1")
	link.RawQuery = url.Values{"rd": {link.Path}, "step_up": {"mfa"}}.Encode()
	link.Path = "/.iapmesh/sign_in"
	return u.follow(u.browser.Get(u.c.t.Context(), link.String()))
}

func TestRepeatedStepUpSucceedsWithSlowSecondFactor(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	c := newCompany(t, []profile{authelia(), authentik(), entra(), oktaClassic(), auth0(), keycloak(), okta(),
		samlProfiles()[0]})

	for _, u := range c.signInAtAllProviders("ana") {
		s := u.at
		s.change(func() { u.slow, u.passkey = true, true })

		for attempt := 1; attempt <= 2; attempt++ {
			status, text := u.requestStepUp()
			if status != http.StatusOK || u.forms() != 1+attempt {
				t.Errorf("%s: step-up %d: got status %d after %d login forms, want 200 and one new form per step-up: %.300s",
					s.name, attempt, status, u.forms(), text)
			}
		}
		if s.saml != nil {
			continue
		}

		// The provider reuses its session, which is two minutes old: well within the max_age for Entra ID.
		s.change(func() { s.login.wanted = never })
		status, text := u.requestStepUp()
		if status != http.StatusForbidden || !strings.Contains(text, "that you have just signed in") {
			t.Errorf("%s: step-up that reuses the provider's old session: status = %d, want 403 and a page about the missing fresh sign-in: %.300s",
				s.name, status, text)
		}
	}
}
