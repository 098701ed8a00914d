package session

import (
	"encoding/base64"
	"encoding/json"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// Credential is a token that a non-browser client sends in a header to authenticate.
type Credential struct {
	Token  string
	Header string // canonical name of the header that carried it
	Basic  bool   // true for a Basic authentication password, false for a Bearer token
}

// maxCredential is the maximum length of a header value. It fits a token used as a Basic password, plus a
// user name.
const maxCredential = (MaxToken + 1024) / 3 * 4

// ReadCredentials returns the Bearer tokens (RFC 6750) and Basic passwords (RFC 7617) in the
// Proxy-Authorization and Authorization headers, in that order. It returns at most four, because verifying
// them is expensive. The credentials may belong to the application.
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

// HasCookie reports whether a request has a session cookie or a renewal cookie.
func HasCookie(r *http.Request) bool {
	return has(r.Header["Cookie"], CookieName) || has(r.Header["Cookie"], RenewalCookie)
}

// readToken returns the Bearer token or Basic password in a header value, or "" if there is none.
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

// IsSession reports whether a token claims to be a session token or an access token of this mesh, neither of
// which may be sent to an application. It does not verify the token.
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

// typeOf returns a token's unverified typ header, or "" if there is none.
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
