package login_test

import (
	"bytes"
	"compress/flate"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"io"
	"log"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/crewjam/saml/samlidp"
	"golang.org/x/crypto/bcrypt"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/samltest"
)

const samlPassword = "correct horse"

// samlProvider is a SAML identity provider for the route hr.
type samlProvider struct {
	mesh   *testMesh
	server *httptest.Server
	*samlidp.Server
	fetched   atomic.Int64 // number of requests for its metadata
	onlyForms atomic.Bool  // its metadata offers only the HTTP-POST binding, not HTTP-Redirect
}

func (mesh *testMesh) samlProvider(more string) *samlProvider {
	mesh.t.Helper()
	p := &samlProvider{mesh: mesh}
	p.server = mesh.serve(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/metadata" {
			p.ServeHTTP(rw, r)
			return
		}
		p.fetched.Add(1)
		w := httptest.NewRecorder()
		p.ServeHTTP(w, r)
		text := w.Body.String()
		if p.onlyForms.Load() {
			text = strings.ReplaceAll(text, "bindings:HTTP-Redirect", "bindings:none")
		}
		_, _ = io.WriteString(rw, text)
	}))

	at, err := url.Parse(p.server.URL)
	if err != nil {
		mesh.t.Fatal(err)
	}
	key, certificate := providerKey(mesh.t)
	p.Server, err = samlidp.New(samlidp.Options{URL: *at, Signer: key, Certificate: certificate,
		Store: &samlidp.MemoryStore{}, Logger: log.New(mesh.t.Output(), "", 0)})
	if err != nil {
		mesh.t.Fatal(err)
	}

	hash, err := bcrypt.GenerateFromPassword([]byte(samlPassword), bcrypt.MinCost)
	if err != nil {
		mesh.t.Fatal(err)
	}
	if err := p.Store.Put("/users/ana", samlidp.User{Name: "ana", Email: ana, HashedPassword: hash,
		CommonName: "Ana", Groups: []string{"hr"}}); err != nil {
		mesh.t.Fatal(err)
	}

	mesh.apply(mesh.yaml() + `
---
kind: IdentityProvider
name: corp
saml:
  metadata_url: ` + p.server.URL + `/metadata
  groups_attribute: urn:oid:1.3.6.1.4.1.5923.1.1.1.1
  ca: |
    ` + strings.ReplaceAll(strings.TrimSpace(string(mesh.authority.CertPEM())), "\n", "\n    ") + more + `
---
kind: Route
name: hr
hosts: [billing.shop.localhost]
upstreams: [{url: http://10.0.0.5:8080}]
identity_providers: [corp]
allow: [{groups: [corp/hr]}]
`)
	p.register()
	return p
}

// register uploads the mesh's SAML metadata to the provider, as an administrator would. replace holds pairs
// of old and new text to change in the metadata.
func (p *samlProvider) register(replace ...string) {
	p.mesh.t.Helper()
	metadata := p.mesh.user().get(p.mesh.url("eu", "auth", "/.iapmesh/saml"))
	r := httptest.NewRequest(http.MethodPut, "/services/mesh", strings.NewReader(
		strings.NewReplacer(replace...).Replace(body(p.mesh.t, metadata))))
	w := httptest.NewRecorder()
	p.ServeHTTP(w, r)
	if w.Code != http.StatusNoContent {
		p.mesh.t.Fatalf("registering the mesh's metadata: status = %d, want 204; response: %s\nmetadata: %s",
			w.Code, w.Body, body(p.mesh.t, metadata))
	}
}

// form submits the only form on a page, as the page's script or the user would.
func (u *user) form(page *http.Response, fields map[string]string) *http.Response {
	u.mesh.t.Helper()
	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 {
		u.mesh.t.Fatalf("page %s (status %d) has %d forms (error %v), want 1: %s",
			page.Request.URL, page.StatusCode, len(forms), err, body(u.mesh.t, page))
	}
	next, err := u.Submit(u.mesh.t.Context(), page, forms[0], fields)
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	return next
}

