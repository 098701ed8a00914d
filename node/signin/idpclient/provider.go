package idpclient

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"
	"golang.org/x/sync/singleflight"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/token/jwks"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/saml"
)

// Timeouts and cache lifetimes for calls to providers.
const (
	exchangeFor    = 15 * time.Second
	rediscoverEach = time.Hour
	failureFor     = 2 * time.Second // how long a failed discovery is cached, to spare a provider that is down
)

// SigningAlgorithms lists the algorithms accepted for ID tokens. They are all asymmetric, and exclude SHA-1
// and "none".
var SigningAlgorithms = []string{
	oidc.RS256, oidc.RS384, oidc.RS512, oidc.PS256, oidc.PS384, oidc.PS512, oidc.ES256, oidc.ES384, oidc.ES512,
	oidc.EdDSA,
} // read-only

// Provider is a discovered identity provider, for one version of its configuration.
type Provider struct {
	Name       string
	Digest     string // SpecDigest of the configuration
	OIDC       resource.OIDC
	HTTP       *http.Client
	Keys       *jwks.Cache // nil unless the provider uses OpenID Connect
	Issuer     string      // exactly as in the discovery document
	userInfo   string      // URL of the userinfo endpoint, if any
	revocation string      // URL (RFC 7009); if empty, refresh tokens are not revoked
	endpoint   oauth2.Endpoint
	algorithms []string
	product    string     // see resource.IdentityProvider.Product
	doc        *discovery // nil if there is no discovery document
	// secretInBody selects the client authentication method: client_secret_post if true, and otherwise
	// client_secret_basic. If eitherMethod is set, it is learned from the provider's responses. It is never
	// nil.
	secretInBody *atomic.Bool
	eitherMethod bool
	special      resource.Preset
	github       string         // base URL of GitHub's API; empty for other providers
	SAML         *saml.Provider // nil unless the provider uses SAML
	Attributes   resource.SAML
	sendsIss     bool // callbacks include the iss parameter (RFC 9207)
	prompts      []string
	Offline      bool // sign-ins request offline access
	fetched      time.Time

	background *http.Client  // for refreshes
	maxAge     time.Duration // see reauthenticationAge

	endSessionURL *url.URL // nil if the provider has no end_session_endpoint
	accountClaims []string // see resource.IdentityProvider.AccountClaims
	mfaClasses    []string // see resource.IdentityProvider.MFAACR
}

// failed is a cached discovery error.
type failed struct {
	digest string
	err    error
	until  time.Time
}

// providers discovers identity providers on first use and caches them.
type providers struct {
	now          func() time.Time
	extraTimeout time.Duration // added to request timeouts; nonzero only in tests
	flight       singleflight.Group

	mu     sync.Mutex
	known  map[string]*Provider // by name; guarded by mu
	failed map[string]failed    // by name; guarded by mu
}

func newProviders(now func() time.Time) *providers {
	return &providers{now: now, known: map[string]*Provider{}, failed: map[string]failed{}}
}

// SpecDigest returns a hash that identifies a version of a provider's configuration.
func SpecDigest(p *resource.IdentityProvider) string {
	spec, _ := json.Marshal(p.OIDC) // cannot fail: it holds only plain values
	if p.UsesSAML() {
		spec, _ = json.Marshal(p.SAML)
	}
	signals, _ := json.Marshal(p.SharedSignals)
	sum := sha256.Sum256(slices.Concat([]byte(strings.Join(p.MFAACR, " ")), spec, []byte(p.Preset), signals,
		[]byte(strings.Join(p.AccountClaims(), "\n"))))
	return hex.EncodeToString(sum[:])
}

// get returns the provider for p, running discovery if necessary. It returns Unavailable if the provider does
// not respond or its response is invalid.
func (ps *providers) get(ctx context.Context, p *resource.IdentityProvider) (*Provider, error) {
	return ps.getFresh(ctx, p, rediscoverEach)
}

