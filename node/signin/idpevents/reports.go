package idpevents

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/token/jwks"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/internal/seen"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	maxReport       = 64 << 10         // maximum token size in bytes
	logoutLife      = 10 * time.Minute // lifetime of a logout token without an exp claim
	maxReports      = 100_000          // number of report IDs remembered to detect duplicates
	minFrontSession = 16               // characters; a shorter session ID could be guessed
	reasonSignedOut = "signed out at the identity provider"
	eventLogout     = "http://schemas.openid.net/event/backchannel-logout"
)

// Constants that proxies use to forward reports.
const (
	PathSAMLSignOut = "/saml_sign_out" // relative to /<provider>
	HeaderPort      = "X-Port"         // the port that the browser used
	HeaderReceived  = "X-Received"     // when the proxy received a queued request, in Unix seconds
	RetryAfter      = "10"             // seconds after which a provider should retry a report

	// HeaderBrowserSession holds the latest saml.Session, as JSON, of the browser that delivered a SAML logout.
	HeaderBrowserSession = "X-Browser-Session"
)

// views provides the latest view of the mesh. It is implemented by state.Source.
type views interface {
	Load() *state.View
}

// SignIns ends the sessions of users that a provider identifies. It is implemented by signins.SignIns.
type SignIns interface {
	EndSessions(ctx context.Context, provider string, who signins.Who, reason string) error
	// EndLateSignIns ends the sign-ins under these names that have not reached the leader yet.
	EndLateSignIns(ctx context.Context, provider string, names ...string) error
	// Users returns the signed-in users who have one of the given names at the provider.
	Users(ctx context.Context, provider string, names ...string) ([]string, error)
	// BelongElsewhere reports whether any of the provider's sessions belongs to another user or browser than
	// the session own.
	BelongElsewhere(ctx context.Context, provider string, sessions []string, own string) (bool, error)
}

// Config configures Reports. Fields are required unless noted otherwise.
type Config struct {
	Client     *idpclient.Client // provides the identity providers and their secrets
	Views      views
	SignIns    SignIns
	Logger     *slog.Logger
	Registerer prometheus.Registerer // if nil, no metrics are registered
	Now        func() time.Time
	Leading    func() bool // reports whether this node is the leader
}

// Reports handles notifications from identity providers, such as that a user signed out or an account was
// disabled. Proxies forward them to the leader, which runs this handler.
type Reports struct {
	Config
	seen    *seen.Set
	senders senders
	counts  *prometheus.CounterVec
	quiet   *slog.Logger // limits repeated failures
}

// New returns a new Reports handler.
func New(cfg Config) *Reports {
	fallback.Logger(&cfg.Logger)

	return &Reports{Config: cfg,
		seen: seen.New(maxReports), quiet: retrylog.Limit(cfg.Logger),
		counts: promauto.With(cfg.Registerer).NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_identity_provider_reports_total",
			Help: "Identity provider notifications that users signed out or were disabled, handled by this node as " +
				"leader, by provider, kind (backchannel_logout, frontchannel_logout, saml_sign_out, shared_signal, " +
				"scim) and result: ok, refused, limited (too many at once), failed (must be retried).",
		}, []string{"provider", "kind", "result"})}
}

// Handle registers the report endpoints on mux, under /<provider>/.
func (rs *Reports) Handle(mux *http.ServeMux) {
	mux.HandleFunc("POST /{provider}/backchannel_logout", rs.backChannelLogout)
	mux.HandleFunc("GET /{provider}/frontchannel_logout", rs.frontChannelLogout)
	mux.HandleFunc("GET /{provider}"+PathSAMLSignOut, rs.signOutSAML)
	mux.HandleFunc("POST /{provider}"+PathSAMLSignOut, rs.signOutSAML)
	rs.handleAccountReports(mux)
}

// handleAccountReports registers the endpoints for shared signals and SCIM.
func (rs *Reports) handleAccountReports(mux *http.ServeMux) {
	mux.HandleFunc("POST /{provider}/events", rs.receiveSignal)
	mux.HandleFunc("/{provider}/scim/v2/{kind}", rs.scim)
	mux.HandleFunc("/{provider}/scim/v2/{kind}/{id}", rs.scim)
}

