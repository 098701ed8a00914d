package oauth

import (
	"cmp"
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	grantCode    = "authorization_code"
	grantRefresh = "refresh_token"

	maxState = 2 << 10  // bytes
	maxForm  = 16 << 10 // size limit for a token request, in bytes
)

// Request is an authorization request from a client that the route allows.
type Request struct {
	Client
	Route     *resource.Route
	Host      string
	Challenge string // PKCE code challenge, using S256
	// Refusal describes a problem with the remaining parameters, and is sent to the client in a redirect. It is
	// nil if the request is valid.
	Refusal *Error

	resource, state string
}

// ParseRequest parses an authorization request to host. Errors are meant for the user, and the browser must
// not be redirected after an error.
func ParseRequest(c *resource.Configuration, host string, query url.Values) (*Request, error) {
	r := &Request{Client: Client{query.Get("client_id"), query.Get("redirect_uri")},
		Challenge: query.Get("code_challenge"), resource: cmp.Or(query.Get("resource"), "https://"+host),
		state: query.Get("state")}
	r.Route, r.Host = routeOf(c, r.resource)
	switch {
	case repeats(query):
		return nil, fault.New(fault.Invalid, "its request has a parameter twice")
	case len(r.state) > maxState:
		return nil, fault.New(fault.Invalid, "its state has more than %d bytes", maxState)
	case r.Route == nil:
		return nil, fault.New(fault.Invalid, "its parameter resource must be the address of an MCP server here. "+
			"Only a host with one MCP server does not need it")
	case len(r.Route.IdentityProviders) == 0:
		return nil, fault.New(fault.Denied, "the route has no identity_providers, so users cannot sign in to it")
	}

	if err := r.check(r.Route.MCP); err != nil {
		return nil, err
	}

	digest, err := base64.RawURLEncoding.DecodeString(r.Challenge)
	switch {
	case query.Get("response_type") != "code":
		r.Refusal = &Error{"unsupported_response_type", "response_type must be code"}
	case query.Get("code_challenge_method") != "S256" || err != nil || len(digest) != sha256.Size ||
		base64.RawURLEncoding.EncodeToString(digest) != r.Challenge:
		r.Refusal = invalidRequest("PKCE with S256 is required")
	}
	return r, nil
}

func repeats(parameters url.Values) bool {
	for _, values := range parameters {
		if len(values) > 1 {
			return true
		}
	}
	return false
}

// Query returns the request's parameters, omitting any that this server ignores.
func (r *Request) Query() url.Values {
	return url.Values{"response_type": {"code"}, "client_id": {r.ID}, "redirect_uri": {r.RedirectURI},
		"code_challenge": {r.Challenge}, "code_challenge_method": {"S256"}, "resource": {r.resource},
		"state": {r.state}}
}

// Allowed returns the redirect URL that delivers the authorization code to the client. port is the issuer's
// port, including the colon.
func (r *Request) Allowed(port, code string) string {
	return r.answer(port, url.Values{"code": {code}})
}

// Refused returns the redirect URL that delivers an error to the client.
func (r *Request) Refused(port string, e *Error) string {
	return r.answer(port, url.Values{"error": {e.Code}, "error_description": {e.Description}})
}

func (r *Request) answer(port string, query url.Values) string {
	query.Set("iss", "https://"+r.Host+port)
	if r.state != "" {
		query.Set("state", r.state)
	}
	if strings.Contains(r.RedirectURI, "?") {
		return r.RedirectURI + "&" + query.Encode()
	}
	return r.RedirectURI + "?" + query.Encode()
}

// TokenRequest is a token endpoint request that is consistent with the claims in its code or refresh token.
// Only the leader can verify those claims.
type TokenRequest struct {
	Client
	Type  string // the grant_type
	Token string // the code, or the refresh token
	Says  *iapmeshv1.GrantToken
	Route *resource.Route
}

// InvalidGrant returns an error that tells the client that the user must consent again.
func InvalidGrant(description string) *Error { return &Error{"invalid_grant", description} }

// ParseTokenRequest parses a request to the token endpoint of host.
func ParseTokenRequest(
	w http.ResponseWriter, r *http.Request, c *resource.Configuration, host string,
) (*TokenRequest, *Error) {
	r.Body = http.MaxBytesReader(w, r.Body, maxForm)
	if r.ParseForm() != nil || repeats(r.PostForm) {
		return nil, invalidRequest("the body must be a short form that has no parameter twice")
	}

	form := r.PostForm
	t := &TokenRequest{Type: form.Get("grant_type")}
	switch t.Type {
	case grantCode:
		t.Token = form.Get("code")
	case grantRefresh:
		t.Token = form.Get("refresh_token")
	default:
		return nil, &Error{"unsupported_grant_type", "grant_type must be authorization_code or refresh_token"}
	}

	user, _, _ := r.BasicAuth()       // some libraries try Basic auth first, even without a secret
	user, _ = url.QueryUnescape(user) // empty on error
	id := cmp.Or(form.Get("client_id"), user)
	if t.Token == "" || id == "" {
		return nil, invalidRequest("client_id and a code or refresh token are required")
	}

	claims, err := signins.ReadGrant(t.Token)
	if err != nil || (claims.Counter == 0) != (t.Type == grantCode) || claims.Host != host ||
		claims.ClientId != id {
		return nil, InvalidGrant("this server has not issued it to this client")
	}

	t.Says, t.Client, t.Route = claims, Client{claims.ClientId, claims.RedirectUri}, c.Route(claims.Route)
	if t.Route == nil || t.Route.MCP == nil || t.check(t.Route.MCP) != nil {
		return nil, InvalidGrant("the route no longer admits this client")
	}
	if indicator := form.Get("resource"); indicator != "" {
		if route, at := routeOf(c, indicator); route != t.Route || at != host {
			return nil, &Error{"invalid_target", "the user has consented for another resource"}
		}
	}

	if t.Type == grantCode {
		verifier, uri := form.Get("code_verifier"), form.Get("redirect_uri") // uri is optional in OAuth 2.1
		digest := sha256.Sum256([]byte(verifier))
		if len(verifier) < minVerifier || base64.RawURLEncoding.EncodeToString(digest[:]) != claims.Challenge ||
			uri != "" && uri != claims.RedirectUri {
			return nil, InvalidGrant("code_verifier or redirect_uri does not belong to this code")
		}
	}
	return t, nil
}

// ParseRevocation returns the token in a request to the revocation endpoint. Anyone who holds a token may
// revoke it, because public clients have no other credentials.
func ParseRevocation(w http.ResponseWriter, r *http.Request) (string, *Error) {
	r.Body = http.MaxBytesReader(w, r.Body, maxForm)
	if r.ParseForm() != nil || repeats(r.PostForm) || r.PostForm.Get("token") == "" {
		return "", invalidRequest("the body must be a short form with a token, and no parameter twice")
	}
	return r.PostForm.Get("token"), nil
}

const minVerifier = 43 // characters (RFC 7636 §4.1)

// Tokens is the token endpoint's response.
type Tokens struct {
	Access    string `json:"access_token"`
	Type      string `json:"token_type"`
	ExpiresIn int64  `json:"expires_in"` // seconds
	Refresh   string `json:"refresh_token"`
}
