package entrance

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// ClientConfig configures a Client. Only Address is required.
type ClientConfig struct {
	Address string // host:port
	// NetDial opens TCP connections. If nil, a net.Dialer is used.
	NetDial func(ctx context.Context, network, addr string) (net.Conn, error)
	// LookupHost resolves host names. If nil, net.DefaultResolver is used.
	LookupHost func(ctx context.Context, host string) ([]string, error)
	Getenv     func(name string) string // defaults to os.Getenv
	// Watch monitors a TCP connection, and closes it if the network silently drops it.
	Watch func(net.Conn)
}

// Client connects to nodes through the entrance.
type Client struct {
	config ClientConfig
	proxy  *url.URL // the HTTP proxy, or nil
	moves  moves
}

// NewClient returns a Client that honors HTTPS_PROXY and NO_PROXY. It returns an Invalid error if they
// specify an unusable proxy.
func NewClient(c ClientConfig) (*Client, error) {
	if c.NetDial == nil {
		c.NetDial = new(net.Dialer).DialContext
	}
	if c.LookupHost == nil {
		c.LookupHost = net.DefaultResolver.LookupHost
	}
	if c.Getenv == nil {
		c.Getenv = os.Getenv
	}
	proxy, err := proxyFor(c.Address, c.Getenv)
	if err != nil {
		return nil, err
	}
	return &Client{config: c, proxy: proxy}, nil
}

// NotReachedError indicates that the client could not connect to the entrance's address.
type NotReachedError struct{ Err error }

func (e NotReachedError) Error() string { return e.Err.Error() }
func (e NotReachedError) Unwrap() error { return e.Err }

// Dial connects to a node through the entrance. It implements peer.Via. All errors have kind Unavailable.
func (c *Client) Dial(ctx context.Context, to peer.Destination) (net.Conn, error) {
	conn, err := c.dial(ctx, to)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "entrance %s: %w", c.config.Address, err)
	}
	return conn, nil
}

func (c *Client) dial(ctx context.Context, to peer.Destination) (net.Conn, error) {
	raw, err := c.connect(ctx)
	if err != nil {
		return nil, NotReachedError{err}
	}
	stop := context.AfterFunc(ctx, func() { abort(raw) })
	outer, err := c.open(ctx, raw, to)
	if !stop() {
		err = fmt.Errorf("no response: %w", context.Cause(ctx))
	}
	if err != nil {
		abort(raw)
		return nil, err
	}
	if c.config.Watch != nil {
		c.config.Watch(socket(raw))
	}
	return newSiteConn(outer, to, &c.moves), nil
}

// nextAddressAfter is the dial timeout for an address of the entrance when there are more addresses to try.
const nextAddressAfter = 2 * time.Second

// connect opens a TCP connection to the entrance, or to the HTTP proxy if one is configured. It tries the
// entrance's addresses in random order, because an address that accepts connections may still be unusable.
func (c *Client) connect(ctx context.Context) (net.Conn, error) {
	if c.proxy != nil {
		raw, err := c.config.NetDial(ctx, "tcp", c.proxy.Host)
		if err != nil {
			return nil, fmt.Errorf("connect to the proxy in HTTPS_PROXY: %w", err)
		}
		return raw, nil
	}

	host, port, err := net.SplitHostPort(c.config.Address)
	if err != nil {
		return nil, err
	}
	ips, err := c.config.LookupHost(ctx, host)
	if err != nil || len(ips) == 0 {
		return nil, fmt.Errorf("look up its name: %w", cmp.Or(err, errors.New("it has no address")))
	}

	ips = slices.Clone(ips)
	rand.Shuffle(len(ips), func(i, j int) { ips[i], ips[j] = ips[j], ips[i] })
	// Try IPv4 first, because many sites have no IPv6 route.
	slices.SortStableFunc(ips, func(a, b string) int {
		return min(strings.Count(a, ":"), 1) - min(strings.Count(b, ":"), 1)
	})

	var first error
	for i, ip := range ips {
		wait := nextAddressAfter
		if i == len(ips)-1 {
			wait = openWait
		}
		attempt, cancel := context.WithTimeout(ctx, wait)
		raw, err := c.config.NetDial(attempt, "tcp", net.JoinHostPort(ip, port))
		cancel()
		if err == nil {
			return raw, nil
		}
		first = cmp.Or(first, err)
	}
	return nil, first
}

var errNoEntrance = errors.New("the server is not a tunnel endpoint (entrance). Check the name and port, " +
	"and make sure that load balancers and firewalls pass TCP through without terminating TLS")

// open performs the outer TLS handshake with the entrance, and requests a connection to the destination node.
func (c *Client) open(ctx context.Context, raw net.Conn, to peer.Destination) (_ net.Conn, err error) {
	if c.proxy != nil {
		if raw, err = tunnel(ctx, raw, c.proxy, c.config.Address); err != nil {
			return nil, NotReachedError{err}
		}
	}

	host, _, _ := net.SplitHostPort(c.config.Address)
	outer := tls.Client(raw, &tls.Config{
		MinVersion: tls.VersionTLS13, ServerName: host, NextProtos: []string{Proto},
		InsecureSkipVerify: true, //nolint:gosec // the site verifies the node, in the TLS within this one
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return cmp.Or(to.Identity.Certificate(), new(tls.Certificate)), nil
		},
	})

	err = outer.HandshakeContext(ctx)
	op, _ := errors.AsType[*net.OpError](err)
	switch {
	case op != nil && op.Op == "remote error", errors.As(err, new(tls.RecordHeaderError)):
		return nil, fmt.Errorf("%w (%w)", errNoEntrance, err)
	case err != nil:
		return nil, fmt.Errorf("handshake: %w", err)
	case outer.ConnectionState().NegotiatedProtocol != Proto:
		return nil, errNoEntrance
	}

	got, err := ask(outer, to.Node)
	if err != nil {
		return nil, fmt.Errorf("request a connection to a node: %w", err)
	}
	if got != accepted {
		_, text := got.describe()
		return nil, errors.New(text)
	}
	return outer, nil
}
