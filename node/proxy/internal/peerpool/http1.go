package peerpool

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	http1Retries = 2

	// failOverAfter is the ping timeout, used instead of lostAfter, for a request that another proxy could
	// serve. It outlasts a short outage, but expires before node/proxy/upstream stops trying other proxies.
	failOverAfter = 9 * time.Second
	redialEvery   = 250 * time.Millisecond
)

var (
	// ErrUnconfirmed means that the connection was lost and the peer may have received the request, so the
	// request must not be retried.
	ErrUnconfirmed = errors.New("the proxy did not confirm the request")

	// errDiscarded means that the peer has not served the request and never will.
	errDiscarded = errors.New("the proxy did not accept the request")
	errBroken    = errors.New("the connection to the proxy broke before the response")
)

// attempt is one attempt to send a request over a dedicated HTTP/1.1 connection.
//
// An idle connection may have died silently, so a ping precedes the request. For a distant peer, the request
// is pipelined behind the ping to avoid an extra round trip.
type attempt struct {
	pool    *Pool
	request *http.Request
	body    *replayBody
	started bool // the transport has started the request

	// The remaining fields are set only if the attempt reuses an idle connection.
	conn      *http1Conn
	ticket    ticket
	pipelined bool
	// canFailOver is true if the request has not been written yet, or if the peer discards it after an expiry
	// time.
	canFailOver bool
}

type attemptKey struct{}

func (p *Pool) newTransport(dial dialFunc) *http.Transport {
	var protocols http.Protocols
	protocols.SetHTTP1(true)

	t := p.cfg.NewTransport(protocols)
	t.IdleConnTimeout = http1IdleWait
	t.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx) }
	return t
}

// newHTTP1 returns a transport for sendHTTP1. dial must return an *http1Conn.
func (p *Pool) newHTTP1(dial dialFunc) *http.Transport {
	t := p.newTransport(dial)

	// net/http retries a GET if a reused connection breaks, even for kubectl exec. Proxy is the only hook that
	// runs before each try and can reject it.
	t.Proxy = func(r *http.Request) (*url.URL, error) {
		a := r.Context().Value(attemptKey{}).(*attempt)
		if a.started {
			return nil, errBroken
		}
		a.started = true
		return nil, nil
	}
	return t
}

func (p *Pool) dialHTTP1(ctx context.Context) (net.Conn, error) {
	c, err := p.cfg.Dial(ctx)
	if err != nil {
		return nil, err
	}
	return p.newHTTP1Conn(c), nil
}

// sendHTTP1 sends an upload or upgrade request. It retries only if the peer is guaranteed not to serve the
// failed attempt.
func (p *Pool) sendHTTP1(t *http.Transport, r *http.Request, retries int) (*http.Response, error) {
	a := &attempt{pool: p, request: r.WithContext(r.Context())}
	a.body = recordBody(a.request, p.cfg.Host)
	defer a.body.forget()

	res, err := a.send(t)
	if !errors.Is(err, errDiscarded) || retries == 0 {
		return res, err
	}

	body, ok := a.body.rewind()
	if !ok {
		return nil, err
	}
	r = r.WithContext(r.Context())
	r.Body = body

	res, err = p.sendHTTP1(t, r, retries-1)
	return res, a.body.retryError(err)
}

func (a *attempt) send(t *http.Transport) (*http.Response, error) {
	idle, mayWrite := make(chan *http1Conn), make(chan struct{})
	ctx := httptrace.WithClientTrace(context.WithValue(a.request.Context(), attemptKey{}, a),
		&httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) {
			if c := info.Conn.(*http1Conn); info.Reused || c.watched != nil {
				idle <- c
				<-mayWrite
			} else {
				a.body.forget()
			}
		}})

	// Run RoundTrip in a goroutine, because it blocks while reading the client's body and a retry must not wait
	// for that.
	var res *http.Response
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		res, err = t.RoundTrip(a.request.WithContext(ctx)) //nolint:bodyclose // or its connection is closed
	}()

	select {
	case <-done:
		return res, err
	case a.conn = <-idle:
	}

	write := sync.OnceFunc(func() { close(mayWrite) })
	if err := a.checkConn(write); err != nil {
		a.body.rewind()
		_ = a.conn.Close()
		write()
		if !a.pipelined {
			<-done
		}
		return nil, err
	}

	a.body.forget()
	write()
	<-done

	if err != nil && isUpgrade(a.request) && a.pool.cfg.Host.HasSideEffects(ctx) {
		return nil, fmt.Errorf("%w: %w", ErrUnconfirmed, err)
	}
	return res, err
}

