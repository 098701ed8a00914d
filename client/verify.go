package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
)

// AssertionHeader is the request header in which the mesh sends its assertion to an application.
const AssertionHeader = "X-Iapmesh-Jwt-Assertion"

const (
	maxAssertion = 1 << 20     // Go's limit for all headers of a request: a user can have thousands of groups
	leeway       = time.Minute // between the clocks of two machines
)

// ErrKeysUnavailable says that an assertion could not be checked, because the mesh's keys could not be
// fetched. The assertion may be valid, but the request must not be served.
var ErrKeysUnavailable = errors.New("cannot fetch any of the mesh's key sets")

// VerifierConfig says which assertions an application accepts. Issuer, Audience and JWKSURLs are required.
type VerifierConfig struct {
	// Issuer is `issuer` of the mesh's Settings, such as "https://auth.example.com".
	Issuer string
	// Audience is the application's host, such as "wiki.example.com", or `assertion.audience` of its route.
	Audience string
	// JWKSURLs are the addresses of the mesh's keys: https://HOST/.well-known/iapmesh/jwks.json, with the
	// application's host. One is enough. With several, such as one for each region, a key of any of them counts.
	JWKSURLs []string
	// HTTPClient fetches the keys; it follows no redirects. If nil, the system's CAs are trusted.
	HTTPClient *http.Client
	// Logger is told of failed fetches, and why the middleware refuses a request. If nil, it is [slog.Default].
	Logger *slog.Logger
}

// Identity is the user or service that calls an application.
type Identity struct {
	Subject   string `json:"sub"`             // never empty; identify a user by this, not by Email
	Email     string `json:"email,omitempty"` // empty for a service
	Name      string `json:"name,omitempty"`
	SessionID string `json:"sid,omitempty"` // empty for a caller without a session
	// Groups are those that `assertion.groups` of the route selects, such as "okta/finance".
	Groups []string `json:"groups"`
	// GroupsIncomplete says that the caller is, or may be, in other groups, too.
	GroupsIncomplete bool `json:"groups_incomplete,omitempty"`
	// ACR is the class of the user's authentication, as their identity provider has signed it, such as "phr".
	// Several classes have spaces between them. It is empty if the provider has named none.
	ACR string `json:"acr,omitempty"`
	// Device is the managed device on which the user has signed in. It is nil if they have shown none.
	Device *Device `json:"device,omitempty"`
	// Claims is the verified JSON object with all claims, such as exp and jti.
	Claims json.RawMessage `json:"-"`
}

// Device is a managed device. Its certificate was checked at the sign-in, and not for each request.
type Device struct {
	Authority string `json:"authority"` // the name of its DeviceAuthority, such as "laptops"
	ID        string `json:"id"`        // its name there; other authorities can have the same
	Serial    string `json:"serial"`    // of its certificate, in hexadecimal
}

// Verifier checks the assertions that the mesh sends to an application: signature (only ES256), type, issuer,
// audience and times. Clocks may differ by a minute. It is safe for concurrent use, and needs no closing.
//
// It fetches the mesh's keys when it first needs them, and again for a key that it does not know. It refuses
// a revoked key within a minute, or within `jwks_max_age` of the Settings if that is shorter. Only while no
// address answers within a second, it keeps using the keys that it has, for an hour at most.
type Verifier struct {
	issuer, audience string
	keys             *keySet
	log              *slog.Logger
}

// NewVerifier returns a verifier, or an error that says what is wrong in c. It fetches nothing yet.
func NewVerifier(c VerifierConfig) (*Verifier, error) {
	if c.Issuer == "" || c.Audience == "" || len(c.JWKSURLs) == 0 {
		return nil, errors.New("verifier: Issuer, Audience and JWKSURLs are required")
	}
	for i, address := range c.JWKSURLs {
		if u, err := url.Parse(address); err != nil || u.Scheme != "https" || u.Host == "" || u.User != nil {
			return nil, fmt.Errorf("verifier: JWKSURLs[%d] must be an https URL without a user", i)
		}
	}
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	return &Verifier{issuer: c.Issuer, audience: c.Audience, keys: newKeySet(c), log: c.Logger}, nil
}

