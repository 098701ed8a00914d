// Package dev provides the infrastructure around a development mesh and tests: an HTTP client that resolves
// *.localhost, and a browser that can sign in. Its subpackages provide a certificate authority (ca), an
// OpenID provider (idp), sample applications (app) and their pages (page).
//
// Nothing is mocked: certificates and tokens are verified, and cookies follow browser rules. None of this is
// part of a production node.
package dev

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/dev/idp"
)

// User is a user of the development provider, as dev.json lists it.
type User = idp.User

// Config configures a client. The zero value trusts the system roots and keeps no cookies.
type Config struct {
	CA  *x509.CertPool // trusted roots; the system's if nil
	Jar bool           // keep cookies, following browser rules
	// Dial, if set, replaces the TCP dialer, for example to simulate network partitions. It receives addresses
	// with *.localhost already resolved.
	Dial func(ctx context.Context, network, addr string) (net.Conn, error)
	// Hosts maps additional host names, without a port, to IP addresses, in place of DNS.
	Hosts map[string]string
	// Timeout limits a whole request, including reading the body. Zero means no timeout, which streams need.
	Timeout time.Duration
	// NoHTTP2 forces HTTP/1.1, which WebSocket clients need.
	NoHTTP2 bool
	// NoRedirects returns redirect responses instead of following them.
	NoRedirects bool
}

// Client returns an HTTP client for a development mesh. It resolves names under localhost to 127.0.0.1, as
// browsers do (RFC 6761 §6.3), whereas Go would query DNS.
func Client(c Config) *http.Client {
	dial := c.Dial
	if dial == nil {
		dial = (&net.Dialer{Timeout: 10 * time.Second}).DialContext
	}

	transport := &http.Transport{
		DialContext: func(ctx context.Context, network, addr string) (net.Conn, error) {
			return dial(ctx, network, c.resolve(addr))
		},
		TLSClientConfig:     &tls.Config{RootCAs: c.CA, MinVersion: tls.VersionTLS12},
		ForceAttemptHTTP2:   !c.NoHTTP2,
		TLSHandshakeTimeout: 10 * time.Second,
		MaxIdleConnsPerHost: 64,
		IdleConnTimeout:     30 * time.Second,
	}

	client := &http.Client{Transport: transport, Timeout: c.Timeout}
	if c.Jar {
		client.Jar = NewJar()
	}
	if c.NoRedirects {
		client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	}
	return client
}

func (c Config) resolve(addr string) string {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return addr
	}
	host = strings.ToLower(strings.TrimSuffix(host, "."))
	if ip, ok := c.Hosts[host]; ok {
		return net.JoinHostPort(ip, port)
	}
	if host == "localhost" || strings.HasSuffix(host, ".localhost") {
		return net.JoinHostPort("127.0.0.1", port)
	}
	return addr
}
