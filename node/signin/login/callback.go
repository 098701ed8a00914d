package login

import (
	"cmp"
	"crypto/rand"
	"errors"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// callback serves the redirect URI, to which identity providers send users after they sign in.
func (v *visit) callback(query url.Values) error {
	b, err := v.boxes(v.View)
	if err != nil {
		return err
	}
	a, err := v.takeAttempt(b, query.Get("state"))
	if err != nil {
		return v.resume(b, query.Get("state"), err)
	}
	result, err := v.finish(b, a, query)
	v.metrics.signIns.WithLabelValues(a.Provider, result).Inc()
	if result == resultOK {
		v.metrics.seconds.WithLabelValues(a.Provider).Observe(float64(v.cfg.Now().Unix() - a.Began))
	}
	return err
}

// finish turns the provider's reply to an attempt into a session. result is the label for the sign-in metric.
func (v *visit) finish(b *boxes, a attempt, query url.Values) (result string, err error) {
	v.Aim, v.Provider = a.Request.Target, a.Provider
	if err := v.checkAttempt(a); err != nil {
		return resultRefused, cannotFinish(err, v.openAgain(a))
	}

	outcome := v.client.Interpret(v.HTTP.Context(), v.View, a.asked(), query)
	p, found := outcome.Provider, outcome.Proof
	defer func() {
		if result != resultOK {
			v.keepSharedToken(p, found)
		}
	}()
	switch {
	case outcome.Retry != nil:
		return resultRefused, v.askProvider(b, outcome.Retry.Provider, a.Request, outcome.Retry.Prompt)
	case outcome.Refusal != nil:
		return v.explainRefusal(a, outcome.Refusal)
	}

	// The provider call took time, so reload the view to pick up newly blocked users and removed resources.
	v.refresh()
	v.Who, v.noGroups = idpclient.KeepGroups(v.HTTP.Context(), v.View, v.cfg.Logger, found)
	past := v.historyOf(b, a)
	missing := checkStepUp(a, found, v.Who, v.cfg.Now()) // check before any earlier MFA is carried over
	v.keepAuthentication(&v.Who, p, a, found, past.sameUser)
	// Infer MFA again, because keepAuthentication may have carried over an authentication class (ACR).
	p.InferMFA(&v.Who)
	v.Who.Device = a.Request.Device

	if missing != nil {
		return resultRefused, v.providerStepUpFailed(a, missing)
	}
	if err := checkAuthTime(v.View, a, found, v.cfg.Now()); err != nil {
		return v.reauthenticate(b, p, a, err)
	}
	// The attempt started before this node knew that the provider had refused a refresh.
	if past.refreshRefused && a.Prompt != idpclient.PromptReauthenticate {
		return v.reauthenticate(b, p, a, nil)
	}

	s, err := v.startSession(b, a, outcome, past)
	switch {
	case errors.Is(err, session.ErrBlocked):
		return resultBlocked, err
	case err != nil:
		return resultFailed, err
	}
	return resultOK, v.continueToTarget(b, s, a)
}

// checkAttempt returns an error if the attempt was never sent to a provider, or if the sign-in host has
// changed since the attempt started.
func (v *visit) checkAttempt(a attempt) error {
	switch {
	case a.AtDevice:
		return fault.New(fault.Invalid, "callback: the browser has not been sent to a provider")
	case !strings.HasPrefix(a.Redirect, "https://"+v.Settings.SignInHost):
		return fault.New(fault.Invalid, "callback: the sign-in host was changed during the sign-in")
	}
	return nil
}

// openAgain returns a link to the page where the user started an attempt.
func (v *visit) openAgain(a attempt) page.Link {
	return page.Link{Text: "Open it again", URL: a.Request.Target.URL(v.Port)}
}

// explainRefusal returns the metric label and the failure for a refused sign-in.
func (v *visit) explainRefusal(a attempt, r *idpclient.Refusal) (result string, err error) {
	stepUp := a.Request.stepUp()
	if r.Reason == idpclient.NoSuchClass || r.Reason == idpclient.Declined && len(stepUp.ACR) > 0 {
		return resultRefused, v.providerStepUpFailed(a, noClass(stepUp, r))
	}

	f := web.Failure{Kind: fault.KindOf(r), Title: "You were not signed in", Text: r.Advice(), Err: r,
		Links: []page.Link{v.openAgain(a)}}
	switch r.Reason {
	case idpclient.Mismatch:
		return resultRefused, cannotFinish(r, f.Links...)
	case idpclient.Unreachable, idpclient.RateLimited:
		f.Kind, f.Code, f.RetryAfter = fault.Unavailable, "provider_unavailable", r.RetryAfter
		f.Title = "You cannot sign in at the moment"
		return resultUnavailable, f
	case idpclient.OversizedToken:
		v.Who.Subject, f.Links = r.Subject, nil // trying again would not help
	}

	f.OtherAccount = f.Kind != fault.Unavailable
	return resultRefused, f
}

// history describes a browser's earlier sign-ins, as recorded in its cookies.
type history struct {
	previous account // the last sign-in
	// continued equals previous if the previous sessions stay valid alongside the new session. It is zero after
	// a sign-out, or if the user is switching accounts.
	continued account
	sameUser  account // equals continued if the same user is signing in; otherwise zero

	refreshRefused bool // see account.refreshRefused
}

// historyOf returns the history of the browser in which v.Who is signing in.
func (v *visit) historyOf(b *boxes, a attempt) history {
	h := history{previous: v.previousAccount(b, a.Old)}
	h.refreshRefused = h.previous.refreshRefused(v.View, a.Provider)
	if !a.Request.Other && !v.isSignedOut(h.previous) {
		h.continued = h.previous
	}
	if h.continued.Subject == v.Who.Subject {
		h.sameUser = h.continued
	}
	return h
}

// startSession creates a session for v.Who, records it, queues it for the leader and sets the cookies.
func (v *visit) startSession(
	b *boxes, a attempt, outcome idpclient.Outcome, past history,
) (*session.Session, error) {
	found := outcome.Proof
	v.renewal = rand.Text()
	bound := offline.Binding{Revision: v.View.Revision.Exact(),
		NoRefreshToken: found.RefreshToken == "" && found.APIToken == ""}
	id, browser := v.nextSessionID(past.continued.Session)

	token, s, err := v.cfg.Minter.Mint(v.View, session.Grant{Identity: v.Who, Host: v.Host,
		ID: id, Binding: bound.ForSecret(v.renewal)})
	switch {
	case errors.Is(err, session.ErrBlocked):
		return nil, cmp.Or(v.recordBlocked(), session.ErrBlocked)
	case err != nil:
		return nil, err
	// Check this before auditing, so that the audit log does not show a successful sign-in.
	case v.cfg.Outbox.Full():
		return nil, outbox.ErrFull
	}

	if err := v.recordSignIn(s, a.Request.Target, a.Provider, "provider"); err != nil {
		return nil, err
	}
	current := v.newAccount(s, a, found, past)
	if err := v.storeSignIn(s, found, current.Browser); err != nil {
		return nil, err
	}

	if a.Request.Other { // otherwise other hosts would keep using the old account
		v.endPrevious(past.previous)
	}
	if past.previous.Session != "" && past.previous.Subject != v.Who.Subject {
		v.evictPages()
	}
	session.WriteCookie(v.Writer, token, s.Expires.Sub(v.cfg.Now()))
	v.setAccount(b, current)
	if outcome.Provider.SAML != nil {
		setLogoutCookie(v, b, current)
	}
	if browser != "" {
		v.setCookie(browserCookie, browser, accountLife)
	}
	return s, nil
}

// newAccount returns the content of the account cookie for a new session.
func (v *visit) newAccount(s *session.Session, a attempt, found idpclient.Proof, past history) account {
	current := account{Session: s.ID, Subject: v.Who.Subject, Provider: a.Provider, IDToken: found.IDToken,
		Browser:  cmp.Or(past.sameUser.Browser, past.sameUser.Session, s.ID),
		AuthTime: v.Who.AuthTime, AMR: v.Who.AMR, ACR: v.Who.ACR, StepUp: a.Request.StepUp,
		LoginHint: found.LoginHint,
		Admin:     isAdministrator(v.View, found.Who) || past.previous.Admin && !v.isSignedOut(past.previous)}
	current.inherit(past.continued)

	current.Reauthenticated = map[string]int64{}
	maps.Copy(current.Reauthenticated, past.previous.Reauthenticated)
	if past.refreshRefused {
		current.Reauthenticated[a.Provider] = s.SignedInAt.Unix()
	}
	return current
}

// continueToTarget sends a user who has just signed in to the page that they requested.
func (v *visit) continueToTarget(b *boxes, s *session.Session, a attempt) error {
	route, candidates, err := a.Request.Target.Route(v.View)
	if err != nil || !slices.Contains(candidates, a.Provider) {
		return web.Failure{Kind: fault.NotFound, Title: "This application no longer exists",
			Text: "You are signed in, but the application was removed or now requires a different identity provider.",
			Err:  err, Links: v.PortalLink()}
	}

	if route == nil { // the page is on the sign-in host
		v.Redirect("sign_in", a.Request.Target.URL(v.Port))
		return nil
	}
	return v.handOver(b, s, a.Request)
}

// endPrevious ends the sessions that the browser had before its user chose another account.
func (v *visit) endPrevious(previous account) {
	if own, err := v.Identify(session.ReadCookie(v.HTTP)); err == nil {
		v.end(endFor, append([]*session.Session{own}, previous.sessionsExcept(own.ID)...)...)
		return
	}
	v.end(endFor, previous.sessionsExcept("")...)
}

// keepAuthentication carries over when and how the user authenticated, if the provider merely recognized the
// browser and did not repeat that information. Using the time of the provider's response instead would make
// an old MFA look recent.
func (v *visit) keepAuthentication(
	who *identity.Identity, p *idpclient.Provider, a attempt, found idpclient.Proof, last account,
) {
	if a.Prompt != "" || v.cfg.Now().Sub(last.AuthTime) > time.Duration(v.Settings.Session.Max) {
		return
	}

	hadMFAClass, hasMFAClass := p.CountsAsMFA(last.ACR), p.CountsAsMFA(who.ACR)
	nothingNew := len(who.AMR) == 0 || slices.Equal(who.AMR, last.AMR) || hadMFAClass && hasMFAClass
	if found.AuthTime.IsZero() && nothingNew {
		who.AuthTime = last.AuthTime
	}

	lowerClass := hadMFAClass && !hasMFAClass && len(who.ACR) > 0
	if len(who.AMR) == 0 && who.AuthTime.Equal(last.AuthTime) && !lowerClass {
		who.AMR = last.AMR
	}

	// Some providers report an authentication class only on request. Carry the class over only if the signed
	// auth_time shows that this is still the same authentication.
	if len(who.ACR) == 0 && !found.AuthTime.IsZero() && found.AuthTime.Equal(last.AuthTime) {
		who.ACR = last.ACR
	}
}

// refresh switches to the latest view, unless that view is missing, older, or has no settings.
func (v *visit) refresh() {
	if latest := v.cfg.Views.Load(); latest != nil && !latest.Revision.Before(v.View.Revision) &&
		latest.Config.Settings != nil {
		v.View, v.Settings = latest, latest.Config.Settings
	}
}
