package resource

import (
	"net/url"
	"slices"
	"strings"
)

// MCP marks a route as a server of the Model Context Protocol, and says which clients users may authorize.
// Programs on the user's computer need no entry.
type MCP struct {
	// Of other clients, each exactly as the client sends it.
	RedirectURIs []string `json:"redirect_uris,omitempty" yaml:"redirect_uris"`
	// From which nodes fetch client ID metadata documents; with a port if it is not 443.
	MetadataHosts []string `json:"metadata_hosts,omitempty" yaml:"metadata_hosts"`
}

// MaxRedirectURI is the length in bytes that the redirect URI of an MCP client may have.
const MaxRedirectURI = 512

// browserSchemes are those that a browser opens itself, other than https. No code may be sent there.
var browserSchemes = []string{"about", "blob", "data", "file", "ftp", "http", "javascript", "vbscript", "ws",
	"wss"}

func (r *Route) validateMCP(p *problems) {
	if r.MCP == nil {
		return
	}
	if len(r.Upstreams) == 0 {
		p.add("mcp: needs upstreams, because a node must read each call. An ingress cannot forward this route")
	}
	for _, uri := range r.MCP.RedirectURIs {
		u, err := url.Parse(uri)
		if err != nil || len(uri) > MaxRedirectURI || strings.ContainsAny(uri, "#* ") || u.User != nil ||
			u.Scheme == "" || u.Opaque != "" || slices.Contains(browserSchemes, u.Scheme) ||
			u.Scheme == "https" && u.Hostname() == "" {
			p.add("mcp.redirect_uris %.200q: must be a whole address with https:// or a program's own scheme, "+
				"without # and *, of at most %d bytes. http://localhost needs no entry", uri, MaxRedirectURI)
		}
	}
	for _, h := range r.MCP.MetadataHosts {
		host, port, found := strings.Cut(h, ":")
		if validHost(host) != nil || strings.HasPrefix(host, "*") ||
			found && (!plainPort(port) || port == "443") {
			p.add("mcp.metadata_hosts %.80q: must be a host name in lower case, without *, and with a port only "+
				"if it is not 443", h)
		}
	}
}
