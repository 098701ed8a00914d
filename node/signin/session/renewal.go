package session

import (
	"context"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// RenewalCookie is the name of the cookie with which a browser obtains new tokens while its sign-in lasts.
// Its value is "<session id>.<secret>".
const RenewalCookie = CookiePrefix + "renewal"

// MaxRenewal is the maximum combined length of the session ID and the secret, in bytes.
const MaxRenewal = 256

// WriteRenewal sets the renewal cookie. The life argument should be the time for which the sign-in can last.
func WriteRenewal(w http.ResponseWriter, id, secret string, life time.Duration) {
	http.SetCookie(w, cookie(RenewalCookie, id+"."+secret, max(int(life/time.Second), 1)))
}

// ReadRenewal returns the session ID and secret in the request's renewal cookie, or empty strings if there is
// none.
func ReadRenewal(r *http.Request) (id, secret string) {
	id, secret, _ = strings.Cut(find(r.Header["Cookie"], RenewalCookie), ".")
	if id == "" || secret == "" || len(id)+len(secret) > MaxRenewal {
		return "", ""
	}
	return id, secret
}

// Renewal is a pending or completed renewal of a browser's token. All of the browser's requests to one host
// share it.
type Renewal struct {
	done    chan struct{}
	token   string // token, session and err are valid once done is closed
	session *Session
	err     error
}

// NewRenewal returns a pending Renewal. Call Finish to complete it.
func NewRenewal() *Renewal { return &Renewal{done: make(chan struct{})} }

// Finish sets the renewal's result. It must be called only once.
func (n *Renewal) Finish(token string, s *Session, err error) {
	n.token, n.session, n.err = token, s, err
	close(n.done)
}

// Wait waits for the renewal and returns the new token. It returns Unauthenticated if the user must sign in
// again, and Unavailable if there was no result before ctx was canceled. A session that is returned along
// with an error is only for connections that are already open.
func (n *Renewal) Wait(ctx context.Context) (string, *Session, error) {
	select {
	case <-n.done: // prefer the result even if ctx is already canceled
		return n.token, n.session, n.err
	default:
	}
	select {
	case <-n.done:
		return n.token, n.session, n.err
	case <-ctx.Done():
		return "", nil, fault.New(fault.Unavailable, "renew a session: %w", context.Cause(ctx))
	}
}

// Due reports whether the renewal has finished and its new token is itself due for renewal.
func (n *Renewal) Due(now time.Time) bool {
	select {
	case <-n.done:
		return n.session != nil && n.session.Due(now)
	default:
		return false
	}
}

// WriteCookie sets the new token's cookie on a response, if the renewal has already succeeded.
func (n *Renewal) WriteCookie(w http.ResponseWriter, now time.Time) {
	select {
	case <-n.done:
		if n.err == nil {
			WriteCookie(w, n.token, n.session.CookieLife(now))
		}
	default:
	}
}
