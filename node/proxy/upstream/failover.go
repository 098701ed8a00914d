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

	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
)

// Do sends the request to u, failing over to other upstreams as described at Group.try. It sets the scheme
// and host of r.URL. The caller must close r.Body.
//
// It returns the upstream that responded or that was tried last. An error lists all upstreams that were
// tried.
func (g *Group) Do(r *http.Request, u *Upstream) (*http.Response, *Upstream, error) {
	ctx := r.Context()
	var sent body
	if repeatable(r) {
		sent.repeats = maxRepeats
	}
	if r.Body != nil {
		sent.ReadCloser = r.Body
		r.Body = &sent
		defer sent.copy.stop()
	}
	if u.IsNode() && !Replayable(r) {
		u = g.forStreamedBody(u)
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
			r = r.WithContext(ctx) // copy the request, which the transport may still be using
			r.URL = &at
			if subject != nil && isDialError(err) {
				subject.Abort()
			} else if subject != nil && ctx.Err() == nil && !sent.broken.Load() {
				route.ObserveFailure(subject)
			}
		}
		return err
	})

	if refusal := refusalToPassOn(err); refusal != nil && ctx.Err() == nil {
		refusal.by.open.Add(1) // the caller calls Done
		return refusal.response, refusal.by, nil
	}
	if err == nil && subject != nil {
		route.Observe(subject, host, cmp.Or(r.URL.Opaque, r.URL.Path), res)
	}
	return res, u, err
}

// Dial connects to the TCP application u, failing over to other upstreams as described at Group.try. It
// returns the upstream that it connected to or tried last. Call that upstream's Done method when the
// connection is closed. If the upstream is a node, Dial returns no connection, and the request must be sent
// with Do.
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

// maxRepeats is how many times a request is retried on another upstream after an upstream aborts it. If three
// instances fail on the same request, the request itself may be crashing them.
const maxRepeats = 2

// try calls send for u, and fails over to the other upstreams in turn if u is unreachable. A repeatable
// request is also retried if u aborts it, or if it times out and u is not responding to other requests or
// health checks either. An upstream that still responds to others is merely slow, and a retry would double
// the work.
func (g *Group) try(
	ctx context.Context, u *Upstream, sent *body,
	send func(u *Upstream, tried []*Upstream, since time.Time) error,
) (*Upstream, error) {
	began := time.Now()
	since := began // when the request was sent to u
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
			return u, all // the failure is not the upstream's fault
		}

		unreachable := isDialError(err)
		switch {
		// connectNode has already recorded this failure for all routes.
		case u.config.Node != "" && errors.As(err, new(nodeError)):
		case isRefusal(err): // noteRefusal has recorded it
		case unreachable, errors.Is(err, errDead):
			u.health.Unreachable(err)
		default:
			u.health.NoResponse(err)
		}

		if !unreachable {
			if sent.repeats == 0 || errors.Is(err, peerpool.ErrUnconfirmed) || isTimeout(err) && !u.isHung(since) {
				return u, all
			}
			sent.repeats--
		}
		if !unreachable || errors.Is(err, errDead) {
			began = time.Now() // restart the retry window after a long request
		}

		var other *Upstream
		inTime := time.Since(began) <= g.retryFor
		other, tried = g.afterRefusal(u, all, tried, inTime)
		if other == nil && inTime {
			other, tried = g.failoverTarget(ctx, u, err, tried)
		}
		if other == nil {
			return u, all
		}
		u, since = other, time.Now()
	}
}

// failoverTarget returns the upstream to try after a failure, and the updated list of upstreams to skip.
func (g *Group) failoverTarget(
	ctx context.Context, failed *Upstream, err error, tried []*Upstream,
) (*Upstream, []*Upstream) {
	var other *Upstream
	// The node may only be slow, so do not exclude it.
	if overtaken, ok := errors.AsType[overtakenError](err); ok {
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

// repeatable reports whether a request can safely be sent twice.
func repeatable(r *http.Request) bool {
	return r.Body == nil && (r.Method == http.MethodGet || r.Method == http.MethodHead ||
		r.Method == http.MethodOptions)
}

func isTimeout(err error) bool {
	var t net.Error
	return errors.As(err, &t) && t.Timeout()
}

// failures holds one error for each upstream that was tried.
type failures []error

func (f failures) Error() string {
	all := make([]string, len(f))
	for i, err := range f {
		all[i] = err.Error()
	}
	return strings.Join(all, "; ")
}

func (f failures) Unwrap() []error { return f }

// Unreached reports whether an error from Do or Dial means that no upstream received any part of the request.
func Unreached(err error) bool {
	all, ok := err.(failures) //nolint:errorlint // it is what they return
	return ok && !slices.ContainsFunc(all, func(err error) bool { return !isDialError(err) })
}

// body wraps a request body so that it can be reused if an upstream is unreachable. Its Close is a no-op,
// because transports always close the body.
type body struct {
	io.ReadCloser
	repeats int         // remaining retries after an upstream has received the request
	broken  atomic.Bool // whether reading the body failed
	copy    bodyCopy
}

func (b *body) Read(p []byte) (int, error) {
	n, err := b.copy.read(p, b.ReadCloser)
	if err != nil && !errors.Is(err, io.EOF) {
		b.broken.Store(true)
	}
	return n, err
}

func (*body) Close() error { return nil }
