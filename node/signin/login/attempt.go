package login

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

const (
	stateCookie   = session.CookiePrefix + "state"
	attemptPrefix = session.CookiePrefix + "attempt_"

	attemptLife = 10 * time.Minute
	maxAttempts = 4   // per browser; a new attempt replaces the oldest
	maxStateURI = 500 // in bytes; providers limit the size of the state parameter

	stateLength = 26 // length of a rand.Text string
	idLength    = 8 + stateLength
)

// request is a sign-in request, which an application's host sends to the sign-in host.
type request struct {
	Target   web.Target `json:"t"`
	State    string     `json:"s,omitempty"` // from stateHash; empty if the sign-in host is the requester
	Expires  int64      `json:"e"`
	Other    bool       `json:"o,omitempty"` // the user wants to switch accounts
	Alias    string     `json:"a,omitempty"` // short URI to use if Target is too long
	Fragment bool       `json:"f,omitempty"` // the browser has saved the URL's fragment

	StepUp string `json:"u,omitempty"` // formatted by identity.StepUp.String
	// Device is the device whose certificate the browser presented. It is stored only in the attempt cookie.
	Device *identity.Device `json:"d,omitempty"`
}

func (r request) stepUp() identity.StepUp {
	stepUp, _ := identity.ParseStepUp(r.StepUp) // already validated by readOptions
	return stepUp
}

// attempt is one round trip to an identity provider. It is stored in an encrypted cookie whose name ends in
// the attempt's ID, and the state parameter starts with the same ID. A code that arrives without the matching
// cookie belongs to another browser.
type attempt struct {
	Request  request `json:"r"`
	Provider string  `json:"p"`
	// Digest identifies the provider's configuration, so that a code is never sent to a different provider.
	Digest   string `json:"d"`
	Verifier string `json:"v"` // PKCE code verifier
	Nonce    string `json:"n"`
	Redirect string `json:"u"` // the redirect URI exactly as sent, including the port
	Began    int64  `json:"b"`
	Prompt   string `json:"q,omitempty"` // the prompt sent to the provider
	Offline  bool   `json:"f,omitempty"` // a refresh token was requested
	// Old is the browser's last sign-in. It is set only for SAML, because the browser does not send the account
	// cookie with a SAML response.
	Old account `json:"o,omitzero"`
	// AtDevice is true if the browser was sent to device_url and has not visited the provider yet.
	AtDevice bool `json:"c,omitempty"`
	Choose   bool `json:"h,omitempty"` // see toProvider
}

// asked returns the parameters that the attempt sent to the provider.
func (a attempt) asked() idpclient.Attempt {
	return idpclient.Attempt{Provider: a.Provider, Digest: a.Digest, Verifier: a.Verifier, Nonce: a.Nonce,
		Redirect: a.Redirect, Prompt: a.Prompt, Offline: a.Offline, ACR: a.Request.stepUp().ACR,
		MFA: a.Request.stepUp().MFA}
}

// state returns the value of this host's state cookie, generating a value if there is none. All tabs share
// the cookie. The first ticket consumes it, and a second ticket then finds the session that the first
// created.
func (v *visit) state() string {
	value := cookieValue(v.HTTP, stateCookie)
	if !isRandText(value) {
		value = rand.Text()
	}
	v.setCookie(stateCookie, value, attemptLife+time.Minute)
	return value
}

// stateHash hashes a state cookie's value together with its host, so that it is valid only for that host.
func stateHash(host, state string) string {
	sum := sha256.Sum256([]byte("iapmesh/state/v1 " + host + " " + state))
	return base64.RawURLEncoding.EncodeToString(sum[:])
}

func sameState(want, host, state string) bool {
	return isRandText(state) && subtle.ConstantTimeCompare([]byte(want), []byte(stateHash(host, state))) == 1
}

// newAttemptID returns a random ID with a timestamp prefix, so that attempt cookies sort by age.
func newAttemptID(now time.Time) string { return fmt.Sprintf("%08x", uint32(now.Unix())) + rand.Text() }

func validAttemptID(id string) bool {
	return len(id) == idLength && isRandText(id[8:]) && strings.Trim(id[:8], "0123456789abcdef") == ""
}

// isRandText reports whether s has the format of a rand.Text string.
func isRandText(s string) bool {
	return len(s) == stateLength && strings.Trim(s, "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567") == ""
}

func (v *visit) writeAttempt(b *boxes, id string, a attempt, sent http.SameSite) error {
	open := v.openAttempts()
	for _, old := range open[:max(len(open)-maxAttempts+1, 0)] {
		v.clearCookie(attemptPrefix + old)
	}
	value, err := b.sealJSON(sealedAttempt, id, a)
	// Step-up or device data can make the cookie too large. Store the short alias instead of the URL in that
	// case.
	if len(value) > maxCookie && a.Request.Alias != "" {
		a.Request.Target.URI, a.Request.Alias = a.Request.Alias, ""
		value, err = b.sealJSON(sealedAttempt, id, a)
	}
	if err != nil {
		return err
	}
	v.setCookieFor(sent, attemptPrefix+id, value, attemptLife)
	return nil
}

