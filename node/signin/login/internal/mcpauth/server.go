// Package mcpauth is the OAuth authorization server for MCP clients. It asks the user for consent, issues
// access tokens for one route, and lets users and clients end a consent. See docs/decisions/0060.
//
// The leader stores consents and rotates refresh tokens, so any proxy can serve any step. Package
// node/signin/oauth parses and formats the protocol's messages.
package mcpauth

import (
	"context"
	"net/http"
	"strings"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/internal/ratelimit"
	requesttarget "github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/failurelimit"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/oauth"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// These constants limit how often the MCP clients of one sign-in can get tokens from one node, because each
// token causes a write at the leader.
const (
	grantEach  = time.Second
	grantBurst = 60
)

const (
	leaderTimeout = 5 * time.Second
	bodyTimeout   = 5 * time.Second
)

// Config configures a Server. See login.Config for the fields that have no comment.
type Config struct {
	Grants interface {
		UseGrant(ctx context.Context, req *iapmeshv1.UseGrantRequest) (*iapmeshv1.UseGrantResponse, error)
	}
	Consents interface {
		ListConsents(context.Context, *iapmeshv1.ListConsentsRequest) (*iapmeshv1.ListConsentsResponse, error)
	}
	Outbox    *outbox.Outbox
	Documents *http.Client

	// Mint issues a token for an existing sign-in, unless a sign-out for it is queued.
	Mint func(*state.View, session.Grant) (string, *session.Session, error)
	// AwaitLeader returns nil once the leader knows the sign-in. key is the secret in its renewal cookie.
	AwaitLeader func(r *web.Request, s *session.Session, key string) error
}

// Server is the authorization server of one proxy. It is safe for concurrent use.
type Server struct {
	cfg          Config
	consentCalls ratelimit.Limiter    // keyed by user or address; see endConsent
	failedGrants failurelimit.Limiter // see useGrant
	granted      ratelimit.Limiter    // keyed by session ID
}

// New returns a Server.
func New(cfg Config) *Server {
	return &Server{
		cfg:          cfg,
		consentCalls: ratelimit.Limiter{Rate: rate.Every(grantEach), Burst: grantBurst},
		granted:      ratelimit.Limiter{Rate: rate.Every(grantEach), Burst: grantBurst},
	}
}

// handler serves one request.
type handler struct {
	*Server
	*web.Request
}

// Serve serves the OAuth endpoints and pages. handled is false if the request is for something else.
func (s *Server) Serve(r *web.Request) (handled bool, err error) {
	h := &handler{s, r}
	c, path, method := h.View.Config, h.HTTP.URL.Path, h.HTTP.Method
	described := requesttarget.IsMCPMetadata(c, h.Host, path)

	switch {
	case h.cfg.Grants == nil:
		return false, nil
	case strings.HasPrefix(path, web.PathConsent) && h.Host == h.Settings.SignInHost &&
		(method == http.MethodGet || method == http.MethodPost):
		return true, h.consent()
	case path == web.PathClients && h.Host == h.Settings.SignInHost && h.cfg.Consents != nil &&
		(method == http.MethodGet || method == http.MethodPost):
		return true, h.clients()
	case !described && (!strings.HasPrefix(path, oauth.Prefix) || !requesttarget.HasMCP(c, h.Host)):
		return false, nil
	case method == http.MethodOptions:
		oauth.Preflight(h.Writer)
	case described && (method == http.MethodGet || method == http.MethodHead):
		oauth.Describe(h.Writer, h.HTTP, c, h.Host, h.Port)
	case path == oauth.PathAuthorize && method == http.MethodGet:
		return true, h.consent()
	case path == oauth.PathRegister && method == http.MethodPost:
		h.limitBodyTime()
		if err := oauth.Register(h.Writer, h.HTTP, c, h.Host); err != nil {
			h.RecordFailure(web.Failure{Status: http.StatusBadRequest, Err: err})
		}
	case path == oauth.PathRevoke && method == http.MethodPost && h.cfg.Consents != nil:
		h.limitBodyTime()
		h.revokeToken()
	case path == oauth.PathToken && method == http.MethodPost:
		h.limitBodyTime()
		h.accessToken()
	default:
		return false, nil
	}
	return true, nil
}

// limitBodyTime sets a read deadline, so that unauthenticated clients cannot hold a request open.
func (h *handler) limitBodyTime() {
	_ = http.NewResponseController(h.Writer).SetReadDeadline(time.Now().Add(bodyTimeout)) // best effort
}
