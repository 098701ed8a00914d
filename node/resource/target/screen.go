package target

import (
	"cmp"
	"net/http"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// This file holds the checks by which a proxy rejects a method, address or tool regardless of policy. A proxy
// calls each function at the appropriate step, while Screen and Decide call them all.

// ServesMethod reports whether proxies accept an HTTP method. It rejects CONNECT, TRACE and TRACK. It also
// rejects methods with characters other than uppercase letters, "-" and "_", because a case-insensitive
// application would treat "delete" as a DELETE that a policy forbids.
func ServesMethod(method string) bool {
	for i := range len(method) {
		if c := method[i]; (c < 'A' || c > 'Z') && c != '-' && c != '_' {
			return false
		}
	}
	return method != http.MethodConnect && method != http.MethodTrace && method != "TRACK"
}

// IsHostName reports whether host has a valid length and valid characters for a host name. It must not
// include a port or a trailing dot.
func IsHostName(host string) bool {
	for i := range len(host) {
		if c := host[i]; !(c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || c == '-' ||
			c == '.' || c == '_') {
			return false
		}
	}
	return host != "" && len(host) <= 253
}

// IsOwn reports whether a path is reserved for the mesh on every host.
func IsOwn(path string) bool {
	return strings.HasPrefix(path, "/.") && (Below(path, "/.iapmesh") || Below(path, "/.well-known/iapmesh"))
}

// Reserved reports whether a host and path are reserved for the mesh, so that requests for them never reach
// an application.
func Reserved(c *resource.Configuration, host, path string) bool {
	return IsOwn(path) || c.Settings.ForSignIn(host) || IsMCPMetadata(c, host, path)
}

// The paths of the OAuth metadata of MCP routes.
const (
	oauthMetadata    = "/.well-known/oauth-"
	issuerMetadata   = oauthMetadata + "authorization-server"
	ResourceMetadata = oauthMetadata + "protected-resource" // followed by the resource's path
)

// IsMCPMetadata reports whether the mesh serves an MCP route's OAuth metadata at this host and path.
func IsMCPMetadata(c *resource.Configuration, host, path string) bool {
	if !strings.HasPrefix(path, oauthMetadata) {
		return false
	}
	if rest, ok := strings.CutPrefix(path, ResourceMetadata); ok {
		return MCPRoute(c, host, rest) != nil
	}
	return path == issuerMetadata && HasMCP(c, host)
}

// HasMCP reports whether a host has an MCP route.
func HasMCP(c *resource.Configuration, host string) bool {
	return !c.Settings.ForSignIn(host) && c.HasRoute(host, func(r *resource.Route) bool { return r.MCP != nil })
}

// MCPRoute returns the MCP route at an escaped path, or nil if there is none. The path may be empty.
func MCPRoute(c *resource.Configuration, host, path string) *resource.Route {
	path = cmp.Or(path, "/")
	at, err := Parse(path)
	if err != nil || c.Settings.ForSignIn(host) {
		return nil
	}
	if r := c.Match(host, at.Clean); r != nil && r.MCP != nil {
		return r
	}
	return nil
}

// MCPMethods lists the HTTP methods that MCP uses, formatted for the Allow header.
const MCPMethods = "GET, POST, DELETE"

// IsMCPMethod reports whether a method is one of MCPMethods.
func IsMCPMethod(method string) bool {
	return method == http.MethodGet || method == http.MethodPost || method == http.MethodDelete
}

const maxTool = 256 // bytes

// IsToolName reports whether s is a safe tool name. It rejects names that an MCP server might trim, truncate
// or alter. For example, Go decodes a lone surrogate as RuneError, while JavaScript keeps it.
func IsToolName(s string) bool {
	return s != "" && len(s) <= maxTool && s == strings.TrimSpace(s) &&
		!strings.ContainsFunc(s, func(r rune) bool { return r == utf8.RuneError || !unicode.IsPrint(r) })
}

// Screen returns an Invalid error if a proxy would handle a request with this method, host and clean path
// without evaluating any policy. A connection to a TCP application uses the CONNECT method and its route's
// path.
func Screen(c *resource.Configuration, method, host, path string) error {
	port, tunnel := strings.CutPrefix(path, resource.TunnelPrefix)
	switch {
	case !IsHostName(host):
		return fault.New(fault.Invalid, "a node would respond with 400: %.80q is not a host name", host)
	case tunnel && method == http.MethodConnect && !strings.Contains(port, "/"):
		return nil
	case !ServesMethod(method):
		return fault.New(fault.Invalid, "a node would respond with 405: no route accepts the method %.40q", method)
	case Reserved(c, host, path), host == c.Settings.DeviceHost():
		return fault.New(fault.Invalid, "a node would handle this request itself: %.200q is reserved for the mesh",
			host+path)
	}
	return nil
}

// screenCall returns the reason why a request is not valid for an MCP server, or "" if it is valid.
func screenCall(method, tool string) string {
	switch {
	case !IsMCPMethod(method):
		return "MCP uses only " + MCPMethods
	case tool == "":
	case method != http.MethodPost:
		return "only a POST can call a tool"
	case !IsToolName(tool):
		return "the name of the tool is too long, or has invisible characters"
	}
	return ""
}
