package session

import (
	"encoding/base64"
	"encoding/json"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// Credential is what a program sends in a header to say who it is.
type Credential struct {
	Token  string
	Header string // where it is, in canonical spelling
	Basic  bool   // it is the password of Basic authentication, otherwise a Bearer token
}

// maxCredential bounds a header's line: a token as password, with a user name.
const maxCredential = (MaxToken + 1024) / 3 * 4

// ReadCredentials returns the Bearer tokens (RFC 6750) and passwords (RFC 7617) in the headers
// Proxy-Authorization and Authorization, in this order, four at most: to verify them is work. They may belong
// to the application.
func ReadCredentials(r *http.Request) []Credential {
	var found []Credential
	for _, name := range [...]string{"Proxy-Authorization", "Authorization"} {
		for _, line := range r.Header[name] {
			if len(found) == 4 {
				return found
			}
			if token, basic := readToken(line); token != "" {
				found = append(found, Credential{Token: token, Header: name, Basic: basic})
			}
		}
	}
	return found
}

// HasCookie reports whether a request has a cookie of a session or of its sign-in.
func HasCookie(r *http.Request) bool {
	return has(r.Header["Cookie"], CookieName) || has(r.Header["Cookie"], RenewalCookie)
}

// readToken returns the Bearer token or the password in a header; empty if there is none.
func readToken(line string) (token string, basic bool) {
	if len(line) > maxCredential {
		return "", false
	}
	scheme, value, _ := strings.Cut(trim(line), " ")
	switch value = trim(value); {
	case strings.EqualFold(scheme, "Bearer"):
		return value, false
	case strings.EqualFold(scheme, "Basic"):
		raw, err := base64.StdEncoding.DecodeString(value)
		if err != nil {
			return "", false
		}
		_, token, _ = strings.Cut(string(raw), ":")
		return token, true
	}
	return "", false
}

// IsSession reports whether a token claims to be a session token or an access token of this mesh: no
// application may get either. It does not verify the token.
func IsSession(token string, settings *resource.Settings) bool {
	_, rest, _ := strings.Cut(token, ".")
	payload, _, _ := strings.Cut(rest, ".")
	if settings == nil || len(token) > MaxToken {
		return false
	}
	var c registered
	typ := typeOf(token)
	return (typ == sessionType || typ == accessType) && decodeJSON(payload, &c) && c.Issuer == settings.Issuer
}

// typeOf returns the typ that a token claims to have; empty if there is none.
func typeOf(token string) string {
	var h struct {
		Type string `json:"typ"`
	}
	if head, _, _ := strings.Cut(token, "."); len(head) > maxHeader || !decodeJSON(head, &h) {
		return ""
	}
	return h.Type
}

func decodeJSON(part string, into any) bool {
	raw, err := base64.RawURLEncoding.DecodeString(part)
	return err == nil && json.Unmarshal(raw, into) == nil
}