// cached returns the provider if it was ever discovered with this configuration, and otherwise nil.
func (ps *providers) cached(p *resource.IdentityProvider) *Provider {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if known := ps.known[p.Name]; known != nil && known.Digest == SpecDigest(p) {
		return known
	}
	return nil
}

// getFresh is like get, but repeats discovery if the cached provider is older than maxAge.
func (ps *providers) getFresh(
	ctx context.Context, p *resource.IdentityProvider, maxAge time.Duration,
) (*Provider, error) {
	digest, now := SpecDigest(p), ps.now()
	ps.mu.Lock()
	known, lastFailure := ps.known[p.Name], ps.failed[p.Name]
	ps.mu.Unlock()

	if known != nil && known.Digest != digest {
		known = nil
	}
	if known != nil && clock.Elapsed(known.fetched, now) < maxAge {
		return known, nil
	}
	if lastFailure.digest == digest && now.Before(lastFailure.until) {
		return known.orElse(lastFailure.err)
	}

	// Concurrent requests share one discovery, so it must not be canceled with the request that started it.
	done := ps.flight.DoChan(p.Name+"/"+digest, func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), exchangeFor+ps.extraTimeout)
		defer cancel()
		found, err := discover(ctx, p, digest, ps)
		ps.mu.Lock()
		defer ps.mu.Unlock()
		if err != nil {
			err = fmt.Errorf("discover provider %s: %w", p.Name, err)
			ps.failed[p.Name] = failed{digest, err, ps.now().Add(failureFor)}
			return nil, err
		}
		delete(ps.failed, p.Name)
		if old := ps.known[p.Name]; old != nil {
			old.HTTP.CloseIdleConnections()
			old.background.CloseIdleConnections()
			if old.eitherMethod && found.eitherMethod {
				found.secretInBody = old.secretInBody
			}
		}
		found.fetched, found.accountClaims, found.mfaClasses = ps.now(), p.AccountClaims(), p.MFAACR
		found.background = fetch.ForBackground(found.HTTP, refreshFor+ps.extraTimeout)
		ps.known[p.Name] = found
		return found, nil
	})

	select {
	case <-ctx.Done():
		return known.orElse(fault.New(fault.Unavailable, "discover provider %s: %w", p.Name, context.Cause(ctx)))
	case result := <-done:
		if result.Err != nil {
			return known.orElse(result.Err)
		}
		return result.Val.(*Provider), nil
	}
}

// orElse returns the previously discovered provider p as a fallback after a failed discovery, or err if p is
// nil.
func (p *Provider) orElse(err error) (*Provider, error) {
	if p == nil {
		return nil, err
	}
	return p, nil
}

