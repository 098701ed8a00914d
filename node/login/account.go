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
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/cookies"
	"github.com/iapmesh/iapmesh/node/internal/grace"
	"github.com/iapmesh/iapmesh/node/internal/sessionid"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/saml"
	"github.com/iapmesh/iapmesh/node/session"
)

const (
	accountCookie = session.CookiePrefix + "account"
	browserCookie = session.CookiePrefix + "browser" // a session ID, a dot, and the secret of sessionid.First
	accountLife   = 30 * 24 * time.Hour              // providers remember users for weeks
	maxCookie     = 3800                             // bytes of value: browsers take 4,096 with name and attributes

	// maxEarlier limits account.Earlier and account.Others. A sign-out finds a browser's sessions by their IDs
	// (package sessionid), and needs these lists only if a proxy or the leader runs an older release.
	maxEarlier = 4
)

// hintCookies hold a long ID token, such as one with many groups. Some providers sign nobody out without it.
var hintCookies = cookies.Long{Name: "__Secure-iapmesh_id_token_", Path: pathComplete} // never written

// account is what the sign-in host remembers of the last sign-in of a browser at a provider, in a sealed
// cookie. The user stays signed in at the provider for longer than here: without it, whoever uses the browser
// after a sign-out would be signed in as they.
type account struct {
	Session string `json:"s"`
	// Others has the last session of each account that the browser used before; the newest first.
	Others []string `json:"o,omitempty"`
	// Earlier sessions of this user, which other hosts may still have; the newest first.
	Earlier  []string  `json:"b,omitempty"`
	Subject  string    `json:"u"`
	Browser  string    `json:"w,omitempty"` // see SignIn.browser
	AuthTime time.Time `json:"a,omitzero"`
	AMR      []string  `json:"m,omitempty"`
	ACR      []string  `json:"c,omitempty"`
	Provider string    `json:"p"`
	IDToken  string    `json:"t,omitempty"` // for id_token_hint
	Hint     string    `json:"h,omitempty"` // with which hintCookies are sealed, if IDToken is too long
	// StepUp is what the last sign-in was asked for, as in request.
	StepUp string `json:"y,omitempty"`
	// Reauthenticated has, by provider, the Unix time of the last sign-in that followed a refused refresh.
	Reauthenticated map[string]int64 `json:"r,omitempty"`
	// Admin says that an account with a console role has signed in since the browser's previous sign-out.
	Admin bool `json:"ad,omitempty"`
	// The user has signed out since: the next sign-in lets them choose the account.
	Left  bool   `json:"l,omitempty"`
	State string `json:"x,omitempty"` // of the way to the provider's end_session_endpoint and back
	Gone  bool   `json:"g,omitempty"` // the provider has signed them out
	// The signOutStatus of that sign-out.
	Ended  bool `json:"e,omitempty"`
	Queued bool `json:"q,omitempty"`
}

// account reads the cookie; the zero account if there is none that counts.
func (v *visit) account(b *boxes) account {
	if b == nil {
		return account{}
	}
	var a account
	plain, retired, err := b.openAged(sealedAccount, "", cookieValue(v.HTTP, accountCookie))
	if err != nil || json.Unmarshal(plain, &a) != nil {
		return account{}
	}
	if retired >= time.Duration(grace.SignIn) { // a former proxy could have written it: it proves no factor
		a.AMR, a.ACR = nil, nil
		if a.AuthTime.After(v.cfg.Now()) {
			a.AuthTime = time.Time{}
		}
	}
	return a
}

// previousAccount returns the account that a new sign-in continues. The account cookie is unreadable after the
// hand-off key was replaced, as on a node's revocation. The session cookie then identifies the browser,
// or browserCookie if this proxy cannot verify the session either.
// atStart is the account that the browser had when the sign-in began.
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

// renewBrowserCookie extends the life of browserCookie. A SAML response cannot, because it comes without it.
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

// setHint stores an ID token in hintCookies, and returns account.Hint; empty if it does not fit.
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

// idToken returns the ID token of an account, on pathComplete; empty if the browser does not have it.
func (v *visit) idToken(b *boxes, a account) string {
	if a.Hint == "" {
		return a.IDToken
	}
	packed, err := b.open(sealedAccount, a.Hint, hintCookies.Read(v.HTTP))
	if err != nil {
		return ""
	}
	token, _ := unpack(packed) // then it is empty
	return token
}

// signIn is the session that the account's last sign-in began, as far as it takes to end it; nil if there is
// none.
func (a account) signIn() *session.Session {
	if a.Session == "" || a.Left {
		return nil
	}
	return &session.Session{ID: a.Session, Identity: identity.Identity{Subject: a.Subject}}
}

// sessions are those that this browser may still have on some host.
func (a account) sessions() []string {
	if a.Session == "" || a.Left {
		return nil
	}
	return slices.Concat([]string{a.Session}, a.Earlier, a.Others)
}

// sessionsExcept returns the browser's sessions, except for one, in the form that ending them needs.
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

// hasLeft reports whether the user has signed out since. The browser may not have come here to hear of it: an
// application's script can sign them out, too.
func (v *visit) hasLeft(a account) bool {
	return v.isSignedOut(a) || slices.ContainsFunc(a.sessions(), func(id string) bool {
		return v.View.Keyring.Revocations[keyring.RevokeSession][id] != nil
	})
}

// leave signs the browser out of the provider too, if that has an end_session_endpoint (OpenID Connect
// RP-Initiated Logout 1.0). The caller has made sure that this browser's user wants it.
func (v *visit) leave(b *boxes, a account, m page.Message) {
	to := ""
	var form *saml.Form
	v.clearCookie(browserCookie)
	a.Left, a.State, a.IDToken = true, rand.Text(), v.idToken(b, a)
	if spec := v.View.Config.Providers[a.Provider]; spec != nil {
		if p, err := v.client.Provider(v.HTTP.Context(), spec); err == nil {
			if to = p.EndSession(a.IDToken, a.State, v.SignInURL(pathComplete, nil)); p.SAML != nil {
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
		// Not a redirect: browsers apply the policy of the form that was sent to all redirects after it, and
		// where a provider leads is its own affair.
		v.consoleNotice(a.Admin).continueTo(v.Writer, &m, to)
		m.Text = append(m.Text, "You will now be signed out of "+a.Provider+", too.")
		m.Button = page.Link{Text: "Sign out of " + a.Provider, URL: to}
	}
	v.setAccount(b, a)
	m.Write(v.Writer, http.StatusOK, "signed_out")
}

// asForm changes an address that servers may find too long into a form. An end_session_endpoint must take
// both (OpenID Connect RP-Initiated Logout 1.0 §2).
func asForm(address string) *saml.Form {
	at, rest, _ := strings.Cut(address, "?")
	query, _ := url.ParseQuery(rest) // url.Values wrote it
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

// returned reports whether a request comes from the provider that was asked to sign this browser out.
func (a account) returned(r *http.Request) bool {
	return a.State != "" && subtle.ConstantTimeCompare([]byte(a.State), []byte(r.URL.Query().Get("state"))) == 1
}
