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
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
)

const (
	stateCookie   = session.CookiePrefix + "state"
	attemptPrefix = session.CookiePrefix + "attempt_"

	attemptLife = 10 * time.Minute
	maxAttempts = 4   // in a browser at a time; a further one replaces the oldest
	maxStateURI = 500 // bytes: providers limit the state parameter

	stateLength = 26 // rand.Text's
	idLength    = 8 + stateLength
)

// request is what a host asks of the sign-in host.
type request struct {
	Target   target `json:"t"`
	State    string `json:"s,omitempty"` // stateHash; empty if the sign-in host asks for itself
	Expires  int64  `json:"e"`
	Other    bool   `json:"o,omitempty"` // the user wants another account than the one that they have
	Alias    string `json:"a,omitempty"` // the URI that stands for Target where that is too long
	Fragment bool   `json:"f,omitempty"` // the browser has saved one

	StepUp string `json:"u,omitempty"` // as identity.StepUp writes it
	// Device is the one that the browser has shown. Only the cookie of an attempt has it.
	Device *identity.Device `json:"d,omitempty"`
}

// target is how a request stores a web.Target. Question exposes this type, so it must not have exported
// methods, which would become part of the public API.
type target web.Target

func (r request) target() web.Target { return web.Target(r.Target) }

func (r request) stepUp() identity.StepUp {
	way, _ := identity.ParseStepUp(r.StepUp) // readWish has seen it
	return way
}

// attempt is one way to a provider and back. It lies, sealed, in a cookie whose name ends in the attempt's
// id, with which the state parameter begins: a code that comes without the cookie of its state is somebody
// else's.
type attempt struct {
	Request  request `json:"r"`
	Provider string  `json:"p"`
	Digest   string  `json:"d"` // of the provider's specification: a code goes back to nobody else
	Verifier string  `json:"v"` // PKCE
	Nonce    string  `json:"n"`
	Redirect string  `json:"u"` // the redirect URI, port and all, as it was sent
	Began    int64   `json:"b"`
	Prompt   string  `json:"q,omitempty"` // as the provider was asked
	Offline  bool    `json:"f,omitempty"` // it was asked for a refresh token
	// For SAML: the browser's last sign-in, whose cookie does not come with the answer.
	Old account `json:"o,omitzero"`
	// The browser is on its way to device_url, and has not been at the provider.
	AtDevice bool `json:"c,omitempty"`
	Choose   bool `json:"h,omitempty"` // see toProvider
}

// asked is the part of the attempt that concerns the provider.
func (a attempt) asked() idpclient.Attempt {
	return idpclient.Attempt{Provider: a.Provider, Digest: a.Digest, Verifier: a.Verifier, Nonce: a.Nonce,
		Redirect: a.Redirect, Prompt: a.Prompt, Offline: a.Offline, ACR: a.Request.stepUp().ACR,
		MFA: a.Request.stepUp().MFA}
}

// state is the value of this host's state cookie, set anew if there is none. Tabs share it: a ticket consumes
// it, and a second ticket then finds the session that the first one brought.
func (v *visit) state() string {
	value := cookieValue(v.HTTP, stateCookie)
	if !isText(value) {
		value = rand.Text()
	}
	v.setCookie(stateCookie, value, attemptLife+time.Minute)
	return value
}

// stateHash binds a state to its host.
func stateHash(host, state string) string {
	sum := sha256.Sum256([]byte("iapmesh/state/v1 " + host + " " + state))
	return base64.RawURLEncoding.EncodeToString(sum[:])
}

func sameState(want, host, state string) bool {
	return isText(state) && subtle.ConstantTimeCompare([]byte(want), []byte(stateHash(host, state))) == 1
}

// newAttemptID begins with its time, so that the oldest can be told by name.
func newAttemptID(now time.Time) string { return fmt.Sprintf("%08x", uint32(now.Unix())) + rand.Text() }

func validAttemptID(id string) bool {
	return len(id) == idLength && isText(id[8:]) && strings.Trim(id[:8], "0123456789abcdef") == ""
}

// isText reports whether s is as rand.Text writes it.
func isText(s string) bool {
	return len(s) == stateLength && strings.Trim(s, "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567") == ""
}

func (v *visit) writeAttempt(b *boxes, id string, a attempt, sent http.SameSite) error {
	open := v.openAttempts()
	for _, old := range open[:max(len(open)-maxAttempts+1, 0)] {
		v.clearCookie(attemptPrefix + old)
	}
	value, err := b.sealJSON(sealedAttempt, id, a)
	if len(value) > maxCookie && a.Request.Alias != "" { // a step-up or a device has taken the address's room
		a.Request.Target.URI, a.Request.Alias = a.Request.Alias, ""
		value, err = b.sealJSON(sealedAttempt, id, a)
	}
	if err != nil {
		return err
	}
	v.setCookieFor(sent, attemptPrefix+id, value, attemptLife)
	return nil
}

// openAttempts are the ids of the attempts whose cookies the browser still has, the oldest first.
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

// stateOf is the state parameter of an attempt: its id, and where the user wants to go, so that they arrive
// even if the attempt's cookie is gone by then.
func (b *boxes) stateOf(id string, asked request, now time.Time) string {
	asked.State, asked.Expires = "", now.Add(attemptLife).Unix()
	if asked.target().Size() > maxStateURI && asked.Alias != "" {
		asked.Target.URI = asked.Alias
	}
	asked.Alias, asked.StepUp, asked.Device = "", "", nil
	sealed, err := b.sealJSON(sealedRequest, id, asked)
	if err != nil || asked.target().Size() > maxStateURI {
		return id
	}
	return id + "." + sealed
}

// resume answers a callback whose attempt is gone: the sign-in page was left open too long, many tabs were
// open, or the user went back. The code is not used. The browser is sent to the application again, which lets
// the user through if they have signed in meanwhile. It is not if that could go on for ever, as without
// cookies.
func (v *visit) resume(b *boxes, state string, err error) error {
	id, sealed, _ := strings.Cut(state, ".")
	var asked request
	if b.openJSON(sealedRequest, id, sealed, &asked) != nil {
		return cannotFinish(err, v.PortalLink()...)
	}
	to := asked.target().URL(v.Port)
	_, _, gone := asked.target().Route(v.View)
	_, noSession := v.Identify(session.ReadCookie(v.HTTP))
	open := v.openAttempts()
	// By newer ones: ids begin with their time.
	replaced := len(open) > 0 && !slices.Contains(open, id) && id[:8] <= open[0][:8]
	expired := v.cfg.Now().Unix() > asked.Expires
	if gone == nil && !asked.Other && (noSession == nil || replaced || expired) {
		v.Redirect("sign_in", to)
		return nil
	}
	return cannotFinish(err, page.Link{Text: "Open it again", URL: to})
}

// takeAttempt reads the attempt that a callback belongs to, and makes the browser forget it: it is used once.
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

// cookieValue is empty if the cookie is not there, or there twice with different values.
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
