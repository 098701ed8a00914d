package resource

import (
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/policy"
)

// MCP marks a route as a Model Context Protocol server, and specifies which clients users may authorize.
// Clients that run on the user's computer need not be listed.
type MCP struct {
	// RedirectURIs lists the redirect URIs of all other clients, each exactly as the client sends it.
	RedirectURIs []string `json:"redirect_uris,omitempty" yaml:"redirect_uris"`
	// MetadataHosts lists the hosts from which nodes fetch client ID metadata documents. Each includes a port
	// unless it is 443.
	MetadataHosts []string `json:"metadata_hosts,omitempty" yaml:"metadata_hosts"`
	// AtRoot indicates that the server's endpoint is /. The route's Path cannot express this, because / is its
	// default.
	AtRoot bool `json:"at_root,omitempty" yaml:"at_root"`
}

// lacksEndpoint reports whether r is an MCP route with neither path nor at_root.
func (r *Route) lacksEndpoint() bool { return r.MCP != nil && !r.MCP.AtRoot && r.prefix() == "/" }

// Replacing returns d in the form in which the mesh stores it when it replaces old. For a new resource, old
// is the zero Document. Applying an unchanged MCP route keeps its manifest entry, and so its hazard.
func (d Document) Replacing(old Document) Document {
	if d.Hash == old.Hash {
		d.ConventionalEndpoints = old.ConventionalEndpoints
	}
	return d
}

// mcpEndpoint returns the values for the Endpoint and ConventionalEndpoints fields of a policy.Route.
func (r *Route) mcpEndpoint() (path string, conventional bool) {
	if r.MCP == nil {
		return "", false
	}
	return r.prefix(), !r.MCP.AtRoot
}

const endpointRemedy = "path to the endpoint, such as path: /mcp. If the endpoint is /, set mcp.at_root: true"

// endpointWarnings returns a warning for each route that has tool rules but specifies no endpoint.
func (c *Configuration) endpointWarnings() (out []RuleWarning) {
	hasTools := func(item policy.Item) bool { return len(item.Tools) > 0 }
	for _, r := range c.Routes {
		if !r.lacksEndpoint() || c.lostPaths(r) {
			continue
		}

		rules := "its tool rules"
		if cedar := c.Policy.CedarForTools(r.Name); len(cedar) > 0 {
			rules = "the tool rules of Policy/" + cedar[0]
		} else if !slices.ContainsFunc(slices.Concat(r.Allow, r.Deny), hasTools) {
			continue
		}

		out = append(out, RuleWarning{r.Ref(), "the route does not specify an MCP endpoint, so " + rules +
			" can allow requests only at / and /mcp. Set " + endpointRemedy})
	}
	return out
}

// lostPaths reports whether a route's tool permits were stored when they applied to every path.
func (c *Configuration) lostPaths(r *Route) bool {
	if !r.lacksEndpoint() || c.docs[r.Ref()].ConventionalEndpoints {
		return false
	}
	return slices.ContainsFunc(r.Allow, func(item policy.Item) bool { return len(item.Tools) > 0 }) ||
		len(c.Policy.CedarForTools(r.Name)) > 0
}

// endpointHazards reports the routes whose clients may use a path that their tool rules do not cover. No edit
// introduces this hazard, because an edited route has ConventionalEndpoints.
func (c *Configuration) endpointHazards() (out []Hazard) {
	for _, r := range c.Routes {
		if !c.lostPaths(r) {
			continue
		}

		out = append(out, Hazard{
			Code: diag.FindingMCPAllPaths, Resource: r.Ref(), OnlyIfEdited: true,
			Problem: "the route was stored without an MCP endpoint, so up to release 0.8, a user who may call one " +
				"tool can also reach the server's other paths, such as a REST API",
			ClosedTo: "everything but MCP requests at / and /mcp",
			Remedy:   "set " + endpointRemedy,
		})
	}
	return out
}

// MaxRedirectURI is the maximum length of an MCP client's redirect URI, in bytes.
const MaxRedirectURI = 512

// browserSchemes lists the URL schemes, other than https, that a browser handles itself. An authorization
// code must never be sent to them.
var browserSchemes = []string{"about", "blob", "data", "file", "ftp", "http", "javascript", "vbscript", "ws",
	"wss"}

func (r *Route) validateMCP(p *problems) {
	if r.MCP == nil {
		return
	}

	if len(r.Upstreams) == 0 {
		p.at("mcp", ": requires upstreams, because a node must inspect each call. An ingress cannot "+
			"forward this route")
	}
	if r.MCP.AtRoot && r.prefix() != "/" {
		p.at("mcp.at_root", ": cannot be used with path %.80q, which is the endpoint", r.Path)
	}

	for _, uri := range r.MCP.RedirectURIs {
		u, err := url.Parse(uri)
		if err != nil || len(uri) > MaxRedirectURI || strings.ContainsAny(uri, "#* ") || u.User != nil ||
			u.Scheme == "" || u.Opaque != "" || slices.Contains(browserSchemes, u.Scheme) ||
			u.Scheme == "https" && u.Hostname() == "" {
			p.at("mcp.redirect_uris", " %.200q: must be an absolute URL with https:// or a custom scheme, without # "+
				"or *, of at most %d bytes. http://localhost does not need an entry", uri, MaxRedirectURI)
		}
	}

	for _, h := range r.MCP.MetadataHosts {
		host, port, found := strings.Cut(h, ":")
		if validHost(host) != nil || strings.HasPrefix(host, "*") ||
			found && (!plainPort(port) || port == "443") {
			p.at("mcp.metadata_hosts", " %.80q: must be a host name in lower case, without *, and with a port only "+
				"if it is not 443", h)
		}
	}
}
