package idp_test

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
)

// testSetup is a running provider and relying party, and a browser that trusts both.
type testSetup struct {
	t        *testing.T
	provider *idp.Provider
	browser  *dev.Browser
	client   *http.Client // the relying party's HTTP client
	oauth    oauth2.Config
	oidc     *oidc.Provider
	clock    *atomic.Int64 // seconds by which the provider's clock is ahead
}

func start(t *testing.T, change func(*idp.Config)) *testSetup {
	t.Helper()
	authority, err := ca.Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	leaf, err := authority.Leaf("auth.localhost", "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}

	serve := func(h http.Handler) *httptest.Server {
		s := httptest.NewUnstartedServer(h)
		s.TLS = &tls.Config{Certificates: []tls.Certificate{leaf}}
		s.StartTLS()
		t.Cleanup(s.Close)
		return s
	}

	// The relying party's callback echoes its query string.
	party := serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_,
			_ = io.WriteString(w, r.URL.RawQuery)
	}))
	_, port, err := net.SplitHostPort(party.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	redirect := "https://auth.localhost:" + port + "/.iapmesh/callback"

	var handler atomic.Pointer[http.Handler]
	server := serve(http.HandlerFunc(func(w http.ResponseWriter,
		r *http.Request) {
		(*handler.Load()).ServeHTTP(w, r)
	}))
	setup := &testSetup{t: t, clock: new(atomic.Int64)}
	config := idp.Config{
		Issuer: server.URL, ClientID: "iapmesh", ClientSecret: "a secret/with+signs:",
		RedirectURIs: []string{redirect},
		Now:          func() time.Time { return time.Now().Add(time.Duration(setup.clock.Load()) * time.Second) },
	}
	if change != nil {
		change(&config)
	}
	if setup.provider, err = idp.New(config); err != nil {
		t.Fatal(err)
	}

	h := setup.provider.Handler()
	handler.Store(&h)

	setup.browser = dev.NewBrowser(dev.Config{CA: authority.Pool()})
	setup.client = dev.Client(dev.Config{CA: authority.Pool(), NoRedirects: true})
	t.Cleanup(setup.browser.Client.CloseIdleConnections)
	t.Cleanup(setup.client.CloseIdleConnections)
	if setup.oidc, err = oidc.NewProvider(oidc.ClientContext(t.Context(), setup.client), server.URL); err != nil {
		t.Fatal(err)
	}

	setup.oauth = oauth2.Config{
		ClientID: config.ClientID, ClientSecret: config.ClientSecret, RedirectURL: redirect,
		Endpoint: setup.oidc.Endpoint(),
		Scopes:   []string{oidc.ScopeOpenID, "email", "profile", "groups"},
	}
	return setup
}

func (setup *testSetup) password(username string) string {
	for _, u := range setup.provider.Users() {
		if u.Username == username {
			return u.Password
		}
	}
	setup.t.Fatalf("the provider has no user %s", username)
	return ""
}

func (setup *testSetup) ctx() context.Context {
	return oidc.ClientContext(setup.t.Context(), setup.client)
}

const verifier = "a-pkce-verifier-that-is-at-least-43-characters-long"

func (setup *testSetup) authorizeURL(options ...oauth2.AuthCodeOption) string {
	return setup.oauth.AuthCodeURL("the state", append(options, oauth2.S256ChallengeOption(verifier),
		oidc.Nonce("the nonce"))...)
}

// callbackQuery checks that the browser ended at the callback, and returns the callback's query.
func (setup *testSetup) callbackQuery(page *http.Response, err error) url.Values {
	setup.t.Helper()
	if err != nil {
		setup.t.Fatal(err)
	}

	body, err := io.ReadAll(page.Body)
	if err != nil {
		setup.t.Fatal(err)
	}
	if page.Request.URL.Path != "/.iapmesh/callback" {
		setup.t.Fatalf("the browser ended at %s with status %d, want the callback: %s",
			page.Request.URL, page.StatusCode, body)
	}

	query, err := url.ParseQuery(string(body))
	if err != nil {
		setup.t.Fatal(err)
	}
	return query
}

type claims struct {
	Subject       string   `json:"sub"`
	Email         string   `json:"email"`
	EmailVerified bool     `json:"email_verified"`
	Name          string   `json:"name"`
	Groups        []string `json:"groups"`
	AuthTime      int64    `json:"auth_time"`
	AMR           []string `json:"amr"`
	ACR           string   `json:"acr"`
}

func (setup *testSetup) exchange(code string) (claims, *oauth2.Token) {
	setup.t.Helper()
	token, err := setup.oauth.Exchange(setup.ctx(), code, oauth2.VerifierOption(verifier))
	if err != nil {
		setup.t.Fatal(err)
	}

	raw, _ := token.Extra("id_token").(string)
	verified, err := setup.oidc.Verifier(&oidc.Config{ClientID: setup.oauth.ClientID}).Verify(setup.ctx(), raw)
	if err != nil {
		setup.t.Fatal(err)
	}

	if verified.Nonce != "the nonce" {
		setup.t.Errorf("nonce = %q, want \"the nonce\"", verified.Nonce)
	}
	if err := verified.VerifyAccessToken(token.AccessToken); err != nil {
		setup.t.Error(err)
	}

	var c claims
	if err := verified.Claims(&c); err != nil {
		setup.t.Fatal(err)
	}
	return c, token
}
