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
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/internal/offline"
	"github.com/iapmesh/iapmesh/node/internal/outbox"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
)

// callback is where identity providers send users back to.
func (v *visit) callback(query url.Values) error {
	b, err := v.boxes(v.view)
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

// finish takes the code of an attempt to a session, answers, and says how it went.
func (v *visit) finish(b *boxes, a attempt, query url.Values) (result string, err error) {
	v.aim, v.provider = a.Request.Target, a.Provider
	again := page.Link{Text: "Open it again", URL: a.Request.Target.url(v.port)}
	if a.AtDevice {
		return "refused", cannotFinish(fault.New(fault.Invalid, "callback: the browser has not been sent to a provider"), again)
	}
	if !strings.HasPrefix(a.Redirect, "https://"+v.settings.SignInHost) {
		return "refused", cannotFinish(fault.New(fault.Invalid, "callback: the sign-in host was changed during the sign-in"), again)
	}
	p, err := v.client.Expected(v.r.Context(), v.view, a.asked(), query)
	if err != nil {
		if fault.Is(err, fault.Unavailable) {
			return "provider_unavailable", failure{kind: fault.Unavailable, code: "provider_unavailable",
				title: "You cannot sign in at the moment", links: []page.Link{again}, err: err,
				text: "Your identity provider, " + a.Provider + ", is not responding. Try again in a few minutes."}
		}
		return "refused", cannotFinish(err, again)
	}
	if code := query.Get("error"); code != "" {
		// Some providers allow refresh tokens to some clients alone, and do not say so before.
		if code == "invalid_scope" && a.Offline {
			return "refused", v.askProvider(b, p.Online(), a.Request, a.Prompt)
		}
		// Some know no such prompt.
		if a.Prompt == idpclient.PromptSelect && code != "access_denied" {
			return "refused", v.askProvider(b, p, a.Request, idpclient.PromptLogin)
		}
		why := p.Refusal(query)
		if errors.Is(why, idpclient.ErrNoSuchClass) || len(a.Request.stepUp().ACR) > 0 {
			return v.providerFellShort(a, noClass(a.Request.stepUp(), why))
		}
		return "refused", failure{
			kind: fault.Denied, who: true, title: "You were not signed in",
			text: a.Provider + " responded: " + idpclient.Plain(code, 64) + ".", links: []page.Link{again}, err: why,
		}
	}
	found, err := v.client.Exchange(v.r.Context(), v.view, p, a.asked(), query.Get("code"))
	defer func() {
		if result != resultOK {
			keepSharedToken(v, p, found)
		}
	}()
	if errors.Is(err, idpclient.ErrOfflineAccess) {
		return "refused", v.askProvider(b, p.Online(), a.Request, a.Prompt)
	}
	if errors.Is(err, idpclient.ErrNoSuchClass) {
		return v.providerFellShort(a, noClass(a.Request.stepUp(), err))
	}
	if oversized, ok := errors.AsType[*idpclient.OversizedTokenError](err); ok {
		v.who.Subject = oversized.Subject
		return "refused", failure{kind: fault.KindOf(err), who: true, title: "You were not signed in",
			text: oversized.Advice(), err: err}
	}
	if limit, ok := errors.AsType[*idpclient.RateLimitError](err); ok {
		return "provider_unavailable", failure{kind: fault.Unavailable, code: "provider_unavailable", retry: limit.RetryAfter(),
			title: "You cannot sign in at the moment", links: []page.Link{again}, err: err,
			text: "Your identity provider, " + a.Provider + ", is receiving too many requests. Try again " +
				"in a minute."}
	}
	if err != nil {
		return "refused", failure{
			kind: fault.KindOf(err), title: "You were not signed in",
			text:  a.Provider + " sent an invalid response.",
			links: []page.Link{again}, err: err, who: !fault.Is(err, fault.Unavailable),
		}
	}
	// Talking to the provider took time: whoever was blocked, whatever was removed meanwhile, counts.
	v.refresh()
	who, noGroups := idpclient.KeepGroups(v.r.Context(), v.view, v.cfg.Logger, found)
	previous := v.previousAccount(b, a.Old)
	continued := previous // the sessions that the browser keeps beside the new one
	if a.Request.Other || v.isSignedOut(previous) {
		continued = account{}
	}
	last := continued
	if last.Subject != who.Subject {
		last = account{}
	}
	missing := checkStepUp(a, found, who, v.cfg.Now()) // by this answer alone
	v.keepAuthentication(&who, p, a, found, last)
	p.InferMFA(&who) // the class may have been carried over
	who.Device = a.Request.Device
	v.who, v.noGroups = who, noGroups
	if missing != nil {
		return v.providerFellShort(a, missing)
	}
	if err := checkAuthTime(v.view, a, found, v.cfg.Now()); err != nil {
		return v.reauthenticate(b, p, a, err)
	}
	refused := previous.refreshRefused(v.view, a.Provider)
	if refused && a.Prompt != idpclient.PromptReauthenticate { // not yet known when the attempt began
		return v.reauthenticate(b, p, a, nil)
	}

	v.renewal = rand.Text()
	bound := offline.Binding{Revision: v.view.Revision.Exact(),
		NoRefreshToken: found.RefreshToken == "" && found.APIToken == ""}
	id, browser := v.nextSessionID(continued.Session)
	token, s, err := v.cfg.Minter.Mint(v.view, session.Grant{Identity: who, Host: v.host,
		ID: id, Binding: bound.ForSecret(v.renewal)})
	if errors.Is(err, session.ErrBlocked) {
		if err := v.recordBlocked(); err != nil {
			return "failed", err
		}
		return "blocked", session.ErrBlocked
	}
	if err == nil && v.cfg.Outbox.Full() { // checked first, so that the audit log shows no successful sign-in
		err = outbox.ErrFull
	}
	if err == nil {
		err = v.recordSignIn(s, a.Request.Target, a.Provider, "provider")
	}
	if err != nil {
		return "failed", err
	}

	now := account{Session: s.ID, Subject: who.Subject, Provider: a.Provider, IDToken: found.IDToken,
		Browser: cmp.Or(last.Browser, last.Session, s.ID), AuthTime: who.AuthTime, AMR: who.AMR, ACR: who.ACR}
	now.inherit(continued)
	now.StepUp, now.Reauthenticated = a.Request.StepUp, map[string]int64{}
	maps.Copy(now.Reauthenticated, previous.Reauthenticated)
	if refused {
		now.Reauthenticated[a.Provider] = s.SignedInAt.Unix()
	}
	now.Admin = isAdministrator(v.view, found.Who) || previous.Admin && !v.isSignedOut(previous)
	if err := v.keep(s, found, now.Browser); err != nil {
		return "failed", err
	}

	if a.Request.Other { // or other hosts would go on with the account that the user does not want
		v.endPrevious(previous)
	}
	session.WriteCookie(v.w, token, s.Expires.Sub(v.cfg.Now()))
	v.setAccount(b, now)
	if p.SAML != nil {
		setLogoutCookie(v, b, now)
	}
	if browser != "" {
		v.setCookie(browserCookie, browser, accountLife)
	}

	route, candidates, err := a.Request.Target.route(v.view)
	switch {
	case err != nil || !slices.Contains(candidates, a.Provider):
		return resultOK, failure{kind: fault.NotFound, title: "This application no longer exists",
			text:  "You are signed in, but the application was removed or now requires a different identity provider.",
			err:   err,
			links: v.portalLink()}
	case route == nil:
		v.redirect("sign_in", a.Request.Target.url(v.port))
	default:
		return resultOK, v.handOver(b, s, a.Request)
	}
	return resultOK, nil
}

// endPrevious ends the sessions that the browser had before its user chose another account.
func (v *visit) endPrevious(previous account) {
	if own, err := v.identify(session.ReadCookie(v.r)); err == nil {
		v.end(endFor, append([]*session.Session{own}, previous.sessionsExcept(own.ID)...)...)
		return
	}
	v.end(endFor, previous.sessionsExcept("")...)
}

// keepAuthentication carries over when and how the user authenticated, if the provider has only recognized the
// browser and does not say it again. The time of its answer would renew the second factor.
func (v *visit) keepAuthentication(
	who *identity.Identity, p *idpclient.Provider, a attempt, found idpclient.Proof, last account,
) {
	if a.Prompt != "" || v.cfg.Now().Sub(last.AuthTime) > time.Duration(v.settings.Session.Max) {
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

	// Some name a class only if they are asked for one. Only a time that they have signed shows that it still
	// is the same authentication.
	if len(who.ACR) == 0 && !found.AuthTime.IsZero() && found.AuthTime.Equal(last.AuthTime) {
		who.ACR = last.ACR
	}
}

// refresh looks at the newest view, unless it is gone.
func (v *visit) refresh() {
	if latest := v.cfg.Views.Load(); latest != nil && !latest.Revision.Before(v.view.Revision) &&
		latest.Config.Settings != nil {
		v.view, v.settings = latest, latest.Config.Settings
	}
}
