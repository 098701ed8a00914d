package resource

import (
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/policy"
)

// MCP marks a route as a server of the Model Context Protocol, and says which clients users may authorize.
// Programs on the user's computer need no entry.
type MCP struct {
	// Of other clients, each exactly as the client sends it.
	RedirectURIs []string `json:"redirect_uris,omitempty" yaml:"redirect_uris"`
	// From which nodes fetch client ID metadata documents; with a port if it is not 443.
	MetadataHosts []string `json:"metadata_hosts,omitempty" yaml:"metadata_hosts"`
	// The server's endpoint is /. Path cannot say that, because / is its default.
	AtRoot bool `json:"at_root,omitempty" yaml:"at_root"`
}

// mcpEndpoint is the path at which users call tools; empty if the route does not say it.
func (r *Route) mcpEndpoint() string {
	switch {
	case r.MCP == nil:
		return ""
	case r.MCP.AtRoot:
		return "/"
	case r.prefix() == "/":
		return ""
	}
	return r.Path
}

// lacksEndpoint reports whether the route has rules for tools, and does not say where tools are called. Those
// rules then do not keep users away from the server's other paths. cedar are the Policies with such permits.
func (c *Configuration) lacksEndpoint(r *Route) (lacks bool, cedar []string) {
	if r.MCP == nil || r.mcpEndpoint() != "" {
		return false, nil
	}
	cedar = c.Policy.CedarForTools(r.Name)
	hasTools := func(item policy.Item) bool { return len(item.Tools) > 0 }
	return len(cedar) > 0 || slices.ContainsFunc(slices.Concat(r.Allow, r.Deny), hasTools), cedar
}

func endpointWarning(r *Route, cedar []string) RuleWarning {
	rules := "its rules for tools"
	if len(cedar) > 0 {
		rules = "the rules for tools of Policy/" + cedar[0]
	}
	return RuleWarning{Ref{"Route", r.Name}, "the route names no MCP endpoint, so " + rules + " do not keep " +
		"users away from the server's other paths. Set path to the endpoint, such as path: /mcp. If the endpoint " +
		"is /, set mcp.at_root: true"}
}

// endpointWarnings has one for each stored route that lacks an endpoint.
func (c *Configuration) endpointWarnings() (out []RuleWarning) {
	for _, r := range c.Routes {
		if lacks, cedar := c.lacksEndpoint(r); lacks {
			out = append(out, endpointWarning(r, cedar))
		}
	}
	return out
}

// reviewEndpoints refuses such a route if it is changed, or if a Policy is that permits tools there.
func (c *Configuration) reviewEndpoints(changed func(Ref) bool) (warnings []string, errs []error) {
	stored := func(text string) bool { return !changed(Ref{"Policy", text}) }
	for _, r := range c.Routes {
		lacks, cedar := c.lacksEndpoint(r)
		if !lacks {
			continue
		}
		fresh := slices.DeleteFunc(slices.Clone(cedar), stored)
		switch {
		case len(fresh) > 0:
			errs = append(errs, fault.New(fault.Invalid, "%s", endpointWarning(r, fresh)))
		case changed(Ref{"Route", r.Name}):
			errs = append(errs, fault.New(fault.Invalid, "%s", endpointWarning(r, cedar)))
		default:
			warnings = append(warnings, endpointWarning(r, cedar).String())
		}
	}
	return warnings, errs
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
	if r.MCP.AtRoot && r.prefix() != "/" {
		p.add("mcp.at_root: not possible with path %.80q, which is the endpoint", r.Path)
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