type identityKey struct{}

// Middleware calls next only for requests with a valid assertion; there, [IdentityFrom] says who calls. It
// answers other requests with 401, or with 503 if the mesh's keys cannot be fetched. The mesh's health checks
// have no assertion, so serve their path outside of it.
func (v *Verifier) Middleware(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		who, err := v.Verify(r)
		if err == nil {
			next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), identityKey{}, who)))
			return
		}
		v.log.InfoContext(r.Context(), "request refused", "error", err)
		if errors.Is(err, ErrKeysUnavailable) {
			http.Error(w, "The application cannot verify your identity. Try again later.",
				http.StatusServiceUnavailable)
			return
		}
		http.Error(w, "The request has no valid assertion. Access the application through its public URL.",
			http.StatusUnauthorized)
	})
}

// IdentityFrom returns who calls, from the context of a request that has passed [Verifier.Middleware]. For
// any other context, ok is false.
func IdentityFrom(ctx context.Context) (who Identity, ok bool) {
	who, ok = ctx.Value(identityKey{}).(Identity)
	return who, ok
}

// Verify returns who calls, for an application that writes its own error pages. After any error, the request
// must not be served. The error says why, and never contains the assertion.
func (v *Verifier) Verify(r *http.Request) (Identity, error) {
	values := r.Header.Values(AssertionHeader)
	switch {
	case len(values) == 0:
		return Identity{}, fmt.Errorf("no %s header", AssertionHeader)
	case len(values) > 1:
		return Identity{}, fmt.Errorf("%d %s headers", len(values), AssertionHeader)
	case len(values[0]) > maxAssertion:
		return Identity{}, fmt.Errorf("assertion is too large (%d bytes; the "+
			"limit is %d)", len(values[0]), maxAssertion)
	}
	payload, err := v.signedPayload(r.Context(), values[0])
	if err != nil {
		return Identity{}, err
	}
	var claims jwt.Claims
	who := Identity{Claims: payload}
	if err := errors.Join(json.Unmarshal(payload, &claims), json.Unmarshal(payload, &who)); err != nil {
		return Identity{}, fmt.Errorf("parse the assertion's claims: %w", err)
	}
	if claims.Expiry == nil || claims.IssuedAt == nil || who.Subject == "" {
		return Identity{}, errors.New("assertion lacks sub, iat or exp")
	}
	expected := jwt.Expected{Issuer: v.issuer, AnyAudience: jwt.Audience{v.audience}, Time: time.Now()}
	if err := claims.ValidateWithLeeway(expected, leeway); err != nil {
		return Identity{}, fmt.Errorf("assertion: %w (iss %.200q, aud %.200q; expected %q, %q)", err, claims.Issuer,
			claims.Audience, v.issuer, v.audience)
	}
	return who, nil
}

// signedPayload returns the payload of an assertion that a key of the mesh has signed.
func (v *Verifier) signedPayload(ctx context.Context, assertion string) ([]byte, error) {
	token, err := jose.ParseSignedCompact(assertion, []jose.SignatureAlgorithm{jose.ES256})
	if err != nil { // its text can quote as much as the sender likes
		return nil, fmt.Errorf("parse assertion: %.120q", err.Error())
	}
	header := token.Signatures[0].Protected // a compact JWS has exactly one
	// A token of another purpose, such as a session, has another type.
	if typ, _ := header.ExtraHeaders[jose.HeaderType].(string); typ != "JWT" {
		return nil, fmt.Errorf("assertion has type %.40q, expected JWT", typ)
	}
	if header.KeyID == "" {
		return nil, errors.New("assertion has no key ID")
	}
	key, err := v.keys.find(ctx, header.KeyID)
	if err != nil {
		return nil, err
	}
	payload, err := token.Verify(key)
	if err != nil {
		return nil, fmt.Errorf("verify assertion by key %.80q: %w", header.KeyID, err)
	}
	return payload, nil
}
