package oauth

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/node/resource"
)

const (
	registeredID = "iapmesh" // the client_id of every client without a metadata document

	secretInForm   = "client_secret_post"
	secretInHeader = "client_secret_basic"

	maxMetadata = 16 << 10 // size limit for a registration or metadata document
	fetchFor    = 5 * time.Second
	maxClientID = 512 // bytes
	maxRecorded = 4   // redirect URIs recorded for a refused registration
	maxName     = 60  // characters of a client's name to display
)

// Client is an OAuth client that requests tokens.
type Client struct{ ID, RedirectURI string }

// Name returns the client's name for audit records: the URL of its metadata document, or else its redirect
// URI. The port is omitted from a loopback redirect URI, because it varies.
func (c Client) Name() string {
	if c.ID != registeredID {
		return c.ID
	}
	return withoutLocalPort(c.RedirectURI)
}

// Local reports whether the authorization code is sent to the user's own computer, where any program could
// receive it.
func (c Client) Local() bool { return !strings.HasPrefix(strings.ToLower(c.RedirectURI), "https:") }

// check returns a user-facing error unless the route allows the client.
func (c Client) check(m *resource.MCP) error {
	if !admits(m, c.RedirectURI) {
		return fault.New(fault.Denied, "its redirect URI is not in mcp.redirect_uris of the route")
	}
	if c.ID == registeredID {
		return nil
	}
	u := fetch.HTTPS(c.ID)
	if u == nil || !plain(c.ID, maxClientID) || len(u.Path) < 2 || strings.Contains(u.Path+"/", "/./") ||
		strings.Contains(u.Path+"/", "/../") {
		return fault.New(fault.Invalid, "its client_id must be %s, or the address of a metadata document",
			registeredID)
	}
	if !slices.Contains(m.MetadataHosts, u.Host) {
		return fault.New(fault.Denied, "the host of its client_id is not in mcp.metadata_hosts of the route")
	}
	return nil
}

func admits(m *resource.MCP, redirectURI string) bool {
	return loopback(redirectURI) != nil || slices.Contains(m.RedirectURIs, redirectURI)
}

// loopback parses a loopback redirect URI (RFC 8252 §7.3). It returns nil for any other URI.
func loopback(uri string) *url.URL {
	u, err := url.Parse(uri)
	if err != nil || !plain(uri, resource.MaxRedirectURI) || u.Scheme != "http" || u.User != nil ||
		!slices.Contains([]string{"localhost", "127.0.0.1", "[::1]"}, strings.TrimSuffix(u.Host, ":"+u.Port())) {
		return nil
	}
	return u
}

func withoutLocalPort(uri string) string {
	if u := loopback(uri); u != nil && u.Port() != "" {
		return strings.Replace(uri, ":"+u.Port(), "", 1)
	}
	return uri
}

// plain reports whether uri is at most limit bytes long and has no fragment and no characters that browsers
// interpret inconsistently.
func plain(uri string, limit int) bool {
	return len(uri) <= limit &&
		!strings.ContainsFunc(uri, func(c rune) bool { return c <= ' ' || c >= 0x7f || c == '\\' || c == '#' })
}

// metadata is the client's self-reported metadata (RFC 7591 §2).
type metadata struct {
	ID            string   `json:"client_id"`
	Name          string   `json:"client_name,omitempty"`
	RedirectURIs  []string `json:"redirect_uris"`
	AuthMethod    string   `json:"token_endpoint_auth_method"`
	AuthMethods   []string `json:"token_endpoint_auth_methods_supported,omitempty"`
	GrantTypes    []string `json:"grant_types"`
	ResponseTypes []string `json:"response_types"`
}

// registration is the response to a client registration (RFC 7591 §3.2.1).
type registration struct {
	metadata
	Secret        string `json:"client_secret,omitempty"`
	SecretExpires *int   `json:"client_secret_expires_at,omitempty"` // 0 means that the secret never expires
}

func readMetadata(body io.Reader) (*metadata, error) {
	text, err := io.ReadAll(io.LimitReader(body, maxMetadata+1))
	if err != nil {
		return nil, fault.New(fault.Unavailable, "read the client's metadata: %w", err)
	}
	m := &metadata{}
	if len(text) > maxMetadata || json.Unmarshal(text, m) != nil {
		return nil, fault.New(fault.Invalid, "the client's metadata must be JSON of at most %d bytes",
			maxMetadata)
	}
	return m, nil
}

