package upstream

import (
	"context"
	"crypto/tls"
	"errors"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// maxConnectionAge is how long a connection to an application is used for new requests. Behind a virtual
// address, such as a Kubernetes ClusterIP, only a new connection reaches the current backends.
const maxConnectionAge = time.Minute

// connPool is one generation of connections to an application. net/http cannot retire a single connection, so
// the whole pool is replaced when it gets old. Requests in progress finish on the old pool.
type connPool struct {
	plain                *plain // nil for h2c
	usual, grpc, upgrade transport
	// brief and grpcWeb carry requests that cannot be repeated, unless the server is known to speak HTTP/2.
	// net/http cannot choose a connection by its idle time, so they close connections after briefIdle.
	brief, grpcWeb transport

	http1Only bool // whether only gRPC calls use HTTP/2
	copies    *copyBuffers
}

// conns returns the connection pool for a new request, creating it if the previous pool was retired.
func (u *Upstream) conns() *connPool {
	if p := u.currentConns.Load(); p != nil {
		return p
	}

	p := u.newConnPool()
	if !u.currentConns.CompareAndSwap(nil, p) {
		return u.conns()
	}

	// Jitter keeps the proxies from reconnecting at the same moment.
	age := u.pool.maxConnectionAge
	time.AfterFunc(age-rand.N(age/4), func() { u.retireConns(p) }) //nolint:gosec // no secret
	return p
}

func (u *Upstream) newConnPool() *connPool {
	var http1 http.Protocols
	http1.SetHTTP1(true)

	p := &connPool{copies: &u.pool.copies, http1Only: u.http1Only.Load()}
	protocols := u.protocols
	if p.http1Only {
		protocols = http1
	}
	if protocols.HTTP1() {
		p.plain = &plain{dialer: u.dialer, answer: u.config.Answer, briefIdle: u.pool.briefIdle,
			offer: alpn(protocols)}
	}

	base := func(d *dialer, answer, idle time.Duration, protocols http.Protocols) *http.Transport {
		t := newTransport(d, answer, protocols)
		t.IdleConnTimeout = idle
		t.HTTP2.CountError = u.noteHTTP2Error
		return t
	}
	p.usual.base = base(u.dialer, u.config.Answer, idleWait, protocols)
	p.brief.base = base(u.dialer, u.config.Answer, u.pool.briefIdle, protocols)

	// gRPC calls have no header timeout, because a stream may send its headers only with the first event.
	p.grpc.base = base(u.dialer, 0, idleWait, u.protocols)
	p.grpcWeb.base = base(u.dialer, 0, u.pool.briefIdle, protocols)

	// Upgrades exist only in HTTP/1.1. Like a tunnel, a WebSocket may outlast an outage of the network.
	unwatched := *u.dialer
	unwatched.watchdog = nil
	p.upgrade.base = base(&unwatched, u.config.Answer, u.pool.briefIdle, http1)
	return p
}

// retireConns retires the connection pool p, unless it is nil or already retired.
func (u *Upstream) retireConns(p *connPool) {
	if p == nil || !u.currentConns.CompareAndSwap(p, nil) {
		return
	}

	if p.plain != nil {
		p.plain.close()
	}
	p.usual.retire()
	p.brief.retire()
	p.grpc.retire()
	p.grpcWeb.retire()
	p.upgrade.retire()
}

func (p *connPool) RoundTrip(r *http.Request) (*http.Response, error) {
	switch {
	case len(r.Header["Upgrade"]) > 0:
		return p.upgrade.RoundTrip(r)
	case isGRPC(r):
		return p.grpc.RoundTrip(r)
	case strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc-web"):
		return p.sendOver(&p.grpc, &p.grpcWeb, r)
	case p.plain != nil && p.plain.takes(r):
		res, err := p.plain.RoundTrip(r)
		if negotiated, ok := errors.AsType[*choseHTTP2](err); ok {
			return p.handOver(r, negotiated)
		}
		return res, err
	}
	return p.sendUsual(r)
}

// sendUsual sends an ordinary request without the fast path.
func (p *connPool) sendUsual(r *http.Request) (*http.Response, error) {
	return p.sendOver(&p.usual, &p.brief, r)
}

// sendOver sends a request over the lasting transport if the closing of an idle connection cannot fail it,
// and otherwise over the brief one. An HTTP/2 server announces the closing with GOAWAY.
func (p *connPool) sendOver(lasting, brief *transport, r *http.Request) (*http.Response, error) {
	offersBoth := p.plain != nil && slices.Contains(p.plain.offer, "h2")
	if b, ok := r.Body.(*body); ok && r.GetBody == nil && offersBoth {
		b.copy.start(p.copies) // the server may still require HTTP/1.1
	}
	if p.plain == nil || p.plain.http2.Load() || repeatable(r) {
		return lasting.RoundTrip(r)
	}

	res, err := brief.RoundTrip(r)
	if err == nil && res.ProtoMajor == 2 {
		p.plain.http2.Store(true)
	}
	return res, err
}

// choseHTTP2 is the error with which plain gives up a new connection, because the upstream has chosen HTTP/2.
type choseHTTP2 struct{ conn atomic.Pointer[tls.Conn] }

func (*choseHTTP2) Error() string { return "it has chosen HTTP/2" }

type handedOverKey struct{}

// handOver sends a request with http.Transport, which gets plain's connection if it needs a new one.
func (p *connPool) handOver(r *http.Request, negotiated *choseHTTP2) (*http.Response, error) {
	ctx := context.WithValue(r.Context(), handedOverKey{}, negotiated)
	res, err := p.sendUsual(r.WithContext(ctx))
	if unused := takeHandedOver(ctx); unused != nil {
		unused.Close()
	}
	return res, err
}

// takeHandedOver returns the connection that handOver has offered, or nil if there is none or it was taken.
func takeHandedOver(ctx context.Context) *tls.Conn {
	if negotiated, ok := ctx.Value(handedOverKey{}).(*choseHTTP2); ok {
		return negotiated.conn.Swap(nil)
	}
	return nil
}

// transport is an http.Transport that can be retired without failing a request.
//
// net/http marks a connection as idle just before it delivers a response without a body, so
// CloseIdleConnections can fail a concurrent RoundTrip. The last RoundTrip to return therefore does the
// closing. An HTTP/2 connection that still has streams at that point is closed by its idle timeout.
type transport struct {
	base    *http.Transport
	retired atomic.Bool
	inUse   sync.RWMutex // read-locked during RoundTrip
}

func (t *transport) RoundTrip(r *http.Request) (*http.Response, error) {
	t.inUse.RLock()
	res, err := t.base.RoundTrip(r)
	t.inUse.RUnlock()

	if t.retired.Load() {
		t.closeIfUnused()
	}
	return res, err
}

func (t *transport) retire() {
	t.retired.Store(true)
	t.closeIfUnused()
}

func (t *transport) closeIfUnused() {
	if t.inUse.TryLock() {
		defer t.inUse.Unlock()
		t.base.CloseIdleConnections()
	}
}
