package idpsuite_test

import (
	"cmp"
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const (
	clientID      = "iapmesh"
	personCookie  = "person" // names the account that the browser's user logs in with
	sessionCookie = "sso"
	staffObjectID = "3f2504e0-4f89-11d3-9a0c-0305e82c3301"
)

var signingKey = sync.OnceValue(func() *rsa.PrivateKey {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		panic(err)
	}
	return key
})

// account is a user at a provider.
type account struct {
	name         string
	number       int
	groups       []string
	secondFactor bool // the provider requires a second factor at each sign-in
	passkey      bool // the user has a passkey, which is used only if an acr class is requested
	disabled     bool
	refreshToken string // the most recently issued refresh token
	formsShown   int    // how many times the provider has shown the user a form
	// slow makes the user take slowFactor for the second factor, and slowRedirect for the redirect after the
	// form.
	slow bool
}

func (a *account) email() string { return a.name + "@example.com" }

// ssoSession is a browser's session at the provider.
type ssoSession struct {
	*account
	id          string
	index       string // the SessionIndex of the session's last SAML assertion
	class       string // the authentication class, if one was requested and satisfied
	began, used time.Time
	ended       bool
	replaces    bool // the session was created by a forced login during an earlier session
}

// grant is the authorization that a code, an access token or a refresh token represents.
type grant struct {
	*account
	session *ssoSession
	params  url.Values

	firstGroups []string // the groups at the time of the sign-in
	interactive bool     // the user saw a login form or an MFA challenge
}

// server simulates an identity provider that behaves as its profile describes. It uses the mesh's clock.
type server struct {
	profile
	t    *testing.T
	mesh *nodetest.Mesh
	url  string

	mu   sync.Mutex // guards the server's fields, its profile and its accounts
	down bool
	// intercept, if set, sees each request first and reports whether it has written the response.
	intercept func(w http.ResponseWriter, r *http.Request) bool
	requests  int // number of sign-in requests received
	secret    string
	accounts  map[string]*account
	sessions  map[string]*ssoSession
	grants    map[string]*grant // by code, access token or refresh token
}

func newServer(t *testing.T, mesh *nodetest.Mesh, p profile) *server {
	s := &server{profile: p, t: t, mesh: mesh, secret: nodetest.ClientSecret, accounts: map[string]*account{},
		sessions: map[string]*ssoSession{}, grants: map[string]*grant{}}
	s.url = mesh.Serve(s).URL
	return s
}

// change runs f with the server's lock held, so that no request is served meanwhile.
func (s *server) change(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *server) issuerURL() string { return s.url + s.issuer }

// yaml returns the IdentityProvider resource as an administrator would write it.
func (s *server) yaml() string {
	if s.saml != nil {
		return fmt.Sprintf("kind: IdentityProvider\nname: %s\nsaml:\n  metadata_url: %s/metadata\n  ca: %q\n",
			s.name, s.url, s.mesh.CertPEM())
	}
	return fmt.Sprintf("kind: IdentityProvider\nname: %s\n%s\noidc:\n  issuer: %s\n  client_id: %s\n"+
		"  client_secret: {secret: dev-client}\n  ca: %q\n  %s\n", s.name, s.settings, s.issuerURL(), clientID,
		s.mesh.CertPEM(), strings.ReplaceAll(s.oidc, "BASE", s.url))
}

