package idpsuite_test

import (
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// variant returns a renamed copy of p with change applied.
func variant(p profile, name string, change func(*profile)) profile {
	p.name = name
	change(&p)
	return p
}

func TestOnlyUserSpecificRefreshErrorsEndSession(t *testing.T) {
	t.Parallel()

	oauth := func(status int, code string) errorResponse { return errorResponse{status, `{"error":"` + code + `"}`} }
	cases := []struct {
		provider profile
		refusal  errorResponse
		ends     bool
	}{
		{generic(), oauth(400, "invalid_request"), true}, // this is how Dex rejects a token
		{generic(), oauth(400, "access_denied"), true},
		{generic(), oauth(401, "unauthorized"), true},
		{generic(), oauth(200, "bad_refresh_token"), true},
		{auth0(), oauth(403, "mfa_required"), true},
		{gitHub(), errorResponse{401, `{"message":"Bad credentials"}`}, true},
		{generic(), oauth(400, "unauthorized_client"), false},
		{generic(), oauth(400, "invalid_scope"), false},
		{generic(), oauth(400, "server_error"), false},
		{generic(), oauth(400, "temporarily_unavailable"), false},
		{generic(), oauth(429, "too_many_requests"), false},
		{generic(), oauth(503, "invalid_grant"), false},
		{generic(), oauth(403, "Forbidden"), false}, // from a gateway in front of the provider
		{generic(), errorResponse{403, "<html>Request blocked: error=1020</html>"}, false},
		{generic(), errorResponse{200, "<html>Maintenance</html>"}, false},
		{gitHub(), errorResponse{403, `{"message":"API rate limit exceeded"}`}, false},
	}

	var all []profile
	for i, tc := range cases {
		all = append(all, variant(tc.provider, fmt.Sprint("case", i), func(p *profile) { p.refusal = tc.refusal }))
	}

	c := newCompany(t, all)
	users := c.signInAtAllProviders("ana")
	for _, u := range users {
		u.at.change(func() { u.disabled = true })
	}

	c.advanceTo(time.Hour+step, func() {})
	for i, u := range users {
		if ended := !u.fetches("any"); ended != cases[i].ends {
			t.Errorf("%s, refresh response %v: session ended = %v, want the opposite",
				cases[i].provider.name, cases[i].refusal, ended)
		}
	}
}

// Authelia's userinfo repeats a deleted user's groups. Only the missing profile claims reveal the deletion.
func TestDeletingAutheliaUserClosesTheirConnections(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{authelia(),
		variant(authelia(), "no-profile", func(p *profile) { p.oidc = "scopes: [openid, groups]" })})

	var streams []*connection
	for _, s := range c.servers {
		u := c.signIn(s, "ana", false)
		streams = append(streams, u.connect("staff"))
		s.change(func() { u.disabled = true })
	}
	c.advanceTo(time.Hour+2*step, func() {})

	if !streams[0].ends() {
		t.Error("the deleted user's connection is still open, want it closed")
	}
	if !streams[1].open() {
		t.Error("the connection was closed because of claims that were never requested, want it open")
	}
}

func TestWrongClientSecretKeepsSessionsAndWarns(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{auth0(), authelia(), authentik(), entra(), keycloak(), okta()})
	c.awaitClientSecretChecks(iapmeshv1.CheckResult_CHECK_RESULT_OK)
	users := c.signInAtAllProviders("ana")

	for _, s := range c.servers {
		s.change(func() { s.secret = "another" })
	}
	c.advanceTo(time.Hour+step, func() {})

	for _, u := range users {
		if !u.fetches("staff") {
			t.Errorf("%s: the session ended after the client secret became invalid, want it to continue", u)
		}
	}

	c.awaitClientSecretChecks(iapmeshv1.CheckResult_CHECK_RESULT_FINDING)
	warnings := strings.Join(c.applyAgain(), "\n")
	for _, s := range c.servers {
		if !strings.Contains(warnings, "IdentityProvider/"+s.name+": users cannot sign in: its token endpoint answers") {
			t.Errorf("Apply has no warning about the client secret of %s; warnings:\n%s", s.name, warnings)
		}
	}
}

func TestClaimsMissingFromRefreshAreRestoredByBrowserSignIn(t *testing.T) {
	t.Parallel()
	leavesOut := func(claim string, withoutIDToken bool) func(*profile) {
		return func(p *profile) {
			whole := p.userInfo
			p.userInfo = func(g *grant) claims {
				about := whole(g)
				delete(about, claim)
				return about
			}
			p.idToken = func(g *grant, refresh bool) claims {
				switch {
				case !refresh:
					return whole(g)
				case withoutIDToken:
					return nil
				}
				return p.userInfo(g)
			}
		}
	}

	routes := []string{"staff", "staff", "mail"}
	c := newCompany(t, []profile{variant(generic(), "groups", leavesOut("groups", false)),
		variant(generic(), "no-token", leavesOut("groups", true)), variant(generic(), "email", leavesOut("email", false))})

	users, others := c.signInAtAllProviders("ana"), map[*user]*connection{}
	for i, u := range users {
		u.stream, others[u] = u.connect(routes[i]), u.connect("any")
	}

	c.advanceTo(3*time.Hour, func() {
		for i, u := range users {
			if status, text := u.visit(routes[i]); status != http.StatusOK || u.forms() != 1 {
				t.Fatalf("%s: got status %d after %d login forms, want 200 after 1 form: %s", u, status, u.forms(), text)
			}
			if c.elapsed == time.Hour && !u.stream.open() {
				t.Errorf("%s: the connection was closed while its token is still valid, want it open", u)
			}
			if c.elapsed == time.Hour+2*step && (u.fetches(routes[i]) || !u.stream.ends()) {
				t.Errorf("%s: the old claim still grants access after session.recheck, want requests refused and the connection closed",
					u)
			}
		}
	})

	for _, u := range users {
		if !others[u].open() {
			t.Errorf("%s: a connection that does not depend on the missing claim was closed, want it open", u)
		}
	}
}

