package session

import (
	"context"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// RenewalCookie holds "<session id>.<secret>", by which a browser gets new tokens while its sign-in lasts.
const RenewalCookie = CookiePrefix + "renewal"

// MaxRenewal bounds id and secret together, in bytes.
const MaxRenewal = 256

// WriteRenewal sets the renewal cookie, for as long as the sign-in can last.
func WriteRenewal(w http.ResponseWriter, id, secret string, life time.Duration) {
	http.SetCookie(w, cookie(RenewalCookie, id+"."+secret, max(int(life/time.Second), 1)))
}

// ReadRenewal returns what the request's renewal cookie holds; empty if there is none.
func ReadRenewal(r *http.Request) (id, secret string) {
	id, secret, _ = strings.Cut(find(r.Header["Cookie"], RenewalCookie), ".")
	if id == "" || secret == "" || len(id)+len(secret) > MaxRenewal {
		return "", ""
	}
	return id, secret
}

// Renewal is a new token for a browser, under way or done. All requests of the browser to one host share it.
type Renewal struct {
	done    chan struct{}
	token   string // this and what follows: once done
	session *Session
	err     error
}

// NewRenewal begins one; Finish ends it.
func NewRenewal() *Renewal { return &Renewal{done: make(chan struct{})} }

// Finish says what became of it, once.
func (n *Renewal) Finish(token string, s *Session, err error) {
	n.token, n.session, n.err = token, s, err
	close(n.done)
}

// Wait returns the new token. Errors: Unauthenticated if the user has to sign in again, Unavailable if nobody
// could tell before ctx ended. A session beside an error is for connections that are already open.
func (n *Renewal) Wait(ctx context.Context) (string, *Session, error) {
	select {
	case <-n.done: // also if ctx has ended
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

// Due reports whether the new token is to be renewed itself by now.
func (n *Renewal) Due(now time.Time) bool {
	select {
	case <-n.done:
		return n.session != nil && n.session.Due(now)
	default:
		return false
	}
}

// WriteCookie adds the new token to an answer, if it is there by now.
func (n *Renewal) WriteCookie(w http.ResponseWriter, now time.Time) {
	select {
	case <-n.done:
		if n.err == nil {
			WriteCookie(w, n.token, n.session.CookieLife(now))
		}
	default:
	}
}