func (s *server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.down {
		http.Error(w, "<html>Service Unavailable</html>", http.StatusServiceUnavailable)
		return
	}
	if s.intercept != nil && s.intercept(w, r) {
		return
	}
	if s.saml != nil {
		s.serveSAML(w, r)
		return
	}

	var document claims
	if err := json.Unmarshal([]byte(strings.ReplaceAll(s.discovery, "BASE", s.url)), &document); err != nil {
		s.t.Errorf("%s: decode the profile's discovery document: %v", s.name, err)
	}

	switch s.url + r.URL.Path {
	case strings.TrimSuffix(s.issuerURL(), "/") + "/.well-known/openid-configuration",
		s.url + "/.well-known/ssf-configuration":
		writeJSON(w, document)
	case s.url + "/.well-known/okta-organization":
		writeJSON(w, claims{"pipeline": s.login.oktaPipeline})
	case document["jwks_uri"]:
		keys := []jose.JSONWebKey{{Key: signingKey().Public(), KeyID: "k"}}
		writeJSON(w, jose.JSONWebKeySet{Keys: slices.DeleteFunc(keys, func(jose.JSONWebKey) bool { return s.noKeys })})
	case document["authorization_endpoint"]:
		s.authorize(w, r, document["authorization_response_iss_parameter_supported"] != nil)
	case document["token_endpoint"]:
		s.token(w, r)
	case document["userinfo_endpoint"]:
		if g := s.bearer(w, r); g != nil {
			about := s.userInfo(g)
			about["sub"] = g.name
			writeJSON(w, about)
		}
	case document["revocation_endpoint"]:
		if s.authenticate(w, r) {
			delete(s.grants, r.PostFormValue("token"))
		}
	case document["end_session_endpoint"]:
		s.endSession(w, r)
	case s.url + "/v1.0/me/getMemberObjects": // Microsoft Graph API
		if g := s.bearer(w, r); g != nil {
			writeJSON(w, claims{"value": []string{staffObjectID}})
		}
	default:
		s.serveGitHub(w, r)
	}
}

func writeJSON[T any](w http.ResponseWriter, body T) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(body)
}

func (a errorResponse) write(w http.ResponseWriter) {
	if w.Header().Set("Content-Type", "text/html"); strings.HasPrefix(a.body, "{") {
		w.Header().Set("Content-Type", "application/json")
	}
	w.WriteHeader(a.status)
	_, _ = io.WriteString(w, a.body)
}

func (s *server) isActive(at *ssoSession) bool {
	return at != nil && !at.ended && (s.idle == 0 || s.mesh.Now().Sub(at.used) < s.idle)
}

func (s *server) sessionOf(r *http.Request) *ssoSession {
	if c, err := r.Cookie(sessionCookie); err == nil {
		return s.sessions[c.Value]
	}
	return nil
}

// signIn returns the browser's session, or starts one for the user named in the person cookie. If it
// returns nil, it has written an error response.
func (s *server) signIn(w http.ResponseWriter, r *http.Request, ask bool) *ssoSession {
	s.requests++
	at := s.sessionOf(r)

	if ask || !s.isActive(at) {
		person, err := r.Cookie(personCookie)
		if err != nil {
			http.Error(w, "nobody fills in the form", http.StatusBadRequest)
			return nil
		}
		at = &ssoSession{account: s.accounts[person.Value], id: rand.Text(), began: s.mesh.Now(),
			replaces: s.isActive(at)}
		at.formsShown++
		if at.slow {
			s.waitForFactor(at)
		}
		s.sessions[at.id] = at
		http.SetCookie(w, &http.Cookie{Name: sessionCookie, Value: at.id, Path: "/"})
	}

	if at.disabled {
		http.Error(w, "your account is disabled", http.StatusForbidden)
		return nil
	}
	at.used = s.mesh.Now()
	return at
}