// answer signs the user in at the provider and then visits address. It returns the provider's page with the
// SAML response form, which a script would submit. The user signs in first because the provider's login
// form drops the signature of a request.
func (p *samlProvider) answer(u *user, address string) *http.Response {
	p.mesh.t.Helper()
	u.form(u.get(p.server.URL+"/login"), map[string]string{"user": "ana", "password": samlPassword})
	return u.get(address)
}

func TestUserSignsInWithSAML(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	u := mesh.user()
	hr := mesh.url("eu", "billing.shop", "/people?q=a")

	g := mesh.expectSignedIn(u.form(p.answer(u, hr), nil))
	if g.URI != "/people?q=a" || g.Email != ana || g.Subject != "corp/"+ana || !g.Allowed {
		t.Errorf("identity = %+v, want ana from corp, allowed, at /people?q=a", g)
	}
	if again := mesh.expectSignedIn(u.get(mesh.url("us", "billing.shop", "/"))); again.Session != g.Session {
		t.Errorf("session %s in the other region, want %s", again.Session, g.Session)
	}
	if _, has := u.Cookie(mesh.url("eu", "auth", "/"), session.CookieName); !has {
		t.Error("the sign-in host has no session cookie after the sign-in, want one")
	}
}

// providerKey returns the key and certificate that all SAML providers in these tests share.
func providerKey(t testing.TB) (*rsa.PrivateKey, *x509.Certificate) {
	t.Helper()
	pair, err := tls.X509KeyPair(otherKey(), otherKey())
	if err != nil {
		t.Fatal(err)
	}
	return pair.PrivateKey.(*rsa.PrivateKey), pair.Leaf
}

var otherKey = sync.OnceValue(func() []byte {
	key, err := saml.NewKey(time.Now())
	if err != nil {
		panic(err)
	}
	return key
})

func TestSAMLResponseIsSingleUseAndBoundToBrowser(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	u, hr := mesh.user(), mesh.url("eu", "billing.shop", "/")
	answer := p.answer(u, hr)

	thief := mesh.user()
	mesh.expectPage(thief.form(answer, nil), http.StatusBadRequest, "started in another browser")
	thief.get(hr) // gives the thief a sign-in attempt of their own
	mesh.expectPage(thief.form(answer, nil), http.StatusBadRequest, "started in another browser")
	if _, has := thief.Cookie(mesh.url("eu", "auth", "/"), session.CookieName); has {
		t.Error("another browser got a session from the SAML response, want none")
	}

	mesh.expectSignedIn(u.form(answer, nil))
	u.setCookie(hr, session.CookieName, "")
	u.setCookie(mesh.url("eu", "auth", "/"), session.CookieName, "")
	mesh.expectPage(u.form(answer, nil), http.StatusBadRequest, "already used")
}

func TestIdPInitiatedSAMLResponseStartsNewSignInInsteadOfSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	hr := mesh.url("eu", "billing.shop", "/people")
	for name, test := range map[string]struct{ relayState, want string }{
		"without a word":    {"", mesh.url("eu", "auth", "/.iapmesh/routes")},
		"to an application": {hr, hr},
		"to somewhere else": {"https://evil.example/", mesh.url("eu", "auth", "/.iapmesh/routes")},
	} {
		if err := p.Store.Put("/shortcuts/mesh", samlidp.Shortcut{Name: "mesh", RelayState: &test.relayState,
			ServiceProviderID: "https://auth.localhost/.iapmesh/saml"}); err != nil {
			t.Fatal(err)
		}

		u := mesh.user()
		asked := u.form(p.answer(u, p.server.URL+"/login/mesh"), nil)
		if _, has := u.Cookie(mesh.url("eu", "auth", "/"), session.CookieName); has {
			t.Errorf("%s: an unsolicited SAML response gave a session, want none", name)
		}
		if page := u.form(asked, nil); page.StatusCode != http.StatusOK || page.Request.URL.String() != test.want {
			t.Errorf("%s: the sign-in ended at %s with status %d, want %s with 200",
				name, page.Request.URL, page.StatusCode, test.want)
		}
	}
}

