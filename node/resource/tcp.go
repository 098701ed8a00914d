package resource

import (
	"encoding/json"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
)

// TunnelPrefix begins the path at which a node connects to a TCP application; the port follows.
const TunnelPrefix = "/.iapmesh/tcp/"

// TCPPort returns the port of a TCP application, by which users name it: that of its upstreams. It is empty
// for a route that serves HTTP.
func (r *Route) TCPPort() string {
	if len(r.Upstreams) == 0 {
		return ""
	}
	return tcpPort(r.Upstreams[0].URL)
}

func tcpPort(upstream string) string {
	if !strings.HasPrefix(upstream, "tcp:") {
		return ""
	}
	u, err := url.Parse(upstream)
	if err != nil {
		return "" // it is refused
	}
	return u.Port()
}

func plainPort(port string) bool {
	n, err := strconv.ParseUint(port, 10, 16)
	return err == nil && n > 0 && port[0] != '0'
}

// tcpFields are those of a route with tcp:// upstreams. All others are about HTTP.
var tcpFields = []string{"kind", "name", "hosts", "upstreams", "identity_providers", "allow", "deny", "zone",
	"sensitivity", "tags", "max_staleness", "on_stale", "audit", "connect_timeout", "health", "title",
	"description", "for", "contact", "icon"}

func (r *Route) validateTCP(p *problems) {
	port := r.TCPPort()
	for i, u := range r.Upstreams {
		if tcpPort(u.URL) != port {
			p.add("upstreams[%d].url %.200q: all upstreams must be tcp:// with the same port, or none", i, u.URL)
		}
		if port != "" && u.CA != "" {
			p.add("upstreams[%d].ca: a tcp:// upstream has none, because the user's program does TLS itself", i)
		}
	}
	if port == "" {
		return
	}
	const about = "%s: not possible with tcp:// upstreams, because it is about HTTP"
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
			p.add(about, name)
		}
	}
	for _, item := range slices.Concat(r.Allow, r.Deny) {
		if len(item.Methods) > 0 {
			p.add(about, "methods")
		}
		if len(item.Paths) > 0 {
			p.add(about, "paths")
		}
	}
}