func TestUnverifiedEmailDoesNotMatchDomainRule(t *testing.T) {
	t.Parallel()
	withIDTokenClaims := func(more claims) func(*profile) {
		return func(p *profile) {
			first := p.idToken
			p.idToken = func(g *grant, refresh bool) claims {
				all := first(g, refresh)
				maps.Copy(all, more)
				return all
			}
		}
	}

	withUserInfo := func(all claims) func(*profile) {
		return func(p *profile) {
			p.oidc += "\n  always_ask_userinfo: true"
			p.idToken = func(g *grant, _ bool) claims { return claims{"email": g.email(), "groups": g.groups} }
			p.userInfo = func(*grant) claims { return maps.Clone(all) }
		}
	}

	c := newCompany(t, []profile{
		variant(generic(), "standard", withIDTokenClaims(claims{"email_verified": false})),
		variant(entra(), "entra", withIDTokenClaims(claims{"xms_edov": false})),
		variant(entra(), "no-token", func(p *profile) { // refreshes return no ID token, and userinfo lacks xms_edov
			withIDTokenClaims(claims{"xms_edov": false})(p)
			p.userInfo = func(g *grant) claims { return claims{"email": g.email(), "groups": g.groups} }
			first := p.idToken
			p.idToken = func(g *grant, refresh bool) claims {
				if refresh {
					return nil
				}
				return first(g, false)
			}
		}),
		variant(generic(), "only-userinfo", withUserInfo(claims{"email_verified": false})),
		variant(generic(), "no-answer", withUserInfo(claims{"too_long": strings.Repeat("x", 2<<20)})),
		variant(google(), "private", withIDTokenClaims(claims{"hd": nil})),
		variant(google(), "gmail", withIDTokenClaims(claims{"hd": nil, "email": "ana@gmail.com"})),
	})

	var users []*user
	for _, s := range c.servers {
		u, want := c.signIn(s, "ana", false), "ana@example.com is not verified"
		if users = append(users, u); s.name == "gmail" {
			want = "You are signed in as ana@gmail.com"
		}
		if status, text := u.visit("mail"); status != http.StatusForbidden || !strings.Contains(text, want) {
			t.Errorf("%s: status = %d, want 403 and the text %q; page: %s", u, status, want, text)
		}
	}

	c.advanceTo(time.Hour+step, func() {})
	for _, u := range users {
		if u.fetches("mail") {
			t.Errorf("%s: the domain rule matches after a refresh, want the email to stay unverified", u)
		}
	}
}

// Entra ID may report neither when the user authenticated, nor that it only recognized the browser's
// session.
func TestSilentSignInDoesNotRenewMFA(t *testing.T) {
	t.Parallel()
	noRefreshToken := func(p *profile) { p.offline = func(url.Values) bool { return false } }
	c := newCompany(t, []profile{variant(entra(), "entra", noRefreshToken)})
	u := c.signIn(c.servers[0], "ana", true)

	c.advanceTo(2*time.Hour, func() { u.opens("any") })
	if u.opens("mfa1") || !u.opens("mfa12") {
		t.Errorf("%s: silent sign-ins changed the age of the MFA, want the 1h MFA route denied and the 12h MFA route allowed",
			u)
	}

	if u.signOut(); !u.opens("mfa1") {
		t.Errorf("%s: the 1h MFA route is denied after a new sign-in with MFA, want it allowed", u)
	}
}

func TestSignInRetriesWithoutOfflineAccessIfDenied(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{variant(keycloak(), "keycloak", func(p *profile) { p.oidc += "\n  access_type: offline" })})
	if u := c.signIn(c.servers[0], "ana", false); u.forms() != 2 {
		t.Errorf("%s: login forms = %d, want 2: one with offline_access, and one without", u, u.forms())
	}
}

