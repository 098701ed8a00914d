package console

import (
	"cmp"
	"encoding/hex"
	"errors"
	"maps"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/node/internal/adminsession"
	"github.com/iapmesh/iapmesh/node/internal/cookies"
	"github.com/iapmesh/iapmesh/node/login"
	"github.com/iapmesh/iapmesh/node/page"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	pathSignIn = "/sign-in"
	pathReturn = "/sign-in/return/"
	// With this prefix, no other host can set the cookies, not even one of the same domain.
	sessionCookie = "__Host-iapmesh_console"
	attemptCookie = "__Host-iapmesh_console_attempt"
	attemptLife   = 10 * time.Minute
	maxReturn     = 500 // bytes of an address in the cookie of an attempt; longer ones have their own cookies
)

// attempt is the cookie of a browser that is on its way to an identity provider. A browser has one.
type attempt struct {
	Question login.Question `json:"q"`
	Return   string         `json:"r"`
	Expires  int64          `json:"exp"`
}

// anybody serves requests for a host of the console, signed in or not.
func (c *Console) anybody(serve func(*visit)) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		v := &visit{Console: c, w: w, r: r, view: c.cfg.Views.Load()}
		host := hostOf(r)
		switch site := r.Header.Get("Sec-Fetch-Site"); {
		case v.view != nil && v.view.Problem != nil: // its roles and revocations may be old
			page.Message{Title: "The console is not available on this node", Text: []string{
				"The node cannot read the latest access rules. Run iapmesh status to see why."}}.
				Write(w, http.StatusServiceUnavailable, "not_understood")
		case v.view == nil || v.view.Config.Settings == nil ||
			!slices.Contains(v.view.Config.Settings.Console.Hosts, host):
			page.Message{Title: "There is no console at this address", Text: []string{
				"An owner can configure the console's hosts in mesh.yaml, under console.hosts in Settings."}}.
				Write(w, http.StatusNotFound, "unknown_host")
		case (site == "same-site" || site == "cross-site") && r.Header.Get("Sec-Fetch-Dest") != "document":
			// A script of an application could learn something from how long an answer takes.
			http.Error(w, "Other sites can only link to the console.", http.StatusForbidden)
		default:
			owner := v.view.Config.Settings.Organization
			v.w = page.WithBrand(w, owner.Name, owner.LogoURL)
			serve(v)
		}
	})
}

// hostOf is the host of a request without its port; empty if what follows it is no port. Both become part of
// the redirect URI.
func hostOf(r *http.Request) string {
	host, port, hasPort := strings.Cut(r.Host, ":")
	if _, err := strconv.ParseUint(port, 10, 16); hasPort && err != nil {
		return ""
	}
	return strings.ToLower(host)
}

// signedIn serves requests of administrators, and sends others to sign in.
func (c *Console) signedIn(serve func(*visit)) http.Handler {
	return c.anybody(func(v *visit) {
		v.token = v.cookie(sessionCookie)
		var err error
		if v.session, err = verifySession(v.view, v.token, c.cfg.Now()); err == nil {
			serve(v)
			return
		}
		again := page.Message{Title: "Your session has ended", Button: page.Link{Text: "Sign in again",
			URL: signInURL(v.r.URL.RequestURI(), "", false)}}
		switch {
		case v.wantsEvents() && errors.Is(err, adminsession.ErrExpired):
			v.beginEvents().send(eventExpired, nil)
		case v.r.Method == http.MethodPost:
			again.Text, again.Button.URL = []string{"Nothing was changed."}, signInURL("/", "", false)
			again.Write(v.w, http.StatusForbidden, "session_ended")
		// It may come from a form, and the policy of our pages lets no form lead to the provider.
		case v.wantsEvents(), v.r.Header.Get("Sec-Fetch-Site") == "same-origin" && v.r.URL.RawQuery != "":
			again.Write(v.w, http.StatusForbidden, "session_ended")
		default:
			v.beginSignIn(v.r.URL.RequestURI(), "", false)
		}
	})
}

func signInURL(back, provider string, choose bool) string {
	query := url.Values{"rd": {back}}
	if provider != "" {
		query.Set("provider", provider)
	}
	if choose {
		query.Set("account", "other")
	}
	return pathSignIn + "?" + query.Encode()
}

func (v *visit) signInByLink() {
	query := v.r.URL.Query()
	v.beginSignIn(query.Get("rd"), query.Get("provider"), query.Has("account"))
}

// returnToAddress leads to the long address that beginSignIn left in the browser.
func (v *visit) returnToAddress() {
	if back := cookies.KeptAddress(v.r); back != "" {
		v.redirect(ownPath(back))
		return
	}
	page.Message{Title: "Open your link again", Button: page.Link{Text: "Open the overview", URL: "/"},
		Text: []string{"Your browser no longer has the long URL that you requested before signing in."}}.
		Write(v.w, http.StatusNotFound, "not_found")
}