// frontChannelLogout ends the sessions that originated from one provider session (OpenID Connect
// Front-Channel Logout 1.0 §2). The provider loads this URL in a frame, so browsers do not send the mesh's
// cookies. The endpoint is protected only by the unguessable session ID.
func (rs *Reports) frontChannelLogout(w http.ResponseWriter, r *http.Request) {
	provider, query := r.PathValue("provider"), r.URL.Query()
	p, err := rs.openID(r.Context(), provider)
	if err == nil {
		_, ours := p.Issued(query.Get("iss"))
		if query.Has("iss") && !ours || len(query.Get("sid")) < minFrontSession {
			err = fault.New(fault.Invalid, "iss must be the provider's issuer, and sid must have at least "+
				"%d characters", minFrontSession)
		}
	}
	if err == nil {
		err = rs.SignIns.EndSessions(r.Context(), provider, signins.Who{Session: query.Get("sid")}, reasonSignedOut)
	}
	w.Header().Set("Cache-Control", "no-store")
	w.WriteHeader(rs.outcome(r.Context(), provider, "frontchannel_logout", err))
}

// backChannelLogout ends the sessions identified by a logout token (OpenID Connect Back-Channel Logout 1.0
// §2.5).
func (rs *Reports) backChannelLogout(w http.ResponseWriter, r *http.Request) {
	provider := r.PathValue("provider")
	err := rs.logOut(r.Context(), provider, r.PostFormValue("logout_token"), rs.receivedAt(r))
	w.Header().Set("Cache-Control", "no-store")
	if status := rs.outcome(r.Context(), provider, "backchannel_logout", err); err != nil {
		writeError(w, status, map[string]string{"error": "invalid_request", "error_description": err.Error()})
	}
}

// outcome counts and logs the result of a report, and returns the HTTP status for the provider.
func (rs *Reports) outcome(ctx context.Context, provider, kind string, err error) int {
	result, status := "ok", http.StatusOK
	switch {
	case err == nil:
	case fault.Is(err, fault.Exhausted):
		result, status = "limited", http.StatusTooManyRequests
	case fault.Is(err, fault.Unauthenticated), fault.Is(err, fault.Invalid):
		result, status = "refused", http.StatusBadRequest
	default:
		result, status = "failed", http.StatusServiceUnavailable
	}

	if view := rs.Views.Load(); view == nil || view.Config.Providers[provider] == nil {
		provider = "unknown" // a compromised proxy could otherwise create unlimited label values
	}
	rs.counts.WithLabelValues(provider, kind, result).Inc()

	// Anyone can send reports without a valid signature or token, so do not let those fill the log.
	if err != nil && !fault.Is(err, fault.Invalid) && !errors.Is(err, jwks.ErrSignature) &&
		!errors.Is(err, errSender) && !saml.WrongKey(err) {
		rs.quiet.WarnContext(ctx, "cannot process a notification from an identity provider", "provider", provider,
			"kind", kind, "result", result, "error", err)
	}
	return status
}

