package entrance

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	"golang.org/x/net/http/httpproxy"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const maxProxyAnswer = 16 << 10

// proxyFor returns the URL of the HTTP proxy for an address, with an explicit port, or nil if no proxy
// applies. It parses HTTPS_PROXY itself, because net/http would ignore a malformed value or mistake part of
// the password for the host. Errors never include the value.
func proxyFor(address string, getenv func(string) string) (*url.URL, error) {
	text := strings.TrimSpace(cmp.Or(getenv("HTTPS_PROXY"), getenv("https_proxy")))
	exceptions := httpproxy.Config{HTTPSProxy: "proxy", NoProxy: cmp.Or(getenv("NO_PROXY"), getenv("no_proxy"))}
	if used, _ := exceptions.ProxyFunc()(&url.URL{Scheme: "https", Host: address}); text == "" || used == nil {
		return nil, nil
	}
	if !strings.Contains(text, "://") {
		text = "http://" + text
	}
	ports := map[string]string{"http": "80", "https": "443"}
	u, err := url.Parse(text)
	if err != nil || ports[u.Scheme] == "" || u.Hostname() == "" || strings.ContainsAny(text, "?#") ||
		u.Path != "" && u.Path != "/" {
		return nil, fault.New(fault.Invalid, "HTTPS_PROXY: expected http://HOST:PORT or "+
			"http://USER:PASSWORD@HOST:PORT (or https), with special characters percent-encoded")
	}
	u.Host = net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), ports[u.Scheme]))
	return u, nil
}

// tunnel sends a CONNECT request for address to the HTTP proxy at the other end of raw (RFC 9110 §9.3.6).
func tunnel(ctx context.Context, raw net.Conn, proxy *url.URL, address string) (net.Conn, error) {
	var err error
	if proxy.Scheme == "https" {
		secure := tls.Client(raw, &tls.Config{MinVersion: tls.VersionTLS12, ServerName: proxy.Hostname()})
		raw, err = secure, secure.HandshakeContext(ctx)
	}
	if err == nil {
		err = askProxy(raw, proxy.User, address)
	}
	if err != nil {
		return nil, fmt.Errorf("HTTP proxy %s: %w", proxy.Host, err)
	}
	return raw, nil
}

func askProxy(c io.ReadWriter, user *url.Userinfo, address string) error {
	req := &http.Request{Method: http.MethodConnect, URL: &url.URL{Opaque: address}, Host: address,
		Header: http.Header{"User-Agent": {"iapmesh"}}}
	if user != nil {
		password, _ := user.Password()
		req.Header.Set("Proxy-Authorization",
			"Basic "+base64.StdEncoding.EncodeToString([]byte(user.Username()+":"+password)))
	}

	if err := req.Write(c); err != nil {
		return err
	}

	// Buffering cannot consume tunneled bytes, because the server sends nothing until the TLS handshake starts.
	head := bufio.NewReader(io.LimitReader(c, maxProxyAnswer))
	res, err := http.ReadResponse(head, req) //nolint:bodyclose // that would read from the tunnel
	switch {
	case err != nil: // omit err, which would quote the proxy's response
		return errors.New("no HTTP response to CONNECT")
	case res.StatusCode/100 == 2:
		return nil
	case res.StatusCode == http.StatusProxyAuthRequired && user == nil:
		return errors.New("it requires a username and password (407): add them to HTTPS_PROXY")
	case res.StatusCode == http.StatusProxyAuthRequired:
		return errors.New("it rejected the username and password in HTTPS_PROXY (407), which were sent with " +
			"Basic authentication")
	case res.StatusCode == http.StatusForbidden:
		return fmt.Errorf("it denied the connection (403): configure it to allow CONNECT to %s", address)
	}
	return fmt.Errorf("it could not connect (%d): check that it can resolve and reach the name", res.StatusCode)
}