// Register handles a client registration request. It stores nothing, and only tells the client which of its
// redirect URIs are allowed by a route on host. If it rejects the client, the returned error includes the
// URIs that an administrator would have to allow.
func Register(w http.ResponseWriter, r *http.Request, c *resource.Configuration, host string) error {
	m, err := readMetadata(r.Body)
	if err != nil {
		Write(w, http.StatusBadRequest, Error{"invalid_client_metadata", err.Error()})
		return fmt.Errorf("registration of an MCP client: %w", err)
	}

	admitted := slices.DeleteFunc(slices.Clone(m.RedirectURIs), func(uri string) bool {
		return !c.HasRoute(host, func(r *resource.Route) bool { return r.MCP != nil && admits(r.MCP, uri) })
	})
	if len(admitted) == 0 {
		Write(w, http.StatusBadRequest, Error{"invalid_redirect_uri", "a redirect URI must be at " +
			"http://localhost, 127.0.0.1 or [::1], or be in mcp.redirect_uris of the route: ask an administrator"})
		return fault.New(fault.Denied, "registration of MCP client %.60q: no route has one of %.512q in "+
			"mcp.redirect_uris", m.Name, m.RedirectURIs[:min(len(m.RedirectURIs), maxRecorded)])
	}

	answer := registration{metadata: metadata{ID: registeredID, Name: m.Name, RedirectURIs: admitted,
		AuthMethod: "none", GrantTypes: []string{grantCode, grantRefresh}, ResponseTypes: []string{"code"}}}
	// Some clients refuse to continue without a secret. The secret is never checked, because anyone can get one
	// and PKCE protects the code.
	if method := cmp.Or(m.AuthMethod, secretInHeader); method == secretInHeader || method == secretInForm {
		answer.AuthMethod, answer.Secret, answer.SecretExpires = method, rand.Text(), new(0)
	}
	Write(w, http.StatusCreated, answer)
	return nil
}

// Verify fetches the client's metadata document, if it has one, and returns the client name from it. The HTTP
// client must not follow redirects. Verify returns Unavailable if the fetch fails, and Invalid if the
// document does not match the request.
//
// Client metadata is fetched only from listed hosts, for signed-in users. Consents are rare, so it is not
// cached.
func (r *Request) Verify(ctx context.Context, by *http.Client) (name string, err error) {
	if r.ID == registeredID {
		return "", nil
	}

	ctx, cancel := context.WithTimeout(ctx, fetchFor)
	defer cancel()
	get, err := http.NewRequestWithContext(ctx, http.MethodGet, r.ID, http.NoBody)
	if err != nil {
		return "", fault.New(fault.Invalid, "client_id: %w", err)
	}

	get.Header.Set("Accept", "application/json")
	answer, err := by.Do(get)
	if err != nil {
		return "", fault.New(fault.Unavailable, "get the client's metadata: %w", err)
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return "", fault.New(fault.Unavailable, "get the client's metadata: status %d", answer.StatusCode)
	}

	m, err := readMetadata(answer.Body)
	switch {
	case err != nil:
		return "", err
	case m.ID != r.ID || m.Name == "":
		return "", fault.New(fault.Invalid, "the client's metadata must have its own address as client_id, "+
			"and a client_name")
	case !slices.ContainsFunc(m.RedirectURIs, func(uri string) bool {
		return withoutLocalPort(uri) == withoutLocalPort(r.RedirectURI)
	}):
		return "", fault.New(fault.Invalid, "the client's metadata does not list this redirect URI")
	case m.AuthMethod != "" && m.AuthMethod != "none" && !slices.Contains(m.AuthMethods, "none"):
		return "", fault.New(fault.Invalid, "the client's metadata must allow token_endpoint_auth_method none")
	}

	// Strip non-printing characters, which could reverse the direction of the text after the name.
	shown := slices.DeleteFunc([]rune(m.Name), func(c rune) bool { return !unicode.IsPrint(c) })
	return string(shown[:min(len(shown), maxName)]), nil
}
