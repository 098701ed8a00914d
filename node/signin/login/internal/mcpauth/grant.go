package mcpauth

import (
	"context"
	"crypto/rand"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/oauth"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// accessToken serves the token endpoint. It ignores cookies. A client that receives invalid_grant discards
// its refresh token, so errors that may be temporary get status 503, or 429 for a rate limit.
func (h *handler) accessToken() {
	req, refusal := oauth.ParseTokenRequest(h.Writer, h.HTTP, h.View.Config, h.Host)
	if refusal != nil {
		h.refuseToken(http.StatusBadRequest, refusal, refusal)
		return
	}

	tokens, err := h.exchange(req)
	switch {
	case err == nil:
		oauth.Write(h.Writer, http.StatusOK, tokens)
	case fault.Is(err, fault.Unauthenticated):
		h.refuseToken(http.StatusBadRequest,
			oauth.InvalidGrant("it has expired or was used before, or the sign-in has ended"), err)
	default:
		status := http.StatusServiceUnavailable
		if fault.Is(err, fault.Exhausted) {
			status = http.StatusTooManyRequests
		}
		h.Writer.Header().Set("Retry-After", "5")
		h.refuseToken(status, &oauth.Error{Code: "temporarily_unavailable",
			Description: "try again in a few seconds"}, err)
	}
}

func (h *handler) refuseToken(status int, answer *oauth.Error, cause error) {
	if !h.Recorded {
		h.RecordFailure(web.Failure{Status: status, Err: cause})
	}
	oauth.Write(h.Writer, status, answer)
}

// exchange asks the leader to rotate the grant, and mints the access token.
func (h *handler) exchange(req *oauth.TokenRequest) (*oauth.Tokens, error) {
	if own := h.View.Keyring.Nodes[h.Node]; own == nil || !h.View.Selects(own, req.Route) {
		return nil, fault.New(fault.Unavailable, "this node does not serve route %s", req.Route.Name)
	}

	// A code with a device must be redeemed from the user's network. Otherwise an attacker could trick the user
	// into copying the URL with the code, and use it on another computer.
	if from := req.Says.DeviceNetwork; from != "" && req.Says.Counter == 0 && from != h.network() {
		return nil, fault.New(fault.Unauthenticated, "the code is for a managed device at %.60q, not at %s", from,
			h.network())
	}

	resp, err := h.useGrant(req)
	if err != nil {
		return nil, err
	}

	if latest := h.Views.Load(); latest != nil && !latest.Revision.Before(h.View.Revision) {
		h.View = latest
	}

	in := resp.GetSession()
	h.Who = signins.IdentityOf(in.GetIdentity())
	if req.Says.DeviceNetwork == "" {
		h.Who.Device = nil
	}
	switch {
	case resp.RefreshToken == "":
		return nil, h.recordReuse(req)
	case h.View.Keyring.Nodes[in.GetNodeId()] == nil:
		return nil, fault.New(fault.Unavailable, "this node does not know yet the node where the user signed in")
	case !h.CoversRoutes(h.View, in.NodeId):
		return nil, fault.New(fault.Unauthenticated, "the user signed in at a node with fewer routes")
	}

	token, s, err := h.cfg.Mint(h.View, session.Grant{
		Identity: h.Who, ID: req.Says.SessionId, Host: h.Host, Minted: state.RevisionOf(in.Revision),
		SignedInAt: state.Time(in.SignedInAt), CheckedAt: state.Time(in.CheckedAt), Unchecked: in.Unchecked,
		Client: req.Name(), Route: req.Route.Name, Consent: signins.ConsentID(req.Says.SessionId, req.Says.GrantId),
	})
	// Reject an unusable token now. Otherwise the client would keep refreshing when it needs a new sign-in.
	if err == nil {
		_, err = h.Verifier.VerifyBearer(h.View, req.Route, token)
	}
	if err == nil && h.clientNeedsSignIn(h.View, s, req.Route, !in.NoRefreshToken) {
		err = fault.New(fault.Unauthenticated, "the policies use a group that only a new sign-in can look up")
	}
	if fault.Is(err, fault.Denied) { // the user is blocked, or the route no longer names their provider
		return nil, fault.Wrap(fault.Unauthenticated, err)
	} else if err != nil {
		return nil, err
	}

	if err := h.Record(h.grantRecord(s, req.Says, req.Type)); err != nil {
		return nil, err
	}
	return &oauth.Tokens{Access: token, Type: "Bearer", Refresh: resp.RefreshToken,
		ExpiresIn: int64(s.Expires.Sub(s.IssuedAt) / time.Second)}, nil
}

// network returns the client's IPv4 address or IPv6 network.
func (h *handler) network() string { return ratelimit.Network(h.ClientIP(h.HTTP, h.View)).String() }

// useGrant redeems a code or refresh token at the leader. Anyone can forge a token that names any session, so
// failures count against the client address's limit, and only successes count against the sign-in's limit.
func (h *handler) useGrant(req *oauth.TokenRequest) (*iapmeshv1.UseGrantResponse, error) {
	id := req.Says.SessionId
	finish := h.failedGrants.Begin(h.network(), h.Now)
	if finish == nil {
		return nil, fault.New(fault.Exhausted, "too many requests for tokens from this address have failed")
	}

	if !h.granted.Allow(id, h.Now()) {
		finish(nil)
		return nil, fault.New(fault.Exhausted, "the MCP clients of a sign-in ask for tokens too often")
	}

	ctx, cancel := context.WithTimeout(h.HTTP.Context(), leaderTimeout)
	defer cancel()
	resp, err := h.cfg.Grants.UseGrant(ctx, &iapmeshv1.UseGrantRequest{Token: req.Token, Attempt: rand.Text(),
		Client: req.Name()})
	finish(err)
	if err != nil {
		h.granted.Refund(id, h.Now())
		return nil, err
	}
	return resp, nil
}

// recordReuse records that a grant was ended because its token was used twice, which may indicate theft. It
// returns the error for the client.
func (h *handler) recordReuse(req *oauth.TokenRequest) error {
	r := h.grantRecord(&session.Session{Identity: h.Who, ID: req.Says.SessionId}, req.Says, req.Type)
	r.Decision, r.Status, r.Detail[diag.DetailCause] = audit.Deny, http.StatusBadRequest, diag.CauseOther
	r.Reason = "a code or refresh token was used twice, so its grant has ended"
	h.Recorded = h.Record(r) == nil
	return fault.New(fault.Unauthenticated, "%s", r.Reason)
}

// grantRecord returns the audit record for one step of a grant: the consent, or the use of a code or refresh
// token.
func (h *handler) grantRecord(s *session.Session, claims *iapmeshv1.GrantToken, step string) *audit.Record {
	r := h.NewRecord(audit.KindSignIn, audit.Allow, s.Identity, map[string]string{
		"provider": s.Identity.Provider(), "by": "mcp " + step, "target": claims.Host, "grant": claims.GrantId,
		"client":       oauth.Client{ID: claims.ClientId, RedirectURI: claims.RedirectUri}.Name(),
		"redirect_uri": claims.RedirectUri, "consent": signins.ConsentID(claims.SessionId, claims.GrantId),
	})
	r.Route = claims.Route
	h.SetSession(r, s)
	return r
}

// clientNeedsSignIn reports whether an MCP client must sign in again because refreshing its token would never
// fetch the groups that its route's policies use. refreshable is true if the leader can query the provider.
func (h *handler) clientNeedsSignIn(
	view *state.View, s *session.Session, route *resource.Route, refreshable bool,
) bool {
	return !refreshable && stalegroups.AtRoute(view, &s.Identity, route, h.Now())
}
