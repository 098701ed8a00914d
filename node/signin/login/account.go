package login

import (
	"crypto/rand"
	"crypto/subtle"
	"encoding/json"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/cookies"
	"github.com/iapmesh/iapmesh/node/signin/grace"
	"github.com/iapmesh/iapmesh/node/signin/internal/sessionid"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

const (
	accountCookie = session.CookiePrefix + "account"
	browserCookie = session.CookiePrefix + "browser" // value is "<session ID>.<secret from sessionid.First>"
	accountLife   = 30 * 24 * time.Hour              // providers remember users for weeks
	// maxCookie limits a cookie's value, in bytes. Browsers allow 4,096 including the name and attributes.
	maxCookie = 3800

	// maxEarlier limits account.Earlier and account.Others. A sign-out finds a browser's sessions by their IDs
	// (package sessionid), and needs these lists only for sign-ins whose IDs do not identify the browser.
	maxEarlier = 4
)

// hintCookies hold an ID token that is too long for the account cookie, such as a token with many groups.
// Some providers refuse to sign a user out without the ID token.
var hintCookies = cookies.Long{Name: "__Secure-iapmesh_id_token_", Path: pathComplete} // read-only

// account describes a browser's last sign-in at an identity provider. The sign-in host stores it in an
// encrypted cookie. The provider's session outlasts the mesh's session, so without this cookie, the next
// person to use the browser after a sign-out would be signed in as the previous user.
type account struct {
	Session string `json:"s"`
	// Others holds the last session ID of each other account that the browser has used, newest first.
	Others []string `json:"o,omitempty"`
	// Earlier holds this user's earlier session IDs, newest first. Other hosts may still be using them.
	Earlier  []string  `json:"b,omitempty"`
	Subject  string    `json:"u"`
	Browser  string    `json:"w,omitempty"` // see SignIn.browser
	AuthTime time.Time `json:"a,omitzero"`
	AMR      []string  `json:"m,omitempty"`
	ACR      []string  `json:"c,omitempty"`
	Provider string    `json:"p"`
	IDToken  string    `json:"t,omitempty"` // for id_token_hint
	// LoginHint lets the provider recognize this account among the browser's accounts.
	LoginHint string `json:"n,omitempty"`
	// Hint is the encryption context of hintCookies. It is set only if the ID token is too long for IDToken.
	Hint string `json:"h,omitempty"`
	// StepUp is the step-up that the last sign-in requested, in the format of request.StepUp.
	StepUp string `json:"y,omitempty"`
	// Reauthenticated maps each provider to the Unix time of the last sign-in that followed a refused refresh.
	Reauthenticated map[string]int64 `json:"r,omitempty"`
	// Admin is true if an account with a console role has signed in since the browser's previous sign-out.
	Admin bool `json:"ad,omitempty"`
	// Left is true if the user has signed out. The next sign-in then lets them choose an account.
	Left  bool   `json:"l,omitempty"`
	State string `json:"x,omitempty"` // state parameter sent to the provider's end_session_endpoint
	Gone  bool   `json:"g,omitempty"` // the provider has signed the user out
	// Ended and Queued hold the signOutStatus of the user's sign-out.
	Ended  bool `json:"e,omitempty"`
	Queued bool `json:"q,omitempty"`
}

// account decrypts the account cookie. It returns the zero account if the cookie is missing or invalid.
func (v *visit) account(b *boxes) account {
	if b == nil {
		return account{}
	}
	var a account
	plain, retired, err := b.openAged(sealedAccount, "", cookieValue(v.HTTP, accountCookie))
	if err != nil || json.Unmarshal(plain, &a) != nil {
		return account{}
	}
	// A former proxy could have forged this cookie, so do not trust its MFA claims.
	if retired >= time.Duration(grace.SignIn) {
		a.AMR, a.ACR = nil, nil
		if a.AuthTime.After(v.cfg.Now()) {
			a.AuthTime = time.Time{}
		}
	}
	return a
}

// previousAccount returns the account that a new sign-in continues. The account cookie becomes unreadable
// when the hand-off key is replaced, for example after a node is revoked. The browser is then identified by
// its session cookie, or by browserCookie if this proxy cannot verify the session either. atStart is the
// account that the browser had when the sign-in began.
func (v *visit) previousAccount(b *boxes, atStart account) account {
	for _, a := range []account{v.account(b), atStart} {
		if a.Session != "" {
			return a
		}
	}

	s, err := session.Signed(v.View, session.ReadCookie(v.HTTP), v.cfg.Now())
	if err == nil && s.On(v.Host) == nil {
		return account{Session: s.ID, Subject: s.Identity.Subject}
	}

	id, secret, _ := strings.Cut(cookieValue(v.HTTP, browserCookie), ".")
	if sessionid.Owns(secret, id) {
		return account{Session: id}
	}
	return atStart
}

// renewBrowserCookie extends the lifetime of browserCookie. The SAML callback cannot do this, because the
// browser does not send the cookie with a SAML response.
func (v *visit) renewBrowserCookie() {
	value := cookieValue(v.HTTP, browserCookie)
	if id, secret, _ := strings.Cut(value, "."); sessionid.Owns(secret, id) {
		v.setCookie(browserCookie, id+"."+secret, accountLife)
	}
}

// nextSessionID returns the ID for the session that follows previous, and the new value of browserCookie.
// The value is empty if the request does not have the browser's secret, as in a SAML response.
func (v *visit) nextSessionID(previous string) (id, cookie string) {
	if previous == "" {
		id, secret := sessionid.First()
		return id, id + "." + secret
	}

	id = sessionid.Next(previous)
	_, secret, _ := strings.Cut(cookieValue(v.HTTP, browserCookie), ".")
	if !sessionid.Owns(secret, id) {
		return id, ""
	}
	return id, id + "." + secret
}

func (v *visit) setAccount(b *boxes, a account) {
	a.Hint = ""
	value, err := b.sealJSON(sealedAccount, "", a)
	if err == nil && len(value) > maxCookie {
		a.Hint, a.IDToken = v.setHint(b, a.IDToken), ""
		value, err = b.sealJSON(sealedAccount, "", a)
	}
	if a.Hint == "" && v.account(b).Hint != "" {
		hintCookies.Clear(v.Writer)
	}
	if err == nil && len(value) <= maxCookie {
		v.setCookie(accountCookie, value, accountLife)
	}
}

// setHint stores an ID token in hintCookies and returns the value for account.Hint. It returns "" if the
// token does not fit.
func (v *visit) setHint(b *boxes, idToken string) string {
	id := rand.Text()
	packed, err := pack(idToken)
	if err != nil || len(idToken) > session.MaxToken ||
		!hintCookies.Write(v.Writer, b.seal(sealedAccount, id, packed), accountLife) {
		v.cfg.Logger.WarnContext(v.HTTP.Context(), "an ID token is too long to keep: the provider may "+
			"refuse to sign this user out", "provider", v.Provider, "bytes", len(idToken))
		return ""
	}
	return id
}

// idToken returns an account's ID token, or "" if the browser does not have it. The browser sends hintCookies
// only to pathComplete.
func (v *visit) idToken(b *boxes, a account) string {
	if a.Hint == "" {
		return a.IDToken
	}
	packed, err := b.open(sealedAccount, a.Hint, hintCookies.Read(v.HTTP))
	if err != nil {
		return ""
	}
	token, _ := unpack(packed) // the token is empty on error
	return token
}

// signIn returns the session of the account's last sign-in, with only the fields needed to end it. It returns
// nil if there is no session or the user has signed out.
func (a account) signIn() *session.Session {
	if a.Session == "" || a.Left {
		return nil
	}
	return &session.Session{ID: a.Session, Identity: identity.Identity{Subject: a.Subject}}
}

// sessions returns the IDs of the sessions that this browser may still have on any host.
func (a account) sessions() []string {
	if a.Session == "" || a.Left {
		return nil
	}
	return slices.Concat([]string{a.Session}, a.Earlier, a.Others)
}

// sessionsExcept returns the browser's sessions other than except, with only the fields needed to end them.
func (a account) sessionsExcept(except string) []*session.Session {
	var out []*session.Session
	for _, id := range a.sessions() {
		s := &session.Session{ID: id}
		if !slices.Contains(a.Others, id) {
			s.Identity.Subject = a.Subject
		}
		if id != except {
			out = append(out, s)
		}
	}
	return out
}

// owns reports whether a session belongs to this browser.
func (a account) owns(id string) bool {
	return slices.ContainsFunc(a.sessions(), func(own string) bool { return sessionid.SameBrowser(own, id) })
}

// inherit adds the sessions that the browser had before this sign-in.
func (a *account) inherit(previous account) {
	prepend := func(ids []string) []string {
		return append([]string{previous.Session}, ids[:min(len(ids), maxEarlier-1)]...)
	}

	switch {
	case previous.Session == "":
	case previous.Subject == a.Subject:
		a.Earlier, a.Others = prepend(previous.Earlier), previous.Others
	default:
		a.Others = prepend(previous.Others)
	}
}

// isSignedOut reports whether a sign-out has ended all sessions of the browser. A revocation by an
// administrator or an identity provider does not count, because it leaves the other sessions open.
func (v *visit) isSignedOut(a account) bool {
	r := v.View.Keyring.Revocations[keyring.RevokeSession][a.Session]
	return a.Left || v.checkOutbox(&session.Session{ID: a.Session}) != nil ||
		r != nil && strings.HasPrefix(r.By, "node/")
}

// anySessionEnded reports whether the user has signed out or any of the browser's sessions was revoked. The
// account cookie may not show this, because an application's script can sign the user out without sending the
// browser to the sign-in host.
func (v *visit) anySessionEnded(a account) bool {
	return v.isSignedOut(a) || slices.ContainsFunc(a.sessions(), func(id string) bool {
		return v.View.Keyring.Revocations[keyring.RevokeSession][id] != nil
	})
}

// loginHint returns the login_hint for a sign-in at a provider. It returns "" if the user may want another
// account.
func (v *visit) loginHint(b *boxes, provider string, asked request) string {
	last := v.account(b)
	if last.Provider != provider || asked.Other || v.anySessionEnded(last) {
		return ""
	}
	return last.LoginHint
}

// signOutOfProvider also signs the browser out of the identity provider, if the provider has an
// end_session_endpoint (OpenID Connect RP-Initiated Logout 1.0). The caller must have verified that this
// browser's user asked to sign out.
func (v *visit) signOutOfProvider(b *boxes, a account, m page.Message) {
	to := ""
	var form *saml.Form
	v.clearCookie(browserCookie)
	a.Left, a.State, a.IDToken = true, rand.Text(), v.idToken(b, a)

	if spec := v.View.Config.Providers[a.Provider]; spec != nil {
		if p, err := v.client.Provider(v.HTTP.Context(), spec); err == nil {
			to = p.EndSession(a.IDToken, a.State, v.SignInURL(pathComplete, nil))
			if p.SAML != nil {
				to, form = v.endSAML(p, a)
			} else if len(to) > cookies.MaxAddress {
				form = asForm(to)
			}
		}
	}

	a.IDToken = ""
	if form != nil {
		v.setAccount(b, a)
		m.Text = append(m.Text, "Continue to sign out of "+a.Provider+", too.")
		writeForm(v.Writer, "signed_out", m, form)
		return
	}

	if to == "" {
		a.State = ""
		m.Text = append(m.Text, stillAt(a.Provider))
	} else {
		// Use a page rather than a redirect: browsers apply a form's Content-Security-Policy to every redirect
		// that follows the submission, and the provider may redirect anywhere.
		v.consoleNotice(a.Admin).continueTo(v.Writer, &m, to)
		m.Text = append(m.Text, "You will now be signed out of "+a.Provider+", too.")
		m.Button = page.Link{Text: "Sign out of " + a.Provider, URL: to}
	}

	v.setAccount(b, a)
	m.Write(v.Writer, http.StatusOK, "signed_out")
}

// asForm converts a URL that may be too long for servers into a POST form. An end_session_endpoint must
// accept both GET and POST (OpenID Connect RP-Initiated Logout 1.0 §2).
func asForm(address string) *saml.Form {
	at, rest, _ := strings.Cut(address, "?")
	query, _ := url.ParseQuery(rest) // encoded by url.Values, so it always parses
	form := &saml.Form{Address: at, Fields: map[string]string{}}
	for name := range query {
		form.Fields[name] = query.Get(name)
	}
	return form
}

func stillAt(provider string) string {
	return "You are still signed in at " + provider + ". If you share this browser, sign out there, too. The " +
		"next time you sign in here, you will be asked to choose an account."
}

// returned reports whether r is the provider's redirect back after this browser's sign-out, by comparing the
// state parameter.
func (a account) returned(r *http.Request) bool {
	return a.State != "" && subtle.ConstantTimeCompare([]byte(a.State), []byte(r.URL.Query().Get("state"))) == 1
}
