// Package idp is the development OpenID provider. It implements OpenID Connect Core 1.0 with zitadel/oidc,
// for a few users and one confidential client. All state is in memory, except for the signing key and
// generated passwords.
//
// It behaves like a production provider wherever that matters to iapmesh:
//
//   - It uses the authorization code flow with PKCE (S256 required), short-lived single-use codes and exact
//     redirect URIs.
//   - It keeps its own session and supports sign-out. A second sign-in shows no form unless prompt=login or
//     max_age requires one, and prompt=select_account lets the user continue or switch accounts.
//   - Like Entra ID, it omits the groups from the tokens of users who are in more than 200, and lists them
//     through Microsoft Graph's getMemberObjects instead.
//
// The provider is for development and tests, and should be reachable only from 127.0.0.1. The caller must
// serve its Handler over TLS. MFA is only simulated; see StepUp.
package idp

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/zitadel/oidc/v3/pkg/oidc"
	"github.com/zitadel/oidc/v3/pkg/op"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Config configures a Provider. Issuer, ClientID and ClientSecret are required. At least one redirect URI
// must be given in RedirectURIs or added later with AllowRedirect.
type Config struct {
	Issuer       string   // https://127.0.0.1:port, so open the listener first
	Users        []User   // DefaultUsers() if empty; a missing password is generated
	ClientID     string   //
	ClientSecret string   //
	RedirectURIs []string // matched exactly, including port and query
	// PostLogoutRedirectURIs lists where end_session may redirect, in addition to the root of each redirect
	// URI's origin.
	PostLogoutRedirectURIs []string
	// Dir is where the signing key and generated passwords are stored, with mode 0600. If empty, they are kept
	// only in memory.
	Dir string
	// SessionLifetime is how long a sign-in is remembered. The default is 15 minutes. A negative value disables
	// sessions.
	SessionLifetime time.Duration
	// LeanTokens omits all user claims but the subject from ID tokens, as many providers do. The userinfo
	// endpoint still returns them.
	LeanTokens bool
	Logger     *slog.Logger
	Now        func() time.Time // clock for codes and sessions; tokens use the system time
}

// Provider is a development OpenID provider. Its methods may be called concurrently.
type Provider struct {
	issuer  string
	users   []User
	store   *storage
	op      *op.Provider
	handler http.Handler
	log     *slog.Logger
	now     func() time.Time
}

// New creates a provider. It returns Invalid if the configuration is wrong.
func New(c Config) (*Provider, error) {
	fallback.Logger(&c.Logger)
	fallback.Clock(&c.Now)
	c.SessionLifetime = cmp.Or(c.SessionLifetime, 15*time.Minute)

	issuer, err := url.Parse(c.Issuer)
	if err != nil || issuer.Scheme != "https" || issuer.Host == "" || issuer.Path != "" {
		return nil, fault.New(fault.Invalid, "development provider: issuer %q: must have the form "+
			"https://host:port", c.Issuer)
	}
	if c.ClientID == "" || c.ClientSecret == "" {
		return nil, fault.New(fault.Invalid, "development provider: client id and secret are required")
	}

	kept, err := openKept(c.Dir)
	if err != nil {
		return nil, fmt.Errorf("development provider: %w", err)
	}
	users, err := completeUsers(c.Users, kept)
	if err != nil {
		return nil, fmt.Errorf("development provider: %w", err)
	}
	if err := kept.save(c.Dir); err != nil {
		return nil, fmt.Errorf("development provider: %w", err)
	}

	store := newStorage(c, users, kept.key)
	for _, uri := range c.RedirectURIs {
		if err := store.client.allow(uri); err != nil {
			return nil, fmt.Errorf("development provider: %w", err)
		}
	}

	p := &Provider{issuer: c.Issuer, users: users, store: store, log: c.Logger, now: c.Now}
	config := &op.Config{
		CryptoKeyId:              "dev",
		CodeMethodS256:           true,
		AuthMethodPost:           true,
		GrantTypeRefreshToken:    true,
		DefaultLogoutRedirectURI: c.Issuer + "/signed_out",
		SupportedScopes: []string{oidc.ScopeOpenID, oidc.ScopeEmail, oidc.ScopeProfile, scopeGroups,
			oidc.ScopeOfflineAccess},
		SupportedClaims: []string{"sub", "aud", "exp", "iat", "iss", "auth_time", "nonce", "amr", "azp", "at_hash",
			"c_hash",
			"email", "email_verified", "name", "preferred_username", "groups"},
	}
	// This never fails. The key is not saved, so codes and access tokens do not survive a restart.
	_, _ = rand.Read(config.CryptoKey[:])
	if p.op, err = op.NewProvider(config, store, op.StaticIssuer(c.Issuer),
		op.WithCORSOptions(nil)); err != nil {
		return nil, fault.New(fault.Invalid, "development provider: %w", err)
	}

	p.handler = p.routes()
	return p, nil
}

// Handler returns the provider's HTTP handler, which must be served at the root of the issuer URL.
func (p *Provider) Handler() http.Handler { return p.handler }

// Issuer returns the provider's issuer URL.
func (p *Provider) Issuer() string { return p.issuer }

// Users returns the users, including their passwords, for display when the development mesh starts.
func (p *Provider) Users() []User { return slices.Clone(p.users) }

// AllowRedirect adds a redirect URI of the client, for listeners that open after the provider.
func (p *Provider) AllowRedirect(uri string) error { return p.store.client.allow(uri) }

// EndSessions ends all sessions at the provider, so that every user's next sign-in shows the form.
func (p *Provider) EndSessions() { p.store.endSessions("") }

func (p *Provider) routes() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", p.home)
	mux.HandleFunc("GET "+loginPath, p.showLogin)
	mux.HandleFunc("POST "+loginPath, p.submitLogin)
	mux.HandleFunc("GET /signed_out", p.signedOut)
	mux.HandleFunc("/end_session", p.endSession)
	mux.HandleFunc("POST "+memberObjectsPath, p.memberObjects)

	// Override the library's endpoints, which advertise features that the storage does not support.
	mux.HandleFunc("GET /.well-known/openid-configuration", p.discovery)
	mux.Handle("/device_authorization", http.NotFoundHandler())
	mux.Handle("/", p.op)

	// Prevent login CSRF: a cross-site form could sign a visitor in as the attacker.
	guard := http.NewCrossOriginProtection()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Body = http.MaxBytesReader(w, r.Body, 64<<10)
		if r.URL.Path == loginPath {
			guard.Handler(mux).ServeHTTP(w, r)
			return
		}
		mux.ServeHTTP(w, r)
	})
}

// discovery serves the discovery document. It removes the flows that the library advertises but that this
// provider's client may not use.
func (p *Provider) discovery(w http.ResponseWriter, r *http.Request) {
	doc := op.CreateDiscoveryConfig(op.ContextWithIssuer(r.Context(), p.issuer), p.op, p.store)
	doc.ResponseTypesSupported = []string{string(oidc.ResponseTypeCode)}
	doc.GrantTypesSupported = []oidc.GrantType{oidc.GrantTypeCode, oidc.GrantTypeRefreshToken}
	doc.DeviceAuthorizationEndpoint = ""
	doc.ACRValuesSupported = []string{MultiFactor}
	body, err := json.Marshal(doc)
	if err != nil {
		http.Error(w, "render discovery document", http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write(body) // fails only if the client has disconnected
}
