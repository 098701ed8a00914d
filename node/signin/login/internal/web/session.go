package web

import (
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
	"github.com/iapmesh/iapmesh/node/state"
)

// SignedIn requires a signed-in user and sets r.Who. It also sets r.Aim if the URL has a return address. If
// it returns false and no error, it has redirected the browser to sign in.
func (r *Request) SignedIn() (ok bool, err error) {
	post := r.HTTP.Method == http.MethodPost
	if post && !r.SameOrigin() {
		return false, Failure{Kind: fault.Denied, Code: "cross_site", Title: "This form came from another site",
			Text: "Nothing was changed.", Links: r.PortalLink()}
	}

	if t, err := ParseReturn(r.Host, EscapeQuery(r.HTTP.URL.Query().Get("rd"))); err == nil {
		if route, _, _ := t.Route(r.View); route != nil { // ignore URLs that match no route
			r.Aim = t
		}
	}

	thisPage := Target{Host: r.Host, URI: r.WithReturn(r.HTTP.URL.EscapedPath())}
	s, err := r.OwnSession(thisPage)
	switch {
	case err != nil:
		return false, err
	case !post && page.Wanted(r.HTTP) &&
		(s == nil || stalegroups.ForRequests(r.View, &s.Identity) || r.MustCheck(s)):
		return false, r.BeginSignIn(r, thisPage, false)
	// Show a link instead of redirecting, because browsers block a form submission that is redirected to an
	// identity provider.
	case s == nil:
		return false, Failure{Kind: fault.Unauthenticated, Title: "Your session has ended",
			Text:  "Nothing was changed.",
			Links: []page.Link{{Text: "Sign in again", URL: thisPage.URL(r.Port)}}}
	}

	r.Who = s.Identity
	return true, nil
}

// AwaitSession is like Identify, but waits for a newer view if the token requires one.
func (r *Request) AwaitSession(token string) (*session.Session, error) {
	s, err := r.Identify(token)
	if waited, waitErr := r.Verifier.Await(r.HTTP.Context(), r.Views, err); err != nil && waitErr == nil {
		r.View = waited
		return r.Identify(token)
	}
	return s, err
}

// OwnSession returns the browser's session on the sign-in host if it is valid for the target and may be
// handed off, and otherwise nil. It returns an error if that cannot be determined right now.
func (r *Request) OwnSession(t Target) (*session.Session, error) {
	token := session.ReadCookie(r.HTTP)
	if token == "" {
		return nil, nil
	}
	s, err := r.verify(t, token)
	if waited, waitErr := r.Verifier.Await(r.HTTP.Context(), r.Views, err); err != nil && waitErr == nil {
		r.View = waited
		s, err = r.verify(t, token)
	}
	if fault.Is(err, fault.Unavailable) {
		return nil, err
	}

	if auditfacts.IsRevokedSession(err) {
		r.RecordFailure(Failure{NoSignIn: true, Err: err})
	}
	if err != nil || !r.CoversRoutes(r.View, s.MintingNode) || r.endedFor(t, s) {
		return nil, nil
	}
	return s, nil
}

// endedFor reports whether the leader has stopped renewing a sign-in on the target's host because a private
// node for that host was revoked. The user must then sign in again. The CLI and MCP clients choose their host
// later, so any revoked proxy affects them. Sign-ins from the last minute are exempt, to avoid a
// redirect loop with the provider.
func (r *Request) endedFor(t Target, s *session.Session) bool {
	for n := range r.View.RevokedAfter(s.Minted, s.SignedInAt) {
		if r.Now().Sub(s.SignedInAt) > keyring.Skew && (n.Private && r.View.SpeaksFor(n, t.Host) ||
			t.Host == r.Host && (t.Path() == PathCommandLine || strings.HasPrefix(t.Path(), PathConsent))) {
			return true
		}
	}
	return false
}

func (r *Request) verify(t Target, token string) (*session.Session, error) {
	route, _, err := t.Route(r.View)
	switch {
	case err != nil:
		return nil, err
	case route == nil:
		return r.Identify(token)
	}
	s, err := r.Verifier.Verify(r.View, route, token)
	if err == nil {
		err = s.On(r.Host)
	}
	return s, err
}

// Identify verifies that a token is a session for this host, and returns the session.
func (r *Request) Identify(token string) (*session.Session, error) {
	s, err := r.Verifier.Identify(r.View, token)
	if err == nil {
		err = s.On(r.Host)
	}
	return s, err
}

// CoversRoutes reports whether the node minter may handle identities for every route that this node does. A
// token signed by a node with a narrower route selector must not be exchanged for a session signed by this
// node, or compromising that node would give access to all of this node's routes.
func (e *Env) CoversRoutes(view *state.View, minter string) bool {
	if minter == e.Node {
		return true
	}
	own, other := view.Keyring.Nodes[e.Node], view.Keyring.Nodes[minter]
	if own == nil || other == nil {
		return false
	}
	return !slices.ContainsFunc(view.Config.Routes,
		func(r *resource.Route) bool { return view.Selects(own, r) && !view.Selects(other, r) })
}

// MustCheck reports whether the browser should be sent to the provider to recheck the session. The user does
// not notice this while they are still signed in there. If the provider is unreachable, MustCheck returns
// false and the session continues.
func (r *Request) MustCheck(s *session.Session) bool {
	times := r.View.Config.SessionTimesOf(s.Identity.Provider())
	if r.Now().Sub(s.CheckedAt) < time.Duration(times.Recheck)/2 {
		return false
	}
	spec := r.View.Config.Providers[s.Identity.Provider()]
	if spec == nil {
		return true
	}
	_, err := r.Providers.Provider(r.HTTP.Context(), spec)
	return err == nil
}

// NeedsGroups reports whether the user's groups must be read again before a session is handed off to a host.
// The sign-in host represents all hosts, because the portal, the CLI and MCP clients sign in there.
func (e *Env) NeedsGroups(view *state.View, s *session.Session, host string) bool {
	if host == view.Config.Settings.SignInHost {
		return stalegroups.Anywhere(view, &s.Identity)
	}
	return stalegroups.AtHost(view, &s.Identity, host, e.Now())
}