func TestLateSAMLResponseRestartsSignIn(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	u := mesh.user()
	answer := p.answer(u, mesh.url("eu", "billing.shop", "/"))
	mesh.clock.Add(601)
	if page := u.form(answer, nil); !strings.HasPrefix(page.Request.URL.String(), p.server.URL+"/sso?") {
		t.Errorf("the late response led to %s, want the provider's /sso again", page.Request.URL)
	}
}

func TestSignOutAlsoSignsOutAtSAMLProvider(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	u := mesh.user()
	mesh.expectSignedIn(u.form(p.answer(u, mesh.url("eu", "billing.shop", "/")), nil))

	page := u.signOut("billing.shop")
	mesh.expectPage(page, http.StatusOK, "will now be signed out of corp, too")
	mesh.expectPage(u.get(refreshTarget(page)), http.StatusOK, "You are signed out of corp, too")
	if sessions, err := p.Store.List("/sessions/"); err != nil || len(sessions) != 0 {
		t.Errorf("sessions at the provider after sign-out = %v (error %v), want none", sessions, err)
	}
}

func TestSwitchingSAMLAccountSetsForceAuthn(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	u := mesh.user()
	mesh.expectSignedIn(u.form(p.answer(u, mesh.url("eu", "billing.shop", "/")), nil))

	u.stopAt("/sso")
	asked, err := u.get(mesh.url("eu", "billing.shop", "/.iapmesh/sign_in?account=other")).Location()
	if err != nil {
		t.Fatal(err)
	}

	request, err := base64.StdEncoding.DecodeString(asked.Query().Get("SAMLRequest"))
	if err != nil {
		t.Fatal(err)
	}
	if text, err := io.ReadAll(flate.NewReader(bytes.NewReader(request))); err != nil ||
		!strings.Contains(string(text), `ForceAuthn="true"`) {
		t.Errorf("AuthnRequest = %s (error %v), want ForceAuthn=\"true\"", text, err)
	}
}

func TestSAMLProviderKeyRotationIsPickedUpAfterOneMinute(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	hr := mesh.url("eu", "billing.shop", "/")
	u := mesh.user()
	mesh.expectSignedIn(u.form(p.answer(u, hr), nil))

	pair, err := tls.X509KeyPair(samltest.Key(), samltest.Key())
	if err != nil {
		t.Fatal(err)
	}
	p.IDP.Signer, p.IDP.Certificate = pair.PrivateKey.(*rsa.PrivateKey), pair.Leaf

	before := p.fetched.Load()
	for range 3 {
		u = mesh.user()
		mesh.expectPage(u.form(p.answer(u, hr), nil), http.StatusForbidden, "sent an invalid response")
	}
	if n := p.fetched.Load(); n != before {
		t.Errorf("the metadata was fetched again %d times within a minute, want 0", n-before)
	}

	mesh.clock.Add(61)
	u = mesh.user()
	mesh.expectSignedIn(u.form(p.answer(u, hr), nil))
}

func TestSAMLSignInWorksWithPOSTBindingOnly(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	p.onlyForms.Store(true)
	hr := mesh.url("eu", "billing.shop", "/")
	u := mesh.user()

	ask := p.answer(u, hr)
	if policy := ask.Header.Get("Content-Security-Policy"); !strings.Contains(policy, "form-action https:;") {
		t.Errorf("Content-Security-Policy = %q, want form-action https: so that browsers submit the form", policy)
	}
	first := mesh.expectSignedIn(u.form(u.form(ask, nil), nil))

	// Switching accounts ends the first session, although the browser does not send its cookie with the SAML
	// response.
	page := u.form(u.get(mesh.url("eu", "billing.shop", "/.iapmesh/sign_in?account=other")), nil)
	page = u.form(page, map[string]string{"user": "ana", "password": samlPassword})
	if second := mesh.expectSignedIn(u.form(page, nil)); second.Session == first.Session ||
		mesh.views.Load().Keyring.Revocations[keyring.RevokeSession][first.Session] == nil {
		t.Errorf("session after switching accounts = %s, want a new one, and the first session %s revoked",
			second.Session, first.Session)
	}
}

