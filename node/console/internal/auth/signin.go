package auth

import (
	"cmp"
	"crypto/rand"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminrefusals"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/signin/cookies"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	pathSignIn = "/sign-in"
	pathReturn = "/sign-in/return/"
	maxReturn  = 500 // longer return URLs do not fit in the attempt cookie, and get separate cookies

	// signedOutCookie marks a browser from a sign-out until its next sign-in. The provider's session outlasts
	// the console's, and a provider may ignore a request to prompt, so Back could sign the administrator in
	// again. A marked browser therefore starts a sign-in only from a link that has the cookie's value in
	// signedOutParam. The value is new at each sign-out, so no URL in the browser's history has it.
	signedOutCookie = "__Host-iapmesh_console_signed_out"
	signedOutParam  = "signed_out"
	signedOutLife   = 400 * 24 * time.Hour // the longest that browsers allow
	signedOutTitle  = "You are signed out of the console"
)

// Require returns a handler that calls serve for signed-in administrators, and asks anyone else to sign in.
func (h *Handler) Require(serve func(*web.Request)) http.Handler {
	return h.cfg.Env.Handler(func(r *web.Request) {
		r.Token = cookie(r, session.Cookie)
		var err error
		r.Session, err = session.Verify(r.View, r.Token, r.Now())
		if err == nil {
			serve(r)
			return
		}
		if record := adminrefusals.OfSession(err, "console", r.Now()); record != nil {
			record.Method, record.Path = r.Method, r.URL.Path
			r.Refusals.Record(r.SourceIP(), record)
		}

		endedPage := page.Message{Title: "Your session has ended", Button: page.Link{Text: "Sign in again",
			URL: signInURL(r, r.URL.RequestURI(), "", false)}}
		switch {
		case r.WantsEvents() && errors.Is(err, adminsession.ErrExpired):
			r.SendExpired()
		case r.Method == http.MethodPost:
			h.refuseForm(r, err)
		// This may be a GET form, and our Content-Security-Policy blocks forms that redirect to the provider.
		case r.WantsEvents(), r.Header.Get("Sec-Fetch-Site") == "same-origin" && r.URL.RawQuery != "":
			endedPage.Write(r.Writer, http.StatusForbidden, "session_ended")
		default:
			h.beginSignIn(r, r.URL.RequestURI(), "", false)
		}
	})
}

// signInURL returns the URL of a link that starts a sign-in. Never redirect to it: after a sign-out, a
// request for this URL counts as the user's click.
func signInURL(r *web.Request, returnTo, provider string, choose bool) string {
	query := url.Values{"rd": {returnTo}}
	if mark := cookie(r, signedOutCookie); mark != "" {
		query.Set(signedOutParam, mark)
	}
	if provider != "" {
		query.Set("provider", provider)
	}
	if choose {
		query.Set("account", "other")
	}
	return pathSignIn + "?" + query.Encode()
}

func (h *Handler) signInByLink(r *web.Request) {
	query := r.URL.Query()
	h.beginSignIn(r, query.Get("rd"), query.Get("provider"), query.Has("account"))
}

// returnToAddress redirects to the long URL that beginSignIn stored in cookies.
func returnToAddress(r *web.Request) {
	if returnTo := cookies.KeptAddress(r.Request); returnTo != "" {
		r.Redirect(web.LocalPath(returnTo))
		return
	}
	page.Message{Title: "Open your link again", Button: page.Link{Text: "Open the overview", URL: "/"},
		Text: []string{"Your browser no longer has the long URL that you requested before signing in."}}.
		Write(r.Writer, http.StatusNotFound, "not_found")
}

