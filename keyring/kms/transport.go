//go:build !nocloud

package kms

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/netip"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
)

// maxResponse is the maximum size of a response body. It is far larger than any wrapped key, token or error.
const maxResponse = 1 << 20

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(req *http.Request) (*http.Response, error) { return f(req) }

// client returns an HTTP client for one key provider, and a function that closes its idle connections. The
// client cancels its requests when ctx is done, even if a driver passes a different context. It limits the
// response size and does not follow redirects. It allows plain HTTP only to the local machine and the cloud's
// metadata service.
func (c Config) client(ctx context.Context, base http.RoundTripper) (client *http.Client, idle func() error) {
	if c.Transport != nil {
		base = c.Transport
	}
	if base == nil {
		own, ok := http.DefaultTransport.(*http.Transport)
		if !ok {
			own = &http.Transport{Proxy: http.ProxyFromEnvironment}
		}
		base = own.Clone()
	}

	client = &http.Client{
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Transport: roundTripper(func(req *http.Request) (*http.Response, error) {
			if req.URL.Scheme != "https" && !onMachine(req.URL.Hostname()) {
				return nil, fault.New(fault.Invalid, "%s://%s: use https: a data key must not be sent to another "+
					"machine in clear text",
					req.URL.Scheme, req.URL.Host)
			}

			reqCtx, cancel := context.WithCancelCause(req.Context())
			stop := context.AfterFunc(ctx, func() { cancel(context.Cause(ctx)) })
			end := func() { stop(); cancel(nil) }

			resp, err := base.RoundTrip(req.WithContext(reqCtx))
			if err != nil {
				end()
				return nil, err
			}
			resp.Body = &boundedBody{http.MaxBytesReader(nil, resp.Body, maxResponse), end}
			return resp, nil
		}),
	}

	return client, func() error {
		if closer, ok := base.(interface{ CloseIdleConnections() }); ok && c.Transport == nil {
			closer.CloseIdleConnections()
		}
		return nil
	}
}

type boundedBody struct {
	io.ReadCloser
	end func()
}

func (b *boundedBody) Close() error {
	defer b.end()
	return b.ReadCloser.Close()
}

// onMachine reports whether host is the local machine or an address that only the local machine can reach: a
// link-local address, or the IPv6 address of the AWS metadata service.
func onMachine(host string) bool {
	if localhost.Is(host) {
		return true
	}
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return false
	}
	ip = ip.Unmap()
	return ip.IsLinkLocalUnicast() || metadataV6().Contains(net.IP(ip.AsSlice()))
}

func metadataV6() *net.IPNet {
	return &net.IPNet{IP: net.ParseIP("fd00:ec2::"), Mask: net.CIDRMask(32, 128)}
}
