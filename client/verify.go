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
	maxAssertion = 1 << 20     // Go's default header limit; a user can have thousands of groups
	leeway       = time.Minute // allowed clock skew
)

// ErrKeysUnavailable indicates that an assertion could not be verified because the mesh's keys could not be
// fetched. The assertion may be valid, but the request must not be served.
var ErrKeysUnavailable = errors.New("cannot fetch any of the mesh's key sets")

// VerifierConfig specifies which assertions an application accepts. Issuer, Audience and JWKSURLs are
// required.
type VerifierConfig struct {
	// Issuer is the `issuer` field of the mesh's Settings, such as "https://auth.example.com".
	Issuer string
	// Audience is the application's host name, such as "wiki.example.com", or the `assertion.audience` field of
	// its route if that is set.
	Audience string
	// JWKSURLs lists the URLs of the mesh's key sets, in the form https://HOST/.well-known/iapmesh/jwks.json,
	// where HOST is the application's host name. One URL is enough. If there are several, for example one per
	// region, a key from any of them is accepted.
	JWKSURLs []string
	// HTTPClient is used to fetch the keys. Redirects are never followed. If nil, a default client that trusts
	// the system's CAs is used.
	HTTPClient *http.Client
	// Logger logs failed fetches and the reasons why the middleware refuses requests. If nil, [slog.Default] is
	// used.
	Logger *slog.Logger
}

// Identity is the user or service that calls an application.
type Identity struct {
	Subject   string `json:"sub"`             // never empty; identify a user by this, not by Email
	Email     string `json:"email,omitempty"` // empty for a service
	Name      string `json:"name,omitempty"`
	SessionID string `json:"sid,omitempty"` // empty for a caller without a session
	// Username is set if the route's `assertion.claim_headers` send the username. It is empty for a service.
	Username string `json:"preferred_username,omitempty"`
	// Groups lists the caller's groups that the route's `assertion.groups` selects, such as "okta/finance", or
	// "finance" with `assertion.bare_groups`.
	Groups []string `json:"groups"`
	// GroupsIncomplete indicates that the caller is, or may be, a member of groups that are not in Groups.
	GroupsIncomplete bool `json:"groups_incomplete,omitempty"`
	// ACR is the authentication context class asserted by the user's identity provider, such as "phr". Multiple
	// classes are separated by spaces. ACR is empty if the provider did not specify a class.
	ACR string `json:"acr,omitempty"`
	// Device is the managed device on which the user signed in, or nil if they presented no device certificate.
	Device *Device `json:"device,omitempty"`
	// Claims is the verified JSON object with all claims, such as exp and jti.
	Claims json.RawMessage `json:"-"`
}

// Device is a managed device. Its certificate is verified at sign-in, not on each request.
type Device struct {
	Authority string `json:"authority"` // the name of its DeviceAuthority, such as "laptops"
	ID        string `json:"id"`        // the device's name; unique only within Authority
	Serial    string `json:"serial"`    // the certificate's serial number, in hexadecimal
}

// Verifier verifies the assertions that the mesh sends to an application. It checks the signature (ES256
// only), type, issuer, audience and validity period, and allows one minute of clock skew. A Verifier is safe
// for concurrent use and does not need to be closed.
//
// It fetches the mesh's keys on first use, and again when it sees an unknown key. It stops accepting a
// revoked key within a minute, or within the Settings' `jwks_max_age` if that is shorter. As an exception, if
// no URL responds within a second, it keeps using its cached keys for up to an hour.
type Verifier struct {
	issuer, audience string
	keys             *keySet
	log              *slog.Logger
}

// NewVerifier returns a Verifier, or an error if c is invalid. It makes no network requests.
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

// Middleware returns a handler that calls next only for requests with a valid assertion. In next, use
// [IdentityFrom] to get the caller's identity. Other requests receive status 401, or 503 if the mesh's keys
// cannot be fetched. The mesh's health checks carry no assertion, so serve their path outside the middleware.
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

// IdentityFrom returns the caller's identity from the context of a request that has passed
// [Verifier.Middleware]. For any other context, ok is false.
func IdentityFrom(ctx context.Context) (who Identity, ok bool) {
	who, ok = ctx.Value(identityKey{}).(Identity)
	return who, ok
}

// Verify verifies the request's assertion and returns the caller's identity. Use it instead of the middleware
// if the application renders its own error pages. If Verify returns an error, the request must not be served.
// The error gives the reason, and never contains the assertion.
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

// signedPayload verifies that the assertion was signed with one of the mesh's keys, and returns its payload.
func (v *Verifier) signedPayload(ctx context.Context, assertion string) ([]byte, error) {
	token, err := jose.ParseSignedCompact(assertion, []jose.SignatureAlgorithm{jose.ES256})
	if err != nil { // truncate the message, which can quote arbitrarily long input
		return nil, fmt.Errorf("parse assertion: %.120q", err.Error())
	}

	header := token.Signatures[0].Protected // a compact JWS has exactly one signature
	// Reject tokens issued for other purposes, such as sessions, which have a different type.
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