func TestSwitchingAccountsClosesPreviousUserConnections(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{google(), samlProfiles()[0]})
	users := c.signInAtAllProviders("ana")

	c.advanceTo(2*time.Hour, func() { // afterwards, the browsers have newer sessions than their connections
		for _, u := range users {
			u.opens("any")
		}
	})

	for _, u := range users {
		u.useNewAccount("bob", false)
		other := c.mesh.In(region).URL(nodetest.EchoHost, "/.iapmesh/sign_in?account=other&rd="+u.address("any").Path)
		if status, text := u.follow(u.browser.Get(t.Context(), other)); status != http.StatusOK || u.forms() != 1 {
			t.Fatalf("%s: switching accounts: got status %d after %d login forms, want 200 after 1 form: %s",
				u, status, u.forms(), text)
		}
		c.mesh.Eventually(u.String()+" has no connection of ana", func() bool { return !u.stream.open() })
	}
}

func TestSignOutAfterTokenExpiryClosesConnections(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{google()})
	u := c.signInAtAllProviders("ana")[0]

	c.advanceTo(2*time.Hour, func() {})
	if !u.stream.open() {
		t.Fatalf("%s: the connection closed before the sign-out, want it open", u)
	}

	if _, text := u.signOut(); !strings.Contains(text, "Your session has ended in every region") {
		t.Errorf("%s: the sign-out page does not say that the session ended in every region: %s", u, text)
	}
	c.mesh.Eventually("the connection is closed", func() bool { return !u.stream.open() })
}

func TestDecliningRefreshTokenDoesNotAvoidRechecks(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{okta()})
	c.signInAtAllProviders("ana")

	s := c.servers[0]
	s.change(func() { s.offline = func(url.Values) bool { return false } }) // as if the user had removed the offline scope
	u := c.signInAtAllProviders("mallory")[0]

	if c.advanceTo(time.Hour+2*step, func() {}); !u.stream.ends() {
		t.Errorf("%s: the connection is still open after session.recheck, want it closed", u)
	}
}

func TestSignOutRevokesGitHubToken(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{gitHub()})
	u := c.signIn(c.servers[0], "ana", false)
	u.signOut()
	c.mesh.Eventually("GitHub has revoked the user's token", func() (none bool) {
		u.at.change(func() { none = len(u.at.grants) == 0 })
		return none
	})
}

func TestApplyWarnsAboutMisconfiguredProviders(t *testing.T) {
	t.Parallel()
	withDiscovery := func(entry string) func(*profile) {
		return func(p *profile) { p.discovery = strings.TrimSuffix(p.discovery, "}") + "," + entry + "}" }
	}
	withSetting := func(setting string) func(*profile) { return func(p *profile) { p.oidc = setting } }

	all, want := profiles(), map[string]string{
		"Route/github-mfa1": "it matches no user of github", "Route/google-mfa1": "it matches no user of google",
		"Route/groups-staff": "Google sends no groups",
	}

	for name, tc := range map[string]struct {
		provider profile
		change   func(*profile)
		want     string
	}{
		"hs256":     {authentik(), withDiscovery(`"id_token_signing_alg_values_supported":["HS256"]`), `only with "HS256": choose a signing key`},
		"implicit":  {generic(), withDiscovery(`"response_types_supported":["id_token"]`), "enable the authorization code flow"},
		"jwt":       {generic(), withDiscovery(`"token_endpoint_auth_methods_supported":["private_key_jwt"]`), "allow client_secret_basic"},
		"grants":    {googleOffline(), withDiscovery(`"grant_types_supported":["authorization_code"]`), "does not support refresh tokens"},
		"keys":      {generic(), func(p *profile) { p.noKeys = true }, "users cannot sign in: its keys"},
		"scope":     {generic(), withSetting("scopes: [openid, unknown]"), "it rejects one of the scopes"},
		"offline":   {google(), withSetting("scopes: [openid, offline_access]"), "Google rejects offline_access"},
		"teams":     {gitHub(), withSetting("scopes: [user]"), "without read:org"},
		"claim":     {gitHub(), withSetting("email_claim: login"), "GitHub ignores"},
		"authelia2": {authelia(), withSetting("scopes: [openid]"), "Authelia sends no groups"},
		"graph":     {entra(), withSetting("scopes: [openid]\n  microsoft_graph: https://127.0.0.1:1"), "without User.Read"},
		"groups":    {google(), func(p *profile) { p.staff = "staff" }, ""},
		// A single field of the wrong type does not invalidate the discovery document.
		"odd": {generic(), withDiscovery(`"prompt_values_supported":"login"`), ""},
	} {
		if all = append(all, variant(tc.provider, name, tc.change)); tc.want != "" {
			want["IdentityProvider/"+name] = tc.want
		}
	}

	var warnings []string
	for some := range slices.Chunk(all, 13) { // Apply probes only a limited number of providers per call
		warnings = append(warnings, newCompany(t, some).applyAgain()...)
	}

	for ref, text := range want {
		if !slices.ContainsFunc(warnings, func(w string) bool { return strings.HasPrefix(w, ref+": ") && strings.Contains(w, text) }) {
			t.Errorf("no warning about %s contains %q, want one", ref, text)
		}
	}

	for _, w := range warnings {
		if ref, _, _ := strings.Cut(w, ": "); strings.HasPrefix(ref, "IdentityProvider/") && want[ref] == "" {
			t.Errorf("unexpected warning about a correctly configured provider: %s", w)
		}
	}
}