func (s *server) authorize(w http.ResponseWriter, r *http.Request, withIssuer bool) {
	asked := r.URL.Query()
	back, prompts := url.Values{"state": {asked.Get("state")}}, strings.Fields(asked.Get("prompt"))
	if withIssuer {
		back.Set("iss", s.issuerURL())
	}

	if strings.Contains(asked.Get("scope"), "unknown") {
		back.Set("error", "invalid_scope")
	} else if slices.Contains(prompts, "none") {
		back.Set("error", "login_required")
	} else {
		choose := s.selectsAccount && slices.Contains(prompts, "select_account")
		at := s.signIn(w, r, choose || s.wantsLogin(s.sessionOf(r), asked))
		if at == nil {
			return
		}

		if s.loops(at, asked) {
			http.Error(w, "the provider shows its form again and again", http.StatusLoopDetected)
			return
		}

		if unmet := s.classes.deliver(at, s.classes.wanted(asked)); unmet != "" {
			back.Set("error", unmet)
		} else {
			back.Set("code", s.issue(&grant{account: at.account, session: at, params: asked,
				firstGroups: slices.Clone(at.groups), interactive: at != s.sessionOf(r) || asked.Has("acr_values")}))
		}
	}

	http.Redirect(w, r, asked.Get("redirect_uri")+"?"+back.Encode(), http.StatusFound)
}

func (s *server) issue(g *grant) string {
	token := rand.Text()
	s.grants[token] = g
	return token
}

// authenticate reports whether the request has valid client credentials. If not, it has written an error
// response.
func (s *server) authenticate(w http.ResponseWriter, r *http.Request) bool {
	id, secret, basic := r.BasicAuth()
	method := "client_secret_basic"
	if !basic {
		id, secret, method = r.PostFormValue("client_id"), r.PostFormValue("client_secret"), "client_secret_post"
	}

	if id != clientID || secret != s.secret || method != cmp.Or(s.method, method) {
		s.wrongClient.write(w)
		return false
	}
	return true
}

func (s *server) token(w http.ResponseWriter, r *http.Request) {
	if !s.authenticate(w, r) {
		return
	}

	refresh := r.PostFormValue("grant_type") == "refresh_token"
	sent := cmp.Or(r.PostFormValue("refresh_token"), r.PostFormValue("code"))
	g := s.grants[sent]
	switch {
	case g == nil && refresh && s.staleToken != errorResponse{}:
		s.staleToken.write(w)
		return
	case g == nil, refresh && s.idle > 0 && !s.isActive(g.session),
		!refresh && oauth2.S256ChallengeFromVerifier(r.PostFormValue("code_verifier")) != g.params.Get("code_challenge"):
		errorResponse{400, invalidGrant}.write(w)
		return
	case g.disabled && s.refusal != errorResponse{}:
		s.refusal.write(w)
		return
	case g.has("offline_access") && s.noOffline != errorResponse{}:
		g.session.ended = true // the SSO session ends, so other applications ask for the password again
		s.noOffline.write(w)
		return
	}

	g.session.used = s.mesh.Now()
	tokens := claims{"access_token": s.issue(g), "token_type": "Bearer"}
	if !refresh || s.rotates {
		delete(s.grants, sent)
	}
	if (!refresh || s.rotates || s.reissues) && !s.github && s.offline(g.params) {
		if s.oneToken {
			delete(s.grants, g.refreshToken)
		}
		g.refreshToken = s.issue(g)
		tokens["refresh_token"] = g.refreshToken
	}

	if s.github {
		writeJSON(w, tokens)
		return
	}

	if c := s.idToken(g, refresh); c != nil {
		if c["sub"] = g.name; !refresh {
			c["nonce"] = g.params.Get("nonce")
		}
		if s.maxAge && g.params.Has("max_age") {
			c["auth_time"] = g.session.began.Unix()
		}
		if age, limited := maxAgeOf(g.params); limited && s.login.expiresByMaxAge && !refresh {
			c["exp"] = g.session.began.Add(age).Unix()
		}
		s.classes.addTo(c, g.session)
		tokens["id_token"] = s.sign(c)
	}

	writeJSON(w, tokens)
}

