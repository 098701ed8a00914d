package resource

import (
	"encoding/json"
	"net/url"
	"slices"
	"strings"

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
// is the zero Document. Replacing sets ConventionalEndpoints so that editing an MCP route without a path does
// not change the route's endpoints.
//
// Tool rules on a new route must not expose the server's REST API, but the clients of an older route may
// depend on every path. Both routes have identical YAML, so ConventionalEndpoints marks the new routes. The
// marker is stored in the manifest, because a field in the spec would show as permanent drift. Marking the
// old routes instead would require writes during upgrades and restores, and requiring a path would break
// existing files.
//
// A renamed or recreated route counts as new. Commands that read only files treat every route as new.
func (d Document) Replacing(old Document) Document {
	route, _ := d.Spec.(*Route)
	d.ConventionalEndpoints = route != nil && route.lacksEndpoint()
	if !d.ConventionalEndpoints {
		return d
	}

	var before Route // the leader does not always decode a resource that it replaces, so old.Spec may be nil
	if json.Unmarshal(old.JSON, &before) == nil && before.lacksEndpoint() {
		d.ConventionalEndpoints = old.ConventionalEndpoints
	}
	return d
}

// mcpEndpoint returns the values for the Endpoint and ConventionalEndpoints fields of a policy.Route.
func (c *Configuration) mcpEndpoint(r *Route) (path string, conventional bool) {
	if r.MCP == nil || r.lacksEndpoint() && !c.docs[r.Ref()].ConventionalEndpoints {
		return "", false
	}
	return r.prefix(), !r.MCP.AtRoot
}

// endpointWarnings returns a warning for each route that has tool rules but specifies no endpoint.
func (c *Configuration) endpointWarnings() (out []RuleWarning) {
	hasTools := func(item policy.Item) bool { return len(item.Tools) > 0 }
	for _, r := range c.Routes {
		if !r.lacksEndpoint() {
			continue
		}

		rules := "its tool rules"
		if cedar := c.Policy.CedarForTools(r.Name); len(cedar) > 0 {
			rules = "the tool rules of Policy/" + cedar[0]
		} else if !slices.ContainsFunc(slices.Concat(r.Allow, r.Deny), hasTools) {
			continue
		}

		effect := "do not protect the server's other paths"
		if c.docs[r.Ref()].ConventionalEndpoints {
			effect = "can allow requests only at / and /mcp"
		}
		out = append(out, RuleWarning{r.Ref(), "the route does not specify an MCP endpoint, so " + rules + " " +
			effect + ". Set path to the endpoint, such as path: /mcp. If the endpoint is /, set mcp.at_root: true"})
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