// writeError writes an error response. If the report might succeed later, it also sets Retry-After.
func writeError(w http.ResponseWriter, status int, body map[string]string) {
	if status != http.StatusBadRequest {
		w.Header().Set("Retry-After", RetryAfter)
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(body)
}

func (rs *Reports) lookupSender(ctx context.Context, provider string) (*sender, error) {
	view := rs.Views.Load()
	if view == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	spec := view.Config.Providers[provider]
	if spec == nil {
		return nil, fault.New(fault.Invalid, "there is no identity provider with this name")
	}
	p, err := rs.Client.Provider(ctx, spec)
	if err != nil {
		return nil, err
	}
	return rs.sender(spec, p), nil
}

// openID is like lookupSender, but requires a provider that uses OpenID Connect.
func (rs *Reports) openID(ctx context.Context, provider string) (*sender, error) {
	p, err := rs.lookupSender(ctx, provider)
	if err == nil && p.Keys == nil {
		err = fault.New(fault.Invalid, "identity provider %s does not use OpenID Connect", provider)
	}
	return p, err
}

func (rs *Reports) logOut(ctx context.Context, provider, raw string, received time.Time) error {
	p, err := rs.openID(ctx, provider)
	if err != nil {
		return err
	}
	token, err := readReport(ctx, p.Keys, raw, received)
	if err != nil {
		return err
	}
	who, err := p.loggedOut(token, received)
	if err != nil {
		return err
	}
	return rs.once(provider, token, func() error {
		return rs.SignIns.EndSessions(ctx, provider, who, reasonSignedOut)
	})
}

// receivedAt returns the time at which to validate a report. A report can expire within minutes, but may have
// waited longer in a proxy's outbox. The header is trustworthy because proxies do not forward it from
// clients.
func (rs *Reports) receivedAt(r *http.Request) time.Time {
	now := rs.Now()
	seconds, err := strconv.ParseInt(r.Header.Get(HeaderReceived), 10, 64)
	received := time.Unix(seconds, 0)
	if err != nil || received.After(now) || now.Sub(received) > keyring.MaxSession {
		return now
	}
	return received
}

// usersToEnd calls EndLateSignIns for the given names, and returns the matching users who are signed in.
func (rs *Reports) usersToEnd(ctx context.Context, provider string, names []string) ([]string, error) {
	if len(names) == 0 {
		return nil, nil
	}
	if err := rs.SignIns.EndLateSignIns(ctx, provider, names...); err != nil {
		return nil, err
	}
	return rs.SignIns.Users(ctx, provider, names...)
}

// once calls f unless it has already succeeded for this token. A duplicate token is not an error.
func (rs *Reports) once(provider string, token *report, f func() error) error {
	id, now := provider+" "+token.id, rs.Now()
	if rs.seen.Has(id, now) {
		return nil
	}
	if err := f(); err != nil {
		return err
	}
	_ = rs.seen.Add(id, now, keyring.MaxSession) // if the set is full, a duplicate ends the sessions again
	return nil
}

// report is a verified security event token (RFC 8417), such as a logout token.
type report struct {
	claims   idpclient.Claims
	id       string // the jti claim
	audience []string
	events   map[string]idpclient.Claims
	issued   time.Time
}

// readReport verifies a token's signature and timestamps. The caller must verify the issuer and audience.
func readReport(ctx context.Context, keys *jwks.Cache, raw string, now time.Time) (*report, error) {
	if raw == "" || len(raw) > maxReport {
		return nil, fault.New(fault.Invalid, "the token has %d bytes, must have 1 to %d", len(raw), maxReport)
	}
	payload, err := keys.VerifyCompact(ctx, raw, jwks.Limited)
	if err != nil {
		return nil, err
	}
	return parseReport(payload, now)
}

func parseReport(payload []byte, now time.Time) (*report, error) {
	c, err := idpclient.ParseClaims(payload)
	if err != nil {
		return nil, err
	}

	t := &report{claims: c, id: c.Text("jti"), audience: []string{c.Text("aud")},
		events: map[string]idpclient.Claims{}}
	var events map[string]json.RawMessage
	_ = json.Unmarshal(c["events"], &events) // on error, there are no events
	for name, raw := range events {
		// Skip members that are not objects. For example, Keycloak adds "revoke_offline_access": true.
		var about idpclient.Claims
		if json.Unmarshal(raw, &about) == nil && about != nil {
			t.events[name] = about
		}
	}

	if len(t.events) == 0 {
		return nil, fault.New(fault.Unauthenticated, "claim events: must be an object with an event")
	}
	if t.audience[0] == "" && json.Unmarshal(c["aud"], &t.audience) != nil {
		return nil, fault.New(fault.Unauthenticated, "claim aud: must be a string or a list")
	}

	t.issued = c.Time("iat")
	switch _, ends := c["exp"]; {
	case ends && !now.Before(c.Time("exp").Add(keyring.Skew)):
		return nil, fault.New(fault.Unauthenticated, "the token has expired")
	case t.id == "" || len(t.id) > idpclient.MaxSubject:
		return nil, fault.New(fault.Unauthenticated, "claim jti: must have 1 to %d bytes", idpclient.MaxSubject)
	case t.issued.IsZero() || t.issued.After(now.Add(keyring.Skew)):
		return nil, fault.New(fault.Unauthenticated, "claim iat: must be in the past")
	}
	return t, nil
}

// loggedOut verifies the claims of a logout token, and returns the user or session that it identifies (OpenID
// Connect Back-Channel Logout 1.0 §2.6).
func (p *sender) loggedOut(t *report, now time.Time) (signins.Who, error) {
	var none signins.Who
	tenant, ours := p.Issued(t.claims.Text("iss"))
	who := signins.Who{Session: t.claims.Text("sid")}
	if sub := t.claims.Text("sub"); sub != "" {
		who.Subject = idpclient.OwnerOf(p.Name, tenant) + "/" + sub
	}

	_, ends := t.claims["exp"]
	switch _, nonce := t.claims["nonce"]; {
	case !ends && now.Sub(t.issued) > logoutLife:
		return none, fault.New(fault.Unauthenticated, "the token is from %s", phrase.Time(t.issued))
	case !ours:
		return none, fault.New(fault.Unauthenticated, "issuer %.200q, want %.200q", t.claims.Text("iss"), p.Issuer)
	case !slices.Contains(t.audience, p.OIDC.ClientID):
		return none, fault.New(fault.Unauthenticated, "the token is for another client")
	case t.events[eventLogout] == nil:
		return none, fault.New(fault.Unauthenticated, "the token is not a logout token")
	case nonce:
		return none, fault.New(fault.Unauthenticated, "a logout token must not have a nonce")
	case who == none:
		return none, fault.New(fault.Unauthenticated, "the token has neither sub nor sid")
	}
	return who, nil
}
