package peer

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
)

// serve performs the handshake on a new connection, and delivers the connection to its protocol's listener.
func (p *Port) serve(ctx context.Context, raw net.Conn, leave func()) {
	defer leave()

	conn, pr, err := p.serverHandshake(ctx, raw)
	if pr != nil {
		defer pr.release()
	}
	if err != nil {
		if refused, ok := errors.AsType[*refusedAdminError](err); ok && p.config.AdminRefused != nil {
			p.config.AdminRefused(refused.admin, raw.RemoteAddr(), err)
		}
		_ = raw.Close()
		p.metrics.handshakes.WithLabelValues(protoLabel(pr), result(err)).Inc()
		p.config.Logger.Debug("handshake refused", "proto", protoLabel(pr), "remote", raw.RemoteAddr().String(),
			"reason", err.Error())
		return
	}

	p.metrics.handshakes.WithLabelValues(pr.name, "ok").Inc()
	leave()
	p.deliver(conn, pr)
}

// serverHandshake performs the TLS handshake. The returned protocol is nil if none was selected.
func (p *Port) serverHandshake(ctx context.Context, raw net.Conn) (*tls.Conn, *proto, error) {
	ctx, cancel := context.WithTimeout(ctx, p.config.HandshakeTimeout)
	defer cancel()

	var found *proto
	conn := tls.Server(raw, &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			found = p.choose(offeredOver(raw, hello.SupportedProtos))
			if found != nil {
				return found.configFor(hello.Conn), nil
			}
			if len(hello.SupportedProtos) == 0 {
				return nil, fault.New(fault.Invalid, "the client offered no protocol (ALPN)")
			}
			// Advertise a protocol that no client offers, so that crypto/tls sends the no_application_protocol
			// alert required by RFC 7301.
			return &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{"iapmesh-none"},
				GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return p.certificate() }}, nil
		},
	})

	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, found, err
	}
	if found == nil || conn.ConnectionState().NegotiatedProtocol != found.name {
		return nil, found, fault.New(fault.Invalid, "no protocol was negotiated")
	}
	return conn, found, nil
}

// choose returns the first offered protocol that is registered, or nil. The caller must call release on the
// result.
func (p *Port) choose(offered []string) *proto {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, name := range offered {
		if pr := p.protos[name]; pr != nil {
			pr.holds.Add(1)
			return pr
		}
	}
	return nil
}

// deliver applies the connection limits to an established connection, tracks it, and queues it for Accept.
func (p *Port) deliver(tc *tls.Conn, pr *proto) {
	var cred *credential
	if pr.policy != Nobody {
		var err error
		if cred, err = readCredential(tc.ConnectionState()); err != nil {
			_ = tc.NetConn().Close()
			return
		}
		cred.arrivedOver(tc.NetConn())
	}

	others := &p.direct
	if isEntered(tc.NetConn()) {
		others = &p.entered
	}
	var bounded *ratelimit.Gate
	check := pr.check
	switch pr.policy {
	case Nobody:
		bounded = &others.anonymous
	case KnownNode:
		// Check a trusted node with the stricter AnyNode policy. If it is removed later, it is disconnected and
		// must reconnect under the limits for removed nodes.
		trusted := p.check(AnyNode)
		if _, err := trusted(cred); err == nil {
			check = trusted
		} else {
			bounded = &others.removed
		}
	}

	if bounded == nil {
		p.budget.refill()
	}

	c := newConn(tc, pr.name, cred, check)
	release, ok := func() {}, true
	// Connections between proxies are not limited. There is one for each user WebSocket, and a limit would let
	// those crowd out other connections.
	if pr.policy != Proxy && pr.policy != DialOut && pr.policy != Entrance {
		release, ok = p.admit(c, bounded)
	}
	if !ok {
		p.metrics.evicted.WithLabelValues("connections").Inc()
		p.config.Logger.Warn("connection refused: too many are open", "proto", pr.name, "remote",
			tc.RemoteAddr().String())
		_ = tc.NetConn().Close()
		return
	}

	if err := p.tracker.add(c, release); err != nil {
		return
	}
	pr.handOver(c)
}

// handOver queues c to be returned by Accept.
func (pr *proto) handOver(c *Conn) {
	select {
	case pr.ready <- c:
	default: // the queue is full, and blocking would only pile up connections
		c.abort()
		return
	}
	select {
	case <-pr.closed: // the listener was closed while c was being queued
		pr.drain()
	default:
	}
}

// admit enforces the limits on open connections. A trusted peer is refused if the limit has been reached.
// Untrusted peers go through the bounded gate instead, which evicts the oldest connection, and are
// disconnected after AnonymousLifetime.
func (p *Port) admit(c *Conn, bounded *ratelimit.Gate) (release func(), ok bool) {
	raw := c.NetConn()
	if bounded != nil {
		leave, evicted := bounded.Enter(raw)
		if evicted {
			p.metrics.evicted.WithLabelValues("anonymous").Inc()
		}
		c.leaveGate = leave
		timer := time.AfterFunc(p.config.AnonymousLifetime, func() { _ = raw.Close() })
		return func() { timer.Stop(); leave() }, true
	}

	from := protoSource{c.proto, ratelimit.Source(raw)}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.perSource[from] >= p.config.MaxConnsPerSource || p.verified[c.proto] >= p.config.MaxConns {
		return nil, false
	}

	p.perSource[from]++
	p.verified[c.proto]++
	return sync.OnceFunc(func() { p.forget(from) }), true
}

func (p *Port) forget(from protoSource) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.verified[from.proto]--
	if p.perSource[from]--; p.perSource[from] <= 0 {
		delete(p.perSource, from)
	}
}

func protoLabel(pr *proto) string {
	if pr == nil {
		return "none"
	}
	return pr.name
}

// result returns the metric label for a failed handshake: the error kind if this node refused the peer, or
// "failed" for TLS and network errors.
func result(err error) string {
	if own, ok := errors.AsType[*fault.Error](err); ok {
		return own.Kind.String()
	}
	return "failed"
}
