// Package oauth implements the protocol by which MCP clients obtain tokens: OAuth 2.1 for public clients, as
// profiled by the MCP specification (revision 2026-07-28, "Authorization"). It supports discovery (RFC 9728,
// 8414), registration (RFC 7591), client ID metadata documents, PKCE, resource indicators (RFC 8707),
// revocation (RFC 7009) and the iss parameter (RFC 9207). The issuer is the route's host.
//
// The package is stateless, so any node can serve any step (docs/decisions/0060). A browser is redirected
// only to a loopback address or to a URI that the route lists. Metadata documents are fetched only from hosts
// that the route lists.
//
// User authentication, the consent page and audit records are handled by node/signin/login/internal/mcpauth,
// access tokens by node/signin/session, and codes and refresh tokens by node/signin/signins.
//
// Clients may omit the resource parameter if the host has only one MCP route. While a disconnection is queued
// for the leader, the proxy that queued it refuses the client, unless the client sent only its refresh token.
package oauth

import (
	"encoding/json"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
)

// The OAuth endpoints, which are served on every host that has an MCP route.
const (
	Prefix        = "/.iapmesh/oauth/"
	PathAuthorize = Prefix + "authorize"
	PathToken     = Prefix + "token"
	PathRegister  = Prefix + "register"
	PathRevoke    = Prefix + "revoke"
)

// Error is an OAuth error response (RFC 6749 §4.1.2.1, §5.2). Its description never includes text supplied by
// the client.
type Error struct {
	Code        string `json:"error"`
	Description string `json:"error_description"`
}

func (e *Error) Error() string { return e.Code + ": " + e.Description }

func invalidRequest(description string) *Error { return &Error{"invalid_request", description} }

// routeOf returns the MCP route and host that a resource indicator refers to. The route is nil if there is
// none. Ports are ignored, as they are for cookies.
func routeOf(c *resource.Configuration, indicator string) (*resource.Route, string) {
	u, err := url.Parse(indicator)
	if err != nil || u.Scheme != "https" || u.User != nil || strings.Contains(indicator, "#") {
		return nil, ""
	}
	host := strings.ToLower(u.Hostname())
	route := target.MCPRoute(c, host, u.EscapedPath())
	if route == nil && (u.Path == "" || u.Path == "/") {
		route = onlyRoute(c, host)
	}
	return route, host
}

// onlyRoute returns the host's MCP route if it has exactly one. That route is the default resource (RFC 8707
// §2.1).
func onlyRoute(c *resource.Configuration, host string) (only *resource.Route) {
	ambiguous := c.Settings.ForSignIn(host) || c.HasRoute(host, func(r *resource.Route) bool {
		if r.MCP == nil || r == only || !c.Reaches(host, r) {
			return false
		}
		second := only != nil
		only = r
		return second
	})
	if ambiguous {
		return nil
	}
	return only
}

// Challenge returns the WWW-Authenticate header for a 401 response (RFC 9728 §5.1). origin has the form
// https://host:port, and path is the request's path. refused indicates that the request had an invalid token.
func Challenge(origin, path string, refused bool) string {
	at := url.URL{Path: target.ResourceMetadata + path}
	if path == "/" {
		at.Path = target.ResourceMetadata
	}
	challenge := `Bearer resource_metadata="` + origin + at.EscapedPath() + `"`
	if refused {
		challenge += `, error="invalid_token"`
	}
	return challenge
}

type resourceMetadata struct {
	Resource string   `json:"resource"`
	Issuers  []string `json:"authorization_servers"`
	Methods  []string `json:"bearer_methods_supported"`
}

type issuerMetadata struct {
	Issuer           string   `json:"issuer"`
	Authorize        string   `json:"authorization_endpoint"`
	Token            string   `json:"token_endpoint"`
	Register         string   `json:"registration_endpoint"`
	Revoke           string   `json:"revocation_endpoint"`
	RevokeMethods    []string `json:"revocation_endpoint_auth_methods_supported"`
	ResponseTypes    []string `json:"response_types_supported"`
	ResponseModes    []string `json:"response_modes_supported"`
	GrantTypes       []string `json:"grant_types_supported"`
	AuthMethods      []string `json:"token_endpoint_auth_methods_supported"`
	ChallengeMethods []string `json:"code_challenge_methods_supported"`
	SendsIssuer      bool     `json:"authorization_response_iss_parameter_supported"`
	Documents        bool     `json:"client_id_metadata_document_supported"`
}

// Describe serves the protected resource metadata or the authorization server metadata, depending on the
// request's path. port includes the leading colon, or is empty.
func Describe(w http.ResponseWriter, r *http.Request, c *resource.Configuration, host, port string) {
	issuer := "https://" + host + port
	if path, ok := strings.CutPrefix(r.URL.EscapedPath(), target.ResourceMetadata); ok {
		Write(w, http.StatusOK, resourceMetadata{issuer + path, []string{issuer}, []string{"header"}})
		return
	}
	methods := []string{"none", secretInForm, secretInHeader}
	Write(w, http.StatusOK, issuerMetadata{
		Issuer: issuer, Authorize: issuer + PathAuthorize, Token: issuer + PathToken,
		Register: issuer + PathRegister, ResponseTypes: []string{"code"}, ResponseModes: []string{"query"},
		GrantTypes: []string{grantCode, grantRefresh}, AuthMethods: methods,
		Revoke: issuer + PathRevoke, RevokeMethods: methods,
		ChallengeMethods: []string{"S256"}, SendsIssuer: true,
		// Clients prefer their metadata document if they have one. Advertise support only if a document could be
		// accepted, so that they register otherwise.
		Documents: c.HasRoute(host, func(r *resource.Route) bool {
			return r.MCP != nil && len(r.MCP.MetadataHosts) > 0
		}),
	})
}

// Write writes a JSON response. It allows cross-origin reads by browser-based clients, because no response
// depends on a cookie.
func Write[T any](w http.ResponseWriter, status int, answer T) {
	h := w.Header()
	h.Set("Content-Type", "application/json")
	h.Set("Cache-Control", "no-store")
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Access-Control-Allow-Origin", "*")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(answer) // it fails only if the client has disconnected
}

// Preflight responds to a CORS preflight request.
func Preflight(w http.ResponseWriter) {
	w.Header().Set("Access-Control-Allow-Origin", "*")
	w.Header().Set("Access-Control-Allow-Headers", "*, Authorization")
	w.WriteHeader(http.StatusNoContent)
}