// ownPath returns an address of this host to return to; "/" in place of anything else.
func ownPath(text string) string {
	u, err := url.ParseRequestURI(text)
	if err != nil || u.Host != "" || !strings.HasPrefix(text, "/") ||
		strings.Contains(u.Path, "//") || strings.Contains(u.Path, `\`) || strings.Contains(u.Path, "/.") {
		return "/"
	}
	return u.RequestURI()
}

// beginSignIn sends the browser to an identity provider. With choose, that asks for the account.
func (v *visit) beginSignIn(back, provider string, choose bool) {
	if len(back) > cookies.MaxAddress {
		page.Message{Title: "This address is too long for a sign-in",
			Text:   []string{"Sign in first, and then open your link again."},
			Button: page.Link{Text: "Sign in", URL: signInURL("/", "", false)}}.
			Write(v.w, http.StatusRequestURITooLong, "sign_in_failed")
		return
	}
	if back = ownPath(back); len(back) > maxReturn {
		back = cookies.KeepAddress(v.w, pathReturn, back)
	}
	providers := v.view.Config.Settings.Console.Providers()
	if len(providers) == 1 {
		provider = providers[0]
	}
	if !slices.Contains(providers, provider) {
		m := page.Message{Title: "How do you want to sign in?"}
		if len(providers) == 0 {
			m = page.Message{Title: "You cannot sign in here", Text: []string{"Only Services have a role."}}
		}
		for _, name := range providers {
			m.Links = append(m.Links, page.Link{Text: "Sign in with " + name, URL: signInURL(back, name, choose)})
		}
		m.Write(v.w, http.StatusOK, "sign_in_choose")
		return
	}
	q, err := v.cfg.Login.NewQuestion(v.r.Context(), v.view, provider, "https://"+v.r.Host, choose)
	if err != nil {
		v.refuseSignIn(identity.Identity{}, err, back)
		return
	}
	v.askProvider(q.Requesting(v.wantedAuthentication()), back)
}

func (v *visit) askProvider(q login.Question, back string) {
	if _, err := v.requiredDevice(); err != nil {
		// This connection may be older than console.devices. The next handshake asks for a certificate.
		v.w.Header().Set("Connection", "close")
	}

	a := attempt{Question: q, Return: back, Expires: v.cfg.Now().Add(attemptLife).Unix()}
	cookie, err := sign(v.cfg.NodeID, v.cfg.NodeKey, typeAttempt, a)
	if err == nil {
		// Browsers send no other cookies with the form of a SAML provider (docs/decisions/0034).
		v.setCookie(attemptCookie, cookie, attemptLife, http.SameSiteNoneMode)
		err = v.cfg.Login.Ask(v.w, v.r, v.view, a.Question)
	}
	if err != nil {
		v.refuseSignIn(identity.Identity{}, err, back)
	}
}

// finishSignIn is where identity providers send the browser back to.
func (v *visit) finishSignIn() {
	// Each may cost a call of the identity provider.
	if !v.sources.Allow(ratelimit.Network(v.source()).String(), v.cfg.Now()) || !take(v.callbacks) {
		v.refuseSignIn(identity.Identity{}, fault.New(fault.Unavailable, "too many sign-ins at once"), "/")
		return
	}
	defer func() { <-v.callbacks }()

	who, a, err := v.verifyReply()
	if err == nil {
		verified := v.view.Revision
		v.view = v.cfg.Views.Load() // talking to the provider took time
		err = v.beginSession(who, verified, a.Return)
	}

	if q, ok := v.followUp(a.Question, err); ok {
		v.askProvider(q, a.Return)
		return
	}
	if err != nil {
		v.refuseSignIn(who, err, a.Return)
		return
	}

	v.signIns.WithLabelValues("ok").Inc()
	v.redirect(a.Return)
}

// followUp returns the question that asks the provider for a new authentication, if that could fix err. The
// provider is asked again only once, so the browser never loops.
func (v *visit) followUp(asked login.Question, err error) (next login.Question, ok bool) {
	u, isUnmet := errors.AsType[*unmet](err)
	canHelp := isUnmet && u.stepUp || errors.Is(err, login.ErrReauthenticate)
	if !canHelp || v.view.Config.Settings == nil {
		return next, false
	}
	return v.cfg.Login.Reauthenticate(asked.Requesting(v.wantedAuthentication()))
}

// take takes one of these places, if one is free.
func take(places chan<- struct{}) bool {
	select {
	case places <- struct{}{}:
		return true
	default:
		return false
	}
}

func (v *visit) verifyReply() (who identity.Identity, a attempt, err error) {
	if open(v.view, typeAttempt, v.cookie(attemptCookie), &a) != nil || v.cfg.Now().Unix() >= a.Expires {
		return who, a, fault.New(fault.Unauthenticated, "this browser did not begin this sign-in within %s",
			attemptLife)
	}
	reply, err := login.ReadReply(v.w, v.r)
	if err != nil {
		return who, a, err
	}
	if reply.State == a.Question.State { // else another tab still needs it
		v.setCookie(attemptCookie, "", -time.Second, http.SameSiteNoneMode)
	}
	who, err = v.cfg.Login.Verify(v.r.Context(), v.view, a.Question, reply)
	return who, a, err
}

func (v *visit) signInRecord(who identity.Identity, decision string) *audit.Record {
	r := &audit.Record{Kind: audit.KindAdmin, Time: v.cfg.Now(), Decision: decision,
		Actor:  audit.Actor{Subject: who.Subject, Email: who.Email},
		Detail: map[string]string{"action": "console.sign_in"}}
	maps.Copy(r.Detail, who.SignInDetail())
	if source := v.source(); source.IsValid() {
		r.SourceIP = source.String()
	}
	return r
}

func (v *visit) source() netip.Addr {
	at, _ := netip.ParseAddrPort(v.r.RemoteAddr) // the zero value says that it is not known
	return at.Addr().Unmap()
}

// refuseSignIn notes why, and tells the user no more than they need. who is zero if that is not known.
// Another attempt leads to back.
func (v *visit) refuseSignIn(who identity.Identity, err error, back string) {
	back = cmp.Or(back, "/")
	id := derive.Random(16)
	m := page.Message{Title: "You were not signed in", Request: hex.EncodeToString(id),
		Text: []string{"The sign-in expired, was started in another tab, or was refused by the " +
			"identity provider."},
		Button: page.Link{Text: "Sign in again", URL: signInURL(back, "", false)},
		Ask:    "If you need help, ask", Contact: "an owner of the mesh"}
	status, result := http.StatusForbidden, "failed"
	switch u, isUnmet := errors.AsType[*unmet](err); {
	case isUnmet:
		result, m.Title, m.Text = "refused", u.title, []string{u.advice}
	case fault.Is(err, fault.Unavailable):
		status, m.Title = http.StatusServiceUnavailable, "You cannot sign in at the moment"
		m.Text = []string{"Try again in a minute. A stored profile works without the identity provider."}
		if v.view.Keyring.Closed() != nil {
			m.Text = []string{"The mesh was restored. An owner must first confirm the restore with a stored profile."}
		}
	case errors.Is(err, login.ErrReauthenticate):
		result = "refused"
		m.Text = []string{"An administrator has ended your sessions, so you must reauthenticate. Your identity " +
			"provider did not confirm that you did. Sign out there, then try again."}
	case who.Subject != "":
		result, m.Title = "refused", "You do not have access to the console"
		m.Text = []string{"You are signed in as " + cmp.Or(who.Email, who.Subject) +
			". This account has no role here, or is blocked."}
		m.Button = page.Link{Text: "Use another account", URL: signInURL(back, "", true)}
	}
	if who.Subject == "" { // anybody can cause these, and must not hide the changes of administrators among them
		v.cfg.Logger.InfoContext(v.r.Context(), "a sign-in at the console failed", "request_id", m.Request,
			"source", v.source(), "error", err)
	} else {
		record := v.signInRecord(who, audit.Deny)
		record.RequestID, record.Status, record.Reason = m.Request, status, err.Error()
		v.cfg.Refusals.Record(v.source(), record)
	}
	v.signIns.WithLabelValues(result).Inc()
	m.Write(v.w, status, "sign_in_failed")
}

// signOut also ends copies of the cookie, if the leader answers.
func (v *visit) signOut() {
	v.setCookie(sessionCookie, "", -time.Second, http.SameSiteLaxMode)
	m := page.Message{Title: "You are signed out of the console",
		Text:   []string{"You are still signed in to your identity provider and your applications."},
		Button: page.Link{Text: "Sign in again", URL: signInURL("/", "", true)}}
	_, err := ask(v, iapmeshv1.NewRevocationServiceClient, iapmeshv1.RevocationServiceClient.Revoke,
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, Value: v.session.ID,
			Reason: "signed out of the console"})
	if err != nil {
		m.Text = append(m.Text, "The leader did not respond. If someone has copied your cookie, it remains "+
			"valid until "+clock(time.Unix(v.session.Expires, 0))+".")
	}
	m.Write(v.w, http.StatusOK, "signed_out")
}

// cookie is empty if the cookie is not there, or there twice.
func (v *visit) cookie(name string) string {
	if all := v.r.CookiesNamed(name); len(all) == 1 {
		return all[0].Value
	}
	return ""
}

func (v *visit) setCookie(name, value string, life time.Duration, sent http.SameSite) {
	http.SetCookie(v.w, &http.Cookie{Name: name, Value: value, Path: "/", MaxAge: int(life / time.Second),
		HttpOnly: true, Secure: true, SameSite: sent})
}