// beginSignIn redirects to an identity provider. If choose is set, the provider is asked to show its account
// picker. After a sign-out, the provider is always asked to, and the user must first click a sign-in link.
func (h *Handler) beginSignIn(r *web.Request, returnTo, provider string, choose bool) {
	if len(returnTo) > cookies.MaxAddress {
		page.Message{Title: "This address is too long for a sign-in",
			Text:   []string{"Sign in first, and then open your link again."},
			Button: page.Link{Text: "Sign in", URL: signInURL(r, "/", "", false)}}.
			Write(r.Writer, http.StatusRequestURITooLong, "sign_in_failed")
		return
	}

	returnTo = web.LocalPath(returnTo)
	if len(returnTo) > maxReturn {
		returnTo = cookies.KeepAddress(r.Writer, pathReturn, returnTo)
	}

	if mark := cookie(r, signedOutCookie); mark != "" {
		choose = true
		if r.URL.Query().Get(signedOutParam) != mark {
			page.Message{Title: signedOutTitle, Text: []string{"Sign in to continue."},
				Button: page.Link{Text: "Sign in", URL: signInURL(r, returnTo, provider, choose), Fragment: true}}.
				Write(r.Writer, http.StatusForbidden, "signed_out")
			return
		}
	}

	providers := r.View.Config.Settings.Console.Providers()
	if _, forCLI := parseCLIRequest(returnTo); forCLI || len(providers) == 0 {
		providers = resource.AdminEntries(r.View.Config).Providers() // including the editors' providers
	}
	if len(providers) == 1 {
		provider = providers[0]
	}

	if !slices.Contains(providers, provider) {
		m := page.Message{Title: "How do you want to sign in?"}
		if len(providers) == 0 {
			m = page.Message{Title: "You cannot sign in here", Text: []string{"Only Services have a role."}}
		}
		for _, name := range providers {
			m.Links = append(m.Links,
				page.Link{Text: "Sign in with " + name, URL: signInURL(r, returnTo, name, choose)})
		}
		m.Write(r.Writer, http.StatusOK, "sign_in_choose")
		return
	}

	q, err := h.cfg.Login.NewQuestion(r.Context(), r.View, provider, "https://"+r.Host, choose)
	if err != nil {
		h.refuseSignIn(r, err, returnTo)
		return
	}
	h.askProvider(r, q.Requesting(wantedAuthentication(r)), returnTo)
}

func (h *Handler) askProvider(r *web.Request, q login.Question, returnTo string) {
	if _, err := requiredDevice(r); err != nil {
		// This connection may predate console.devices. Close it, so that the next handshake requests a
		// certificate.
		r.Writer.Header().Set("Connection", "close")
	}

	err := h.saveAttempt(r, q, returnTo)
	if err == nil {
		err = h.cfg.Login.Ask(r.Writer, r.Request, r.View, q)
	}
	if err != nil {
		h.refuseSignIn(r, err, returnTo)
	}
}

// finishSignIn handles the identity provider's callback.
func (h *Handler) finishSignIn(r *web.Request) {
	// Callbacks are rate-limited because each one can cause a request to the identity provider.
	if !h.sources.Allow(ratelimit.Network(r.SourceIP()).String(), r.Now()) || !tryAcquire(h.callbacks) {
		h.refuseSignIn(r, fault.New(fault.Unavailable, "too many sign-ins at once"), "/")
		return
	}
	defer func() { <-h.callbacks }()

	who, a, err := h.verifyReply(r)
	if err == nil && refreshRefused(r, who) {
		if q, ok := h.followUp(r, a.Question, login.ErrReauthenticate); ok {
			h.askProvider(r, q, a.Return)
			return
		}
	}

	if err == nil {
		verified := r.View.Revision
		r.View = r.Views.Load() // the view may have changed during the provider call
		err = h.beginSession(r, who, verified, a.Return)
	}

	if q, ok := h.followUp(r, a.Question, err); ok {
		h.askProvider(r, q, a.Return)
		return
	}
	if err != nil {
		h.refuseCallback(r, who, err, a)
		return
	}

	h.signIns.WithLabelValues("ok").Inc()
	r.Redirect(a.Return)
}

// followUp returns a new request for the provider if that could fix err, either by using a prompt that the
// provider supports or by reauthenticating. Each kind is tried only once, to prevent a redirect loop.
func (h *Handler) followUp(r *web.Request, asked login.Question, err error) (next login.Question, ok bool) {
	if r.View.Config.Settings == nil {
		return next, false
	}

	if retry, ok := errors.AsType[*idpclient.Retry](err); ok {
		next, err := h.cfg.Login.NewQuestion(r.Context(), r.View, retry.Provider.Name, "https://"+r.Host, false)
		next.Attempt.Prompt = retry.Prompt
		return next.Requesting(wantedAuthentication(r)), err == nil
	}

	u, isUnmet := errors.AsType[*requirementError](err)
	if isUnmet && u.stepUp || errors.Is(err, login.ErrReauthenticate) {
		return h.cfg.Login.Reauthenticate(asked.Requesting(wantedAuthentication(r)))
	}
	return next, false
}

// tryAcquire acquires a semaphore without blocking.
func tryAcquire(places chan<- struct{}) bool {
	select {
	case places <- struct{}{}:
		return true
	default:
		return false
	}
}

