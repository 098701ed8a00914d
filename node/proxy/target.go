package proxy

import (
	"cmp"
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource/target"
)

// originForm converts an absolute-form request such as "GET https://host/path", which clients send to
// proxies, to "GET /path" (RFC 9112 §3.2.2). net/http has already taken the host from the URL rather than
// from the Host header. Any other form is left for target.Parse to reject.
func originForm(r *http.Request) {
	rest, ok := strings.CutPrefix(r.RequestURI, "https://"+r.URL.Host)
	if !ok || r.URL.Host == "" || r.URL.Host != r.Host {
		return
	}
	if !strings.HasPrefix(rest, "/") {
		rest, r.URL.Path = "/"+rest, "/"
	}
	r.RequestURI, r.URL.Scheme, r.URL.Host = rest, "", ""
}

// destinationOf parses the destination of a WebDAV COPY or MOVE request (RFC 4918 §10.3), which must be a URL
// or path on the same host. The destination is needed so that a user cannot use this header to write to a
// path that they cannot access directly.
func destinationOf(r *http.Request, host string) (target.Path, error) {
	to := r.Header["Destination"]
	if len(to) == 0 || r.Method != "COPY" && r.Method != "MOVE" {
		return target.Path{}, nil
	}
	u, err := url.Parse(to[0])
	if len(to) > 1 || err != nil || u.Opaque != "" || u.Scheme == "" && u.Host != "" {
		return target.Path{}, fault.New(fault.Invalid, "Destination: must be one URL")
	}
	if u.Host != "" && addressOf("", u.Host).host != host {
		return target.Path{}, fault.New(fault.Invalid, "Destination: must have the host of the request")
	}
	t, err := target.Parse(cmp.Or(u.EscapedPath(), "/"))
	if err != nil {
		return target.Path{}, fmt.Errorf("the Destination header: %w", err)
	}
	return t, nil
}

// hostOf returns the request's host in lowercase, without the port and any trailing dot.
func hostOf(r *http.Request) (string, error) {
	for _, h := range r.Header["Host"] { // HTTP/2 keeps a Host header in addition to :authority
		if !strings.EqualFold(h, r.Host) {
			return "", fault.New(fault.Invalid, "Host and :authority differ")
		}
	}

	host := r.Host
	if strings.HasPrefix(host, "[") {
		address, _, ok := strings.Cut(host[1:], "]")
		if _, err := netip.ParseAddr(address); !ok || err != nil {
			return "", fault.New(fault.Invalid, "Host: it is not a host name")
		}
		return strings.ToLower(address), nil
	}

	host, port, _ := strings.Cut(host, ":")
	if len(port) > 5 || strings.Trim(port, "0123456789") != "" {
		return "", fault.New(fault.Invalid, "Host: invalid port")
	}

	host = strings.TrimSuffix(host, ".")
	if host == "" || len(host) > 253 {
		return "", fault.New(fault.Invalid, "Host: is required")
	}
	if !target.IsHostName(host) {
		return "", fault.New(fault.Invalid, "Host: it is not a host name")
	}
	return strings.ToLower(host), nil
}