func discover(
	ctx context.Context, p *resource.IdentityProvider, digest string, ps *providers,
) (*Provider, error) {
	client, err := fetch.NewClient(cmp.Or(p.OIDC.CA, p.SAML.CA), ps.extraTimeout)
	if err != nil {
		return nil, err
	}

	if p.UsesSAML() {
		return discoverSAML(ctx, p, digest, client)
	}
	if p.Preset == resource.GitHub {
		return newGitHub(p, digest, client), nil
	}

	doc, err := fetchDiscovery(ctx, client, p.OIDC.Issuer)
	if err != nil {
		return nil, err
	}
	out := &Provider{Name: p.Name, Digest: digest, OIDC: p.OIDC, HTTP: client, Issuer: doc.Issuer,
		Keys:     jwks.New(jwks.Config{Client: client, URL: doc.JWKS, Now: ps.now}),
		endpoint: oauth2.Endpoint{AuthURL: doc.Authorization, TokenURL: doc.Token},
		special:  p.Special(), sendsIss: doc.SendsIss, prompts: doc.Prompts,
		product: p.Product(), doc: doc, secretInBody: &atomic.Bool{}}
	out.Offline = p.AsksOffline() &&
		(p.OIDC.AccessType != "" || slices.Contains(doc.Scopes, oidc.ScopeOfflineAccess))

	if out.product == "" && strings.HasSuffix(doc.Authorization, "/api/oidc/authorization") {
		out.product = resource.Authelia
	}
	if ignoresSelectAccount(out.product, doc.Authorization) {
		out.prompts = []string{PromptLogin}
	}
	out.maxAge = out.reauthenticationAge(ctx)
	switch out.product {
	case resource.Google:
		out.special.OneGrant = true
	case resource.Dex:
		// Request a refresh token only for sign-ins that store it. Dex replaces a user's refresh token when it
		// issues another, so a console sign-in would otherwise invalidate the stored token.
		out.Offline = out.Offline || slices.Contains(p.OIDC.Scopes, oidc.ScopeOfflineAccess)
		out.OIDC.Scopes = slices.DeleteFunc(slices.Clone(p.OIDC.Scopes),
			func(s string) bool { return s == oidc.ScopeOfflineAccess })
	case resource.Keycloak: // Keycloak's offline tokens survive a sign-out at Keycloak
		out.special.OneGrant = out.special.OneGrant && !out.Offline
	}

	if fetch.HTTPS(doc.UserInfo) != nil {
		out.userInfo = doc.UserInfo
	}
	if fetch.HTTPS(doc.Revocation) != nil && !out.special.OneGrant {
		out.revocation = doc.Revocation
	}
	if doc.EndSession == "" && out.special.SignOut != "" {
		doc.EndSession = strings.TrimSuffix(doc.Issuer, "/") + "/" + out.special.SignOut
	}
	out.endSessionURL = fetch.HTTPS(doc.EndSession)

	if doc.Scopes != nil && !slices.Contains(doc.Scopes, "groups") {
		out.special.Scopes = slices.DeleteFunc(slices.Clone(out.special.Scopes),
			func(s string) bool { return s == "groups" })
	}
	for _, a := range doc.Algorithms {
		if slices.Contains(SigningAlgorithms, a) {
			out.algorithms = append(out.algorithms, a)
		}
	}
	if len(out.algorithms) == 0 {
		out.algorithms = []string{oidc.RS256} // every provider must support it (OpenID Connect Core 1.0 §15.1)
	}

	listed := func(method string) bool {
		return doc.AuthMethods == nil || slices.Contains(doc.AuthMethods, method)
	}
	basic := p.OIDC.ClientSecret.Secret != "" && listed("client_secret_basic")
	out.secretInBody.Store(!basic)
	out.eitherMethod = basic && listed("client_secret_post")
	return out, nil
}

// SharesRefreshToken reports whether a new refresh token replaces the token of the user's other sign-ins.
func (p *Provider) SharesRefreshToken() bool { return p.product == resource.Dex }

// Online returns a copy of the provider that does not request offline access.
func (p *Provider) Online() *Provider {
	online := *p
	online.Offline = false
	return &online
}

// oauth returns the provider's oauth2.Config.
func (p *Provider) oauth(secret, redirect string) *oauth2.Config {
	scopes := p.OIDC.Scopes
	if len(scopes) == 0 {
		scopes = p.special.Scopes
	}
	if len(scopes) == 0 {
		scopes = []string{oidc.ScopeOpenID, oidc.ScopeEmail, oidc.ScopeProfile}
		if p.OIDC.MicrosoftGraph != "" {
			scopes = append(scopes, "User.Read") // required by getMemberObjects
		}
	}
	if p.Offline && p.product != resource.Google && !slices.Contains(scopes, oidc.ScopeOfflineAccess) {
		scopes = append(slices.Clone(scopes), oidc.ScopeOfflineAccess)
	}
	return &oauth2.Config{ClientID: p.OIDC.ClientID, ClientSecret: secret, Endpoint: p.endpoint,
		RedirectURL: redirect, Scopes: scopes}
}