func (h *Handler) verifyReply(r *web.Request) (who identity.Identity, a attempt, err error) {
	reply, err := login.ReadReply(r.Writer, r.Request)
	if err != nil {
		return who, a, err
	}
	if a, err = takeAttempt(r, reply.State); err != nil {
		return who, a, err
	}

	who, err = h.cfg.Login.Verify(r.Context(), r.View, a.Question, reply)
	return who, a, tolerateUnknownGroups(r, who, err)
}

func signInRecord(r *web.Request, who identity.Identity, decision string) *audit.Record {
	record := &audit.Record{Kind: audit.KindAdmin, Time: r.Now(), Decision: decision,
		SourceIP: r.SourceAddress(),
		Actor:    audit.Actor{Subject: who.Subject, Email: who.Email},
		Detail:   map[string]string{"action": "console.sign_in"}}
	maps.Copy(record.Detail, who.SignInDetail())
	return record
}

var signOutPage = lazy.Parse(page.Parse, `{{define "title"}}Sign out of the console{{end}}
{{define "body"}}<h1>Sign out of the console?</h1><p>You are signed in as <strong>{{.}}</strong>.</p>
<form method="post" action="`+adminsession.PathSignOut+`"><button>Sign out</button></form>{{end}}`) // never written

// confirmSignOut shows a form, because merely following a link must not sign a user out. It never starts a
// sign-in, which the identity provider could complete without asking the user.
func confirmSignOut(r *web.Request) {
	s, err := session.Verify(r.View, cookie(r, session.Cookie), r.Now())
	if err != nil {
		markSignedOut(r)
		page.Message{Title: "You are not signed in to the console",
			Text: []string{"This browser has no session at " + r.Host + "."}}.
			Write(r.Writer, http.StatusOK, "signed_out")
		return
	}

	signOutPage().Write(r.Writer, http.StatusOK, "sign_out", cmp.Or(s.Email, s.Subject), "'self'")
}

// signOut clears the cookie, and asks the leader to revoke the session in case the cookie was copied.
func signOut(r *web.Request) {
	setCookie(r, session.Cookie, "", -time.Second, http.SameSiteLaxMode)
	signIn := markSignedOut(r)
	m := page.Message{Title: signedOutTitle,
		Text:   []string{"This does not sign you out of your identity provider or your applications."},
		Button: page.Link{Text: "Sign in again", URL: signIn}}
	_, err := r.Revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION,
		Value: r.Session.ID, Reason: "signed out of the console"})
	if err != nil {
		m.Text = append(m.Text, "The leader did not respond. If someone has copied your cookie, it remains "+
			"valid until "+ui.Clock(time.Unix(r.Session.Expires, 0))+".")
	}
	m.Write(r.Writer, http.StatusOK, "signed_out")
}

// markSignedOut sets signedOutCookie, and returns the URL for a sign-in button. It also cancels unfinished
// sign-ins, which a provider's URL in the history could complete, and removes the pages of other tabs from
// the back-forward cache.
func markSignedOut(r *web.Request) (signIn string) {
	r.Writer.Header().Set("Clear-Site-Data", `"cache"`)
	for _, name := range append(attemptCookies(), pendingCookie) {
		if cookie(r, name) != "" {
			setCookie(r, name, "", -time.Second, http.SameSiteNoneMode)
		}
	}

	mark := rand.Text()
	setCookie(r, signedOutCookie, mark, signedOutLife, http.SameSiteLaxMode)
	return pathSignIn + "?" + url.Values{"rd": {"/"}, "account": {"other"}, signedOutParam: {mark}}.Encode()
}

// cookie returns a cookie's value, or "" if the cookie is missing or duplicated.
func cookie(r *web.Request, name string) string {
	if all := r.CookiesNamed(name); len(all) == 1 {
		return all[0].Value
	}
	return ""
}

func setCookie(r *web.Request, name, value string, life time.Duration, sent http.SameSite) {
	http.SetCookie(r.Writer, &http.Cookie{Name: name, Value: value, Path: "/", MaxAge: int(life / time.Second),
		HttpOnly: true, Secure: true, SameSite: sent})
}

// Anyone can start a sign-in, so these limits bound its cost.
const (
	maxCallbacks = 16 // a SAML response can be a megabyte
	signInEvery  = time.Second
	signInBurst  = 60
)
