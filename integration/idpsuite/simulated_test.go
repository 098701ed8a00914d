package idpsuite_test

import (
	"net/http"
	"net/url"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// The methods in this file implement the provider interface for the simulated server.

func (p *profile) traits() traits {
	t := map[string]traits{
		"auth0":          {refreshes: true, mfa: true, acceptsSignOut: true},
		"authelia":       {refreshes: true, mfa: true},
		"authentik":      {refreshes: true, mfa: true, acceptsSignOut: true},
		"dex":            {refreshes: true, noAuthTime: true, noSession: true, hidesDeletion: true},
		"entra":          {refreshes: true, mfa: true, acceptsSignOut: true},
		"github":         {refreshes: true, noReauth: true},
		"google":         {noReauth: true},
		"google-offline": {refreshes: true, noReauth: true},
		"keycloak":       {refreshes: true, mfa: true, acceptsSignOut: true},
		"okta":           {refreshes: true, mfa: true, acceptsSignOut: true, signsOutEverywhere: true},
		"entra-saml":     {mfa: true, acceptsSignOut: true},
		"google-saml":    {},
		"okta-saml":      {acceptsSignOut: true},
	}[p.name]

	t.name, t.title, t.staff, t.class = p.name, p.title, p.staff, p.classes.strong
	t.reportsSignOut = p.report != nil
	return t
}

// addAccount creates a user who completes MFA on request, or at every login if the mesh cannot request it.
func (s *server) addAccount(name string, groups ...string) {
	s.change(func() {
		s.accounts[name] = &account{name: name, number: len(s.accounts) + 1, groups: groups, passkey: true,
			secondFactor: s.classes.multiFactor == ""}
	})
}

func (s *server) setGroups(name string, groups ...string) {
	s.change(func() { s.accounts[name].groups = groups })
}

func (s *server) deleteAccount(name string) {
	s.change(func() { s.accounts[name].disabled = true })
}

func (s *server) logins(name string) (n int) {
	s.change(func() { n = s.accounts[name].formsShown })
	return n
}

// fillIn sets the cookie that stands in for the login form, and reloads the page.
func (s *server) fillIn(b *dev.Browser, page *http.Response, name string) *http.Response {
	if _, known := b.Cookie(s.url, personCookie); known || "https://"+page.Request.URL.Host != s.url {
		return nil
	}

	b.Client.Jar.SetCookies(must.Get(url.Parse(s.url)), []*http.Cookie{{Name: personCookie, Value: name}})
	next, err := b.Get(s.t.Context(), page.Request.URL.String())
	must.Do(s.t, err)
	return next
}

func (s *server) signOut(b *dev.Browser) *http.Response {
	next := must.Get(http.NewRequestWithContext(s.t.Context(), http.MethodGet, s.url, nil))
	if cookie, ok := b.Cookie(s.url, sessionCookie); ok {
		s.change(func() {
			at := s.sessions[cookie.Value]
			at.ended = true
			if s.report != nil {
				next = s.report(s, at)
			}
		})
	}

	page, err := b.Client.Do(next)
	must.Do(s.t, err)
	return page
}
