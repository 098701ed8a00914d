package upstream

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"sync"

	"golang.org/x/net/dns/dnsmessage"
)

// queryDNS returns the addresses of the name in the IP family that the application listens on. Use isNotFound
// and isServFail to interpret an error. Every error for which isNotFound is false is a resolver outage.
func (u *Upstream) queryDNS(ctx context.Context) ([]netip.Addr, error) {
	ctx, cancel := context.WithTimeout(ctx, u.dialer.wait)
	defer cancel()

	network := "ip4"
	if u.name.ip6.Load() {
		network = "ip6"
	}
	found, err := u.pool.Resolver.LookupNetIP(ctx, network, u.name.host)
	if err == nil || isTimeout(err) || !isNotFound(err) && !u.name.isSingleLabel() {
		return found, err
	}

	// Repeat the lookup to learn why it failed. The first lookup is not strict, because one broken search
	// domain would then hide the names in all later ones.
	responses := &dnsResponses{outcomes: map[string]dnsOutcome{}}
	found, err = responses.strictResolver(u.pool.Resolver).LookupNetIP(ctx, network, u.name.host)
	switch {
	case err == nil:
		return found, nil
	case responses.has(outcomeServFail):
		return nil, servFailError{err}
	case responses.has(outcomeDeclined) && isNotFound(err):
		return nil, &net.DNSError{Err: "the resolver declined the query", Name: u.name.host, IsTemporary: true}
	}
	return nil, err
}

// isNotFound reports whether a lookup has shown that a name has no address. An AddrError means that the
// hosts file lists the name only in the other IP family.
func isNotFound(err error) bool {
	dnsErr, ok := errors.AsType[*net.DNSError](err)
	return !isServFail(err) && (ok && dnsErr.IsNotFound || errors.As(err, new(*net.AddrError)))
}

// servFailError marks a lookup in which the resolver responded with SERVFAIL.
type servFailError struct{ error }

func (e servFailError) Unwrap() error { return e.error }

func isServFail(err error) bool { return errors.As(err, new(servFailError)) }

// dnsOutcome classifies a DNS response. If several servers respond to a question, the highest value counts.
type dnsOutcome int

const (
	outcomeDeclined dnsOutcome = iota // REFUSED, another error, or a response without recursion
	outcomeServFail
	outcomeAnswered // NOERROR or NXDOMAIN, from a recursive or an authoritative server
)

func outcomeOf(h dnsmessage.Header) dnsOutcome {
	switch h.RCode {
	case dnsmessage.RCodeServerFailure:
		return outcomeServFail
	case dnsmessage.RCodeSuccess, dnsmessage.RCodeNameError:
		if h.RecursionAvailable || h.Authoritative {
			return outcomeAnswered
		}
	}
	return outcomeDeclined
}

// dnsResponses records the responses to one lookup, because the error from net.Resolver is too coarse. Even
// with StrictErrors, NXDOMAIN for the bare name hides REFUSED for a search domain, a referral can count as
// "no such host", and SERVFAIL has the same flags as a socket error.
type dnsResponses struct {
	mu       sync.Mutex
	outcomes map[string]dnsOutcome // by fully qualified name
}

// strictResolver returns a resolver like base that has StrictErrors set and records its responses. base may
// be nil. Nothing is recorded if Go delegates the lookup to the operating system.
func (r *dnsResponses) strictResolver(base *net.Resolver) *net.Resolver {
	dial := new(net.Dialer).DialContext
	if base != nil && base.Dial != nil {
		dial = base.Dial
	}

	strict := &net.Resolver{StrictErrors: true, PreferGo: base != nil && base.PreferGo}
	strict.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		c, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		if packets, ok := c.(packetConn); ok {
			return dnsPacketConn{packets, r}, nil
		}
		return &dnsStreamConn{Conn: c, responses: r}, nil
	}
	return strict
}

// record notes the outcome of a response. It ignores a message that ends before its question does, and a
// truncated response, which the resolver requests again over TCP.
func (r *dnsResponses) record(message []byte) {
	var p dnsmessage.Parser
	header, err := p.Start(message)
	if err != nil || header.Truncated {
		return
	}
	question, err := p.Question()
	if err != nil {
		return
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	fqdn := question.Name.String()
	r.outcomes[fqdn] = max(r.outcomes[fqdn], outcomeOf(header))
}

// has reports whether any name that the lookup tried had this outcome.
func (r *dnsResponses) has(outcome dnsOutcome) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, got := range r.outcomes {
		if got == outcome {
			return true
		}
	}
	return false
}

// packetConn is a connection on which net.Resolver sends messages without a length prefix.
type packetConn interface {
	net.Conn
	net.PacketConn
}

// dnsPacketConn records the responses that arrive over UDP.
type dnsPacketConn struct {
	packetConn
	responses *dnsResponses
}

func (c dnsPacketConn) Read(b []byte) (int, error) {
	n, err := c.packetConn.Read(b)
	c.responses.record(b[:n])
	return n, err
}

// dnsStreamConn records the single response that the resolver reads from a TCP connection.
type dnsStreamConn struct {
	net.Conn
	responses *dnsResponses
	received  []byte
}

func (c *dnsStreamConn) Read(b []byte) (int, error) {
	const lengthPrefix = 2 // RFC 1035, section 4.2.2

	n, err := c.Conn.Read(b)
	c.received = append(c.received, b[:n]...)
	if len(c.received) > lengthPrefix {
		c.responses.record(c.received[lengthPrefix:])
	}
	return n, err
}