// checkConn pings the connection, and returns nil once the peer has responded. If the request can be
// pipelined, checkConn calls write right after sending the ping.
func (a *attempt) checkConn(write func()) error {
	p, ctx := a.pool, a.request.Context()
	clock, expires := p.clock.Load(), p.mayUseSpare(a.request)

	// A pipelined upload can be retried only if the peer confirms that it was withdrawn, so pipeline it only if
	// the peer appears to be alive. An upload with trailers is not pipelined, because two attempts cannot share
	// them.
	a.pipelined = clock != nil && (expires || p.isDistantAndAlive() && len(a.request.Trailer) == 0)
	a.canFailOver = expires || !a.pipelined
	a.ticket = p.newTicket()

	ping := p.newPing(ctx)
	ping.Header.Set(HeaderRelay, a.ticket.String())
	if expires && clock != nil {
		ping.Header.Set(headerExpires, clock.expiry())
	}

	pending, answered := context.WithCancel(ctx)
	defer answered()
	a.conn.ping(ping, answered)
	if a.pipelined {
		write()
	}

	select {
	case <-pending.Done():
	case <-a.conn.alive.Done():
	case <-time.After(pingWait + p.cfg.DialTime()):
	}

	if err := a.body.sourceError(); err != nil { // net/http closed a healthy connection because of the body
		return err
	}

	noticed := p.age()
	err := a.resolve(pending)
	if pending.Err() != nil {
		return context.Cause(ctx)
	}
	p.distrustBefore(noticed)
	return err
}

// resolve determines what happened to a request whose ping is late or has failed. A network outage is
// indistinguishable from a lost connection until a new connection succeeds. The result is meaningless once
// pending is done.
func (a *attempt) resolve(pending context.Context) error {
	limit, dial := lostAfter, a.pool.cfg.DialAhead
	if a.canFailOver {
		limit, dial = failOverAfter, a.pool.cfg.Dial // Dial returns as soon as another proxy is ready
	}
	ctx, cancel := context.WithDeadline(pending, a.ticket.issued.Add(limit+a.pool.cfg.DialTime()))
	defer cancel()

	failure := ErrUnconfirmed
	if !a.pipelined {
		failure = errDiscarded
	}

	for ctx.Err() == nil && !a.discarded() {
		once := a.pool.newTransport(dial)
		once.DisableKeepAlives = true

		withdrawn, err := a.pool.withdraw(ctx, once, a.ticket)
		switch {
		case withdrawn, err == nil && !a.pipelined:
			return errDiscarded
		case err == nil:
			return a.awaitConn(pending)
		case ctx.Err() != nil:
		case a.canFailOver && !isTimeout(err): // the peer has stopped, or another proxy is ready
			return err
		case a.canFailOver:
			failure = err
		case a.conn.alive.Err() != nil && !isTimeout(err):
			return a.awaitConn(pending)
		}
		_ = wait.Sleep(ctx, redialEvery)
	}

	if a.discarded() {
		return errDiscarded
	}
	return failure
}

// discarded reports whether the way the connection ended proves that the peer will not serve the request.
func (a *attempt) discarded() bool {
	cause := context.Cause(a.conn.alive)
	return errors.Is(cause, errDiscarded) || cause != nil && !a.pipelined
}

// awaitConn gives the connection time to recover, because the request cannot be withdrawn.
func (a *attempt) awaitConn(pending context.Context) error {
	select {
	case <-pending.Done():
	case <-time.After(time.Until(a.ticket.issued.Add(lostAfter))):
	case <-a.conn.alive.Done():
		if a.discarded() {
			return errDiscarded
		}
		return fmt.Errorf("%w: %w", ErrUnconfirmed, context.Cause(a.conn.alive))
	}
	return ErrUnconfirmed
}

func isTimeout(err error) bool {
	timeout, ok := errors.AsType[net.Error](err)
	return ok && timeout.Timeout()
}
