package upstream

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/healthcheck"
	"github.com/iapmesh/iapmesh/node/internal/peerpool"
)

// Do sends the request to u, and to others as try says. It sets the scheme and the host of r.URL, and leaves
// it to the caller to close r.Body.
//
// It returns the upstream that answered, or that was tried last. An error says which ones were tried.
func (g *Group) Do(r *http.Request, u *Upstream) (*http.Response, *Upstream, error) {
	ctx := r.Context()
	var sent body
	if repeatable(r) {
		sent.repeats = maxRepeats
	}
	if r.Body != nil {
		sent.ReadCloser = r.Body
		r.Body = &sent
	}

	var res *http.Response
	var subject *healthcheck.Subject
	route := g.httpHealth()
	host, hasPort := userHost(r.Header["X-Forwarded-Host"])
	if route != nil && host != "" {
		route.ObservePort(hasPort)
	}

	u, err := g.try(ctx, u, &sent, func(u *Upstream, tried []*Upstream, since time.Time) (err error) {
		subject = nil
		if route != nil && u.speaksHTTP() {
			subject = route.Subject(&u.health, host)
			subject.Begin(since)
		}
		if u.IsNode() {
			r = r.WithContext(g.withRace(ctx, u, tried))
		}
		r.URL.Scheme, r.URL.Host = u.URL.Scheme, u.URL.Host
		if res, err = u.roundTrip(r); err != nil { //nolint:bodyclose // the caller does it
			at := *r.URL
			r = r.WithContext(ctx) // the transport may still use the other one
			r.URL = &at
			if subject != nil && isDialError(err) {
				subject.Abort()
			} else if subject != nil && ctx.Err() == nil && !sent.broken.Load() {
				route.ObserveFailure(subject)
			}
		}
		return err
	})

	if err == nil && subject != nil {
		route.Observe(subject, host, cmp.Or(r.URL.Opaque, r.URL.Path), res)
	}
	return res, u, err
}

// Dial connects to u, which is a TCP application, or to others as try says. It returns the upstream to which
// it connected, or which it tried last. Call Done of that upstream when the connection is over. It returns no
// connection to a node, which has to get the request by Do.
func (g *Group) Dial(ctx context.Context, u *Upstream) (c net.Conn, _ *Upstream, err error) {
	u, err = g.try(ctx, u, new(body), func(u *Upstream, _ []*Upstream, _ time.Time) (err error) {
		if u.IsNode() {
			return nil
		}
		c, err = u.dialer.dial(ctx)
		return err
	})
	return c, u, err
}

// maxRepeats is how often a request is sent to one more upstream because the last one broke it off. If three
// instances of an application end under the same request, it may be what makes them crash.
const maxRepeats = 2

// try calls send for u. If u cannot be reached, it tries the others, one after another. If u breaks off a
// request that can be repeated, another one gets it. The same holds if u does not answer in time, and answers
// nobody else either, nor a health check. Otherwise it is only slow, and to repeat the request would double
// the work.
func (g *Group) try(
	ctx context.Context, u *Upstream, sent *body,
	send func(u *Upstream, tried []*Upstream, since time.Time) error,
) (*Upstream, error) {
	began := time.Now()
	since := began // when u got the request
	var tried []*Upstream
	var all failures
	var err error
	for {
		u.begin()
		u, err = u.resolve(ctx)
		if err == nil {
			err = send(u, tried, since)
		}
		if err == nil {
			u.health.Responded()
			return u, nil
		}
		u.Done()
		all = append(all, fmt.Errorf("%s: %w", u.Name, err))
		if ctx.Err() != nil || sent.broken.Load() {
			return u, all // not the fault of the upstream
		}
		unreachable := isDialError(err)
		switch {
		case u.config.Node != "" && errors.As(err, new(nodeError)): // connectNode has noted it for all routes
		case unreachable:
			u.health.Unreachable(err)
		default:
			u.health.NoResponse(err)
		}
		if !unreachable {
			if sent.repeats == 0 || errors.Is(err, peerpool.ErrUnconfirmed) || isTimeout(err) && !u.silent(since) {
				return u, all
			}
			sent.repeats--
			began = time.Now() // the work may have taken long
		}
		if time.Since(began) > g.retryFor {
			return u, all
		}
		var other *Upstream
		other, tried = g.after(ctx, u, err, tried)
		if other == nil {
			return u, all
		}
		u, since = other, time.Now()
	}
}

// after returns the upstream to try after one has failed, and those that are not tried any more.
func (g *Group) after(ctx context.Context, failed *Upstream, err error, tried []*Upstream) (*Upstream,
	[]*Upstream,
) {
	var other *Upstream
	if overtaken, ok := errors.AsType[overtakenError](err); ok { // it may only be slow
		other = overtaken.by
	} else {
		tried = append(tried, failed)
		other = g.nextAfterLookup(ctx, tried)
	}
	for other != nil && g.takes != nil && !g.takes(other) {
		tried = append(tried, other)
		other = g.nextAfterLookup(ctx, tried)
	}
	return other, tried
}

// repeatable reports whether a request can be sent twice without harm.
func repeatable(r *http.Request) bool {
	return r.Body == nil && (r.Method == http.MethodGet || r.Method == http.MethodHead ||
		r.Method == http.MethodOptions)
}

func isTimeout(err error) bool {
	var t net.Error
	return errors.As(err, &t) && t.Timeout()
}

// failures has one error for each upstream that was tried.
type failures []error

func (f failures) Error() string {
	all := make([]string, len(f))
	for i, err := range f {
		all[i] = err.Error()
	}
	return strings.Join(all, "; ")
}

func (f failures) Unwrap() []error { return f }

// Unreached reports whether an error of Do or Dial says that no upstream got anything of the request.
func Unreached(err error) bool {
	all, ok := err.(failures) //nolint:errorlint // it is what they return
	return ok && !slices.ContainsFunc(all, func(err error) bool { return !isDialError(err) })
}

// body is a request's body that the next upstream gets if this one could not be reached: transports close it
// in any case.
type body struct {
	io.ReadCloser
	repeats int         // how often the request may still be sent after an upstream has got it
	broken  atomic.Bool // it could not be read to its end
}

func (b *body) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		b.broken.Store(true)
	}
	return n, err
}

func (*body) Close() error { return nil }
