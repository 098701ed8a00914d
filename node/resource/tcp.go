package resource

import (
	"cmp"
	"encoding/json"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/wire/scheme"
)

// TunnelPrefix, followed by a port, is the path at which a node connects to a TCP application.
const TunnelPrefix = "/.iapmesh/tcp/"

// TCPPort returns the port by which users identify a TCP application, which is the port of its upstreams. It
// returns "" for an HTTP route.
func (r *Route) TCPPort() string {
	if len(r.Upstreams) == 0 {
		return ""
	}
	return r.Upstreams[0].tcpPort()
}

const schemeTCP = scheme.TCP

// tunnel returns the scheme of an upstream that users reach through a tunnel, or the zero Scheme for an HTTP
// upstream.
func (u Upstream) tunnel() scheme.Scheme { return scheme.Of(u.URL) }

// tunnelScheme returns the name of the upstream's tunnel scheme, or "" for an HTTP upstream.
func (u Upstream) tunnelScheme() string { return u.tunnel().Name }

// tlsSchemes formats a list for error messages: others, followed by the schemes that start TLS within their
// protocol.
func tlsSchemes(conjunction string, others ...string) string {
	return scheme.Listed(func(s scheme.Scheme) bool { return s.StartsTLS }, conjunction, others...)
}

func (u Upstream) tcpPort() string {
	if u.tunnelScheme() == "" {
		return ""
	}
	at, err := url.Parse(u.URL)
	if err != nil {
		return "" // validation rejects such a URL
	}
	return at.Port()
}

func plainPort(port string) bool {
	n, err := strconv.ParseUint(port, 10, 16)
	return err == nil && n > 0 && port[0] != '0'
}

// tcpFields lists the fields allowed in a route that users reach through a tunnel. All other fields apply
// only to HTTP.
var tcpFields = append(scheme.Gateways(), "kind", "name", "hosts", "upstreams", "identity_providers", "allow",
	"deny", "zone", "sensitivity", "tags", "max_staleness", "on_stale", "audit", "connect_timeout", "health",
	"title", "description", "for", "contact", "icon", "rate", "idle_timeout")

// minIdleTimeout catches a wrong unit, such as 15ms for 15m.
const minIdleTimeout = time.Second

func (r *Route) validateIdleTimeout(p *problems) {
	switch timeout := time.Duration(r.IdleTimeout); {
	case timeout == 0:
	case r.TCPPort() == "":
		p.at("idle_timeout", ": applies only to routes with %s upstreams",
			scheme.Listed(scheme.Scheme.Tunnel, "or"))
	case timeout < minIdleTimeout:
		p.at("idle_timeout", " %s: must be at least %s. To turn it off, leave the field out",
			timeout, minIdleTimeout)
	}
}

func (r *Route) validateTCP(p *problems) {
	port, scheme := r.TCPPort(), cmp.Or(r.Gateway(), schemeTCP)
	for i, u := range r.Upstreams {
		if u.tcpPort() != port || port != "" && u.tunnelScheme() != scheme {
			p.at(upstreamField(i, "url"), " %.200q: if any upstream is %s://, all must use that scheme and "+
				"the same port", u.URL,
				cmp.Or(r.Upstreams[0].tunnelScheme(), u.tunnelScheme()))
		}
		if port != "" && u.CA != "" && scheme == schemeTCP {
			p.at(upstreamField(i, "ca"), ": cannot be used with a tcp:// upstream, because the user's client "+
				"handles TLS itself")
		} else if u.CA != "" && scheme == SchemeSSH {
			p.at(upstreamField(i, "ca"), ": cannot be used with an ssh:// upstream: put the SSH host CA in host_key")
		}
	}

	if port == "" {
		return
	}

	const about = ": cannot be used with %s:// upstreams, because it applies only to HTTP"
	var fields map[string]json.RawMessage
	data, err := json.Marshal(r)
	if err == nil {
		err = json.Unmarshal(data, &fields)
	}
	if err != nil {
		p.add("%w", err)
	}

	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if !slices.Contains(tcpFields, name) {
			p.at(name, about, scheme)
		}
	}

	for _, item := range slices.Concat(r.Allow, r.Deny) {
		if len(item.Methods) > 0 {
			p.at("methods", about, scheme)
		}
		if len(item.Paths) > 0 {
			p.at("paths", about, scheme)
		}
	}
}