// bearer returns the grant of the request's access token. If it returns nil, it has written an error
// response.
func (s *server) bearer(w http.ResponseWriter, r *http.Request) *grant {
	g := s.grants[strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")]
	if g == nil {
		errorResponse{401, `{"error":"invalid_token"}`}.write(w)
	}
	return g
}

func (s *server) sign(c claims) string {
	now := s.mesh.Now()
	all := claims{"iss": s.issuerURL(), "aud": clientID, "iat": now.Unix(), "exp": now.Add(time.Hour).Unix()}
	maps.Copy(all, c)

	payload, _ := json.Marshal(all)
	signer, _ := jose.NewSigner(jose.SigningKey{Algorithm: jose.RS256,
		Key: jose.JSONWebKey{Key: signingKey(), KeyID: "k"}}, nil)
	signed, _ := signer.Sign(payload)
	token, _ := signed.CompactSerialize()
	return token
}

func (s *server) endSession(w http.ResponseWriter, r *http.Request) {
	asked := r.URL.Query()
	if hint := asked.Get("id_token_hint"); s.needsHint || hint != "" {
		signed, err := jose.ParseSignedCompact(hint, []jose.SignatureAlgorithm{jose.RS256})
		if err == nil {
			_, err = signed.Verify(signingKey().Public())
		}
		if err != nil {
			errorResponse{400, `{"error":"invalid_request"}`}.write(w)
			return
		}
	}

	if at := s.sessionOf(r); at != nil {
		at.ended = true
	}
	http.Redirect(w, r, asked.Get("post_logout_redirect_uri")+"?state="+asked.Get("state"), http.StatusFound)
}

// toMesh builds a request to one of the endpoints that the mesh offers for this provider.
func (s *server) toMesh(method, path, contentType, body string) *http.Request {
	r, _ := http.NewRequestWithContext(s.t.Context(), method,
		s.mesh.In(region).URL(nodetest.SignInHost, "/.iapmesh/providers/"+s.name+"/"+path), strings.NewReader(body))
	r.Header.Set("Content-Type", contentType)
	return r
}

// backChannel builds a back-channel logout request. The claims in more are added to the logout token's
// events.
func (s *server) backChannel(at *ssoSession, more claims) *http.Request {
	events := claims{"http://schemas.openid.net/event/backchannel-logout": claims{}}
	maps.Copy(events, more)
	token := s.sign(claims{"sub": at.name, "sid": at.id, "jti": rand.Text(), "events": events})
	return s.toMesh(http.MethodPost, "backchannel_logout", "application/x-www-form-urlencoded", "logout_token="+token)
}

// serveGitHub simulates the API of GitHub Enterprise Server.
func (s *server) serveGitHub(w http.ResponseWriter, r *http.Request) {
	path, api := strings.CutPrefix(r.URL.Path, "/api/v3/")
	if !api || !s.github {
		http.NotFound(w, r)
		return
	}

	if path == "applications/"+clientID+"/token" && r.Method == http.MethodDelete {
		var body struct {
			Token string `json:"access_token"`
		}
		if s.authenticate(w, r) && json.NewDecoder(r.Body).Decode(&body) == nil {
			delete(s.grants, body.Token)
			w.WriteHeader(http.StatusNoContent)
		}
		return
	}

	g, organization := s.bearer(w, r), claims{"login": "Acme-Corp"}
	switch {
	case g == nil:
	case g.disabled:
		cmp.Or(s.refusal, errorResponse{403, `{"message":"Sorry. Your account was suspended."}`}).write(w)
	case path == "user":
		writeJSON(w, claims{"id": g.number, "login": g.name})
	case path == "user/emails":
		writeJSON(w, []claims{{"email": g.email(), "primary": true, "verified": true}})
	case path == "user/orgs":
		writeJSON(w, []claims{organization})
	default:
		teams := []claims{}
		for _, group := range g.groups {
			teams = append(teams, claims{"slug": group, "organization": organization})
		}
		writeJSON(w, teams)
	}
}

// manyGroups returns n group names that do not compress.
func manyGroups(n int) (groups []string) {
	for i := range n {
		groups = append(groups, oauth2.S256ChallengeFromVerifier(fmt.Sprint(i))[:25])
	}
	return groups
}