// leaderListens makes the fake leader handle the provider's logout requests, and starts delivering sign-ins
// to it.
func (p *samlProvider) leaderListens() {
	p.leaderReturns()
	go func() { _ = p.mesh.regions["eu"].login.Run(p.mesh.t.Context()) }()
}

func (p *samlProvider) leaderReturns() {
	mesh, mux := p.mesh, http.NewServeMux()
	login.NewReports(login.ReportsConfig{Refresher: login.NewRefresher(mesh.regions["eu"].secrets, slog.Default(), mesh.now),
		Views: mesh.views, SignIns: mesh.leader, Logger: slog.Default(), Now: mesh.now}).Handle(mux)
	mesh.leader.reports = mux
}

func TestSAMLLogoutRequestEndsSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	p.leaderListens()
	u := mesh.user()
	mesh.expectSignedIn(u.form(p.answer(u, mesh.url("eu", "billing.shop", "/")), nil))
	kept := <-mesh.leader.kept

	var request string
	u.onRedirect = func(to *url.URL) error {
		if to.Query().Has("SAMLRequest") && to.Path == "/.iapmesh/saml/sign_out" {
			request = to.String()
		}
		return nil
	}

	page := u.get(p.server.URL + "/logout")
	if page.StatusCode != http.StatusOK || !strings.HasPrefix(page.Request.URL.String(), p.server.URL) {
		t.Errorf("the logout ended at %s with status %d, want 200 at the provider; page: %s",
			page.Request.URL, page.StatusCode, body(t, page))
	}

	who := mesh.leader.endedSessions
	if len(who) != 1 || mesh.leader.endedByProviders[0] != "corp" || who[0].Subject != "corp/"+ana || who[0].Session == "" ||
		who[0].Session != kept.ProviderSession {
		t.Fatalf("ended sessions = %+v, want only ana's session %q, ended by corp", who, kept.ProviderSession)
	}

	u.followRedirects()
	u.stopAt("/slo")
	u.get(request)
	if len(mesh.leader.endedSessions) != 1 {
		t.Error("a replayed logout request ended sessions again, want it ignored")
	}

	for name, address := range map[string]string{
		"changed":       request + "&RelayState=x",
		"not signed":    strings.Split(request, "&SigAlg")[0],
		"of nobody":     mesh.url("eu", "auth", "/.iapmesh/saml/sign_out?SAMLRequest=AAAA"),
		"by a stranger": strings.Replace(request, "Signature=", "Signature=AAAA", 1),
	} {
		mesh.expectPage(u.get(address), http.StatusBadRequest, "may still be signed in")
		if len(mesh.leader.endedSessions) != 1 {
			t.Errorf("an invalid logout request (%s) ended a session, want it ignored", name)
		}
	}

	other := *mesh.config.Providers["corp"]
	other.Name = "another"
	mesh.config.Providers[other.Name] = &other
	mesh.expectPage(u.get(request), http.StatusBadRequest, "may still be signed in") // with two identical providers, the sender is ambiguous
}

func TestCheckReportsSAMLMisconfiguration(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	spec := mesh.config.Providers["corp"]
	if got := login.Check(t.Context(), spec, nil); len(got) != 0 {
		t.Errorf("Check of a working provider = %q, want no warnings", got)
	}

	other := *spec
	other.SAML.EntityID = "https://other.example"
	if got := login.Check(t.Context(), &other, nil); len(got) != 1 || !strings.Contains(got[0], "saml.entity_id") {
		t.Errorf("Check with another entity ID = %q, want one warning about saml.entity_id", got)
	}

	p.server.Close()
	if got := login.Check(t.Context(), spec, nil); len(got) != 1 || !strings.Contains(got[0], "connection refused") {
		t.Errorf("Check of a stopped provider = %q, want one warning with \"connection refused\"", got)
	}
}