// openAttempts returns the IDs of the attempts whose cookies the browser still has, oldest first.
func (v *visit) openAttempts() []string {
	var open []string
	for _, c := range v.HTTP.Cookies() {
		if id, ok := strings.CutPrefix(c.Name, attemptPrefix); ok && validAttemptID(id) {
			open = append(open, id)
		}
	}
	slices.Sort(open)
	return open
}

// stateOf returns the state parameter for an attempt. It contains the attempt's ID and the user's
// destination, so that the user can get there even if the attempt cookie is gone.
func (b *boxes) stateOf(id string, asked request, now time.Time) string {
	asked.State, asked.Expires = "", now.Add(attemptLife).Unix()
	if asked.Target.Size() > maxStateURI && asked.Alias != "" {
		asked.Target.URI = asked.Alias
	}
	asked.Alias, asked.StepUp, asked.Device = "", "", nil
	sealed, err := b.sealJSON(sealedRequest, id, asked)
	if err != nil || asked.Target.Size() > maxStateURI {
		return id
	}
	return id + "." + sealed
}

// resume handles a callback whose attempt cookie is gone, because the sign-in page was open for too long,
// many tabs were open, or the user navigated back. It ignores the code and redirects to the application,
// which admits the user if they have signed in meanwhile. If redirecting could loop forever, for example with
// cookies disabled, resume returns a failure instead.
func (v *visit) resume(b *boxes, state string, err error) error {
	id, sealed, _ := strings.Cut(state, ".")
	var asked request
	if b.openJSON(sealedRequest, id, sealed, &asked) != nil {
		return cannotFinish(err, v.PortalLink()...)
	}
	to := asked.Target.URL(v.Port)
	_, _, gone := asked.Target.Route(v.View)
	_, noSession := v.Identify(session.ReadCookie(v.HTTP))
	open := v.openAttempts()
	// IDs start with a timestamp, so comparing them shows whether newer attempts have replaced this attempt.
	replaced := len(open) > 0 && !slices.Contains(open, id) && id[:8] <= open[0][:8]
	expired := v.cfg.Now().Unix() > asked.Expires
	if gone == nil && !asked.Other && (noSession == nil || replaced || expired) {
		v.Redirect("sign_in", to)
		return nil
	}
	return cannotFinish(err, page.Link{Text: "Open it again", URL: to})
}

// takeAttempt returns the attempt that a callback belongs to, and deletes its cookie so that it is used only
// once.
func (v *visit) takeAttempt(b *boxes, state string) (attempt, error) {
	id, _, _ := strings.Cut(state, ".")
	if !validAttemptID(id) {
		return attempt{}, fault.New(fault.Invalid, "callback: the state is not valid")
	}

	value := cookieValue(v.HTTP, attemptPrefix+id)
	if value == "" {
		return attempt{}, fault.New(fault.Unauthenticated,
			"callback: this browser did not begin this sign-in, or has finished it already")
	}
	v.clearCookie(attemptPrefix + id)

	var a attempt
	if err := b.openJSON(sealedAttempt, id, value, &a); err != nil {
		return attempt{}, err
	}

	if now := v.cfg.Now().Unix(); now-a.Began > int64(attemptLife/time.Second) || a.Began-now > 60 {
		return attempt{}, fault.New(fault.Unauthenticated, "callback: the sign-in took longer than %s", attemptLife)
	}
	return a, nil
}

// cookieValue returns a cookie's value, or "" if the cookie is missing or has conflicting values.
func cookieValue(r *http.Request, name string) string {
	found := ""
	for _, c := range r.CookiesNamed(name) {
		if found != "" && found != c.Value {
			return ""
		}
		found = c.Value
	}
	return found
}

func (v *visit) setCookie(name, value string, life time.Duration) {
	v.setCookieFor(http.SameSiteLaxMode, name, value, life)
}

func (v *visit) setCookieFor(sent http.SameSite, name, value string, life time.Duration) {
	http.SetCookie(v.Writer, &http.Cookie{
		Name: name, Value: value, Path: "/", MaxAge: int(life / time.Second), HttpOnly: true, Secure: true,
		SameSite: sent,
	})
}

func (v *visit) clearCookie(name string) {
	http.SetCookie(v.Writer, &http.Cookie{Name: name, Path: "/", MaxAge: -1, HttpOnly: true, Secure: true,
		SameSite: http.SameSiteLaxMode})
}
