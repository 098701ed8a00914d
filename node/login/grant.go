package login

import (
	"context"
	"crypto/rand"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	requesttarget "github.com/iapmesh/iapmesh/internal/target"
	"github.com/iapmesh/iapmesh/node/internal/oauth"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// How often the MCP clients of one sign-in get tokens at one node. Each time, the leader writes.
const (
	grantEach  = time.Second
	grantBurst = 60
)

// grants is the leader's GrantService.
type grants interface {
	UseGrant(ctx context.Context, req *iapmeshv1.UseGrantRequest) (*iapmeshv1.UseGrantResponse, error)
}

// serveOAuth serves what MCP clients and their users ask for. handled is false if the request is for
// something else.
func (v *visit) serveOAuth() (handled bool, err error) {
	c, path, method := v.View.Config, v.HTTP.URL.Path, v.HTTP.Method
	described := requesttarget.IsMCPMetadata(c, v.Host, path)
	switch {
	case v.cfg.Grants == nil:
		return false, nil
	case strings.HasPrefix(path, web.PathConsent) && v.Host == v.Settings.SignInHost &&
		(method == http.MethodGet || method == http.MethodPost):
		return true, v.consent()
	case path == web.PathClients && v.Host == v.Settings.SignInHost && v.cfg.Consents != nil &&
		(method == http.MethodGet || method == http.MethodPost):
		return true, v.clients()
	case !described && (!strings.HasPrefix(path, oauth.Prefix) || !requesttarget.HasMCP(c, v.Host)):
		return false, nil
	case method == http.MethodOptions:
		oauth.Preflight(v.Writer)
	case described && (method == http.MethodGet || method == http.MethodHead):
		oauth.Describe(v.Writer, v.HTTP, c, v.Host, v.Port)
	case path == oauth.PathAuthorize && method == http.MethodGet:
		return true, v.consent()
	case path == oauth.PathRegister && method == http.MethodPost:
		v.limitBodyTime()
		if err := oauth.Register(v.Writer, v.HTTP, c, v.Host); err != nil {
			v.RecordFailure(web.Failure{Status: http.StatusBadRequest, Err: err})
		}
	case path == oauth.PathRevoke && method == http.MethodPost && v.cfg.Consents != nil:
		v.limitBodyTime()
		v.revokeToken()
	case path == oauth.PathToken && method == http.MethodPost:
		v.limitBodyTime()
		v.accessToken()
	default:
		return false, nil
	}
	return true, nil
}

// limitBodyTime keeps strangers from holding a request open.
func (v *visit) limitBodyTime() {
	_ = http.NewResponseController(v.Writer).SetReadDeadline(time.Now().Add(passOnFor)) // where it can
}

// accessToken is the token endpoint. It ignores cookies. A client that gets invalid_grant throws its refresh
// token away, so all that may pass is answered with 503.
func (v *visit) accessToken() {
	req, refusal := oauth.ParseTokenRequest(v.Writer, v.HTTP, v.View.Config, v.Host)
	if refusal != nil {
		v.refuseToken(http.StatusBadRequest, refusal, refusal)
		return
	}
	tokens, err := v.exchange(req)
	switch {
	case err == nil:
		oauth.Write(v.Writer, http.StatusOK, tokens)
	case fault.Is(err, fault.Unauthenticated):
		v.refuseToken(http.StatusBadRequest,
			oauth.InvalidGrant("it has expired or was used before, or the sign-in has ended"), err)
	default:
		status := http.StatusServiceUnavailable
		if fault.Is(err, fault.Exhausted) {
			status = http.StatusTooManyRequests
		}
		v.Writer.Header().Set(retryAfter, "5")
		v.refuseToken(status, &oauth.Error{Code: "temporarily_unavailable",
			Description: "try again in a few seconds"}, err)
	}
}

func (v *visit) refuseToken(status int, answer *oauth.Error, cause error) {
	if !v.Recorded {
		v.RecordFailure(web.Failure{Status: status, Err: cause})
	}
	oauth.Write(v.Writer, status, answer)
}

// exchange has the leader rotate the grant, and makes the access token.
func (v *visit) exchange(req *oauth.TokenRequest) (*oauth.Tokens, error) {
	if own := v.View.Keyring.Nodes[v.cfg.Node]; own == nil || !v.View.Selects(own, req.Route) {
		return nil, fault.New(fault.Unavailable, "this node does not serve route %s", req.Route.Name)
	}
	// The user could have been talked into copying the address with the code, for a client elsewhere.
	if from := req.Says.DeviceNetwork; from != "" && req.Says.Counter == 0 && from != v.network() {
		return nil, fault.New(fault.Unauthenticated, "the code is for a managed device at %.60q, not at %s", from,
			v.network())
	}
	resp, err := v.useGrant(req)
	if err != nil {
		return nil, err
	}
	if latest := v.cfg.Views.Load(); latest != nil && !latest.Revision.Before(v.View.Revision) {
		v.View = latest
	}
	in := resp.GetSession()
	v.Who = signins.IdentityOf(in.GetIdentity())
	if req.Says.DeviceNetwork == "" {
		v.Who.Device = nil
	}
	switch {
	case resp.RefreshToken == "":
		return nil, v.recordReuse(req)
	case v.View.Keyring.Nodes[in.GetNodeId()] == nil:
		return nil, fault.New(fault.Unavailable, "this node does not know yet the node where the user signed in")
	case !v.CoversRoutes(v.View, in.NodeId):
		return nil, fault.New(fault.Unauthenticated, "the user signed in at a node with fewer routes")
	}
	token, s, err := v.mint(v.View, session.Grant{
		Identity: v.Who, ID: req.Says.SessionId, Host: v.Host, Minted: state.RevisionOf(in.Revision),
		SignedInAt: state.Time(in.SignedInAt), CheckedAt: state.Time(in.CheckedAt), Unchecked: in.Unchecked,
		Client: req.Name(), Route: req.Route.Name, Consent: signins.ConsentID(req.Says.SessionId, req.Says.GrantId),
	})
	if err == nil { // else the client would refresh again and again, where only a new sign-in helps
		_, err = v.cfg.Verifier.VerifyBearer(v.View, req.Route, token)
	}
	if err == nil && v.clientNeedsSignIn(v.View, s, req.Route, !in.NoRefreshToken) {
		err = fault.New(fault.Unauthenticated, "the policies use a group that only a new sign-in can look up")
	}
	if fault.Is(err, fault.Denied) { // the user is blocked, or the route no longer names their provider
		return nil, fault.Wrap(fault.Unauthenticated, err)
	} else if err != nil {
		return nil, err
	}
	if err := v.Record(v.grantRecord(s, req.Says, req.Type)); err != nil {
		return nil, err
	}
	return &oauth.Tokens{Access: token, Type: "Bearer", Refresh: resp.RefreshToken,
		ExpiresIn: int64(s.Expires.Sub(s.IssuedAt) / time.Second)}, nil
}

// network is the client's address, or its network of IPv6.
func (v *visit) network() string { return ratelimit.Network(v.cfg.ClientIP(v.HTTP, v.View)).String() }

// useGrant asks the leader. Anybody can make up a token that names any session, so refusals count for the
// address, and only successes for the sign-in.
func (v *visit) useGrant(req *oauth.TokenRequest) (*iapmeshv1.UseGrantResponse, error) {
	id := req.Says.SessionId
	finish := v.failedGrants.Begin(v.network(), v.cfg.Now)
	if finish == nil {
		return nil, fault.New(fault.Exhausted, "too many requests for tokens from this address have failed")
	}
	if !v.granted.Allow(id, v.cfg.Now()) {
		finish(nil)
		return nil, fault.New(fault.Exhausted, "the MCP clients of a sign-in ask for tokens too often")
	}
	ctx, cancel := context.WithTimeout(v.HTTP.Context(), renewFor)
	defer cancel()
	resp, err := v.cfg.Grants.UseGrant(ctx, &iapmeshv1.UseGrantRequest{Token: req.Token, Attempt: rand.Text(),
		Client: req.Name()})
	finish(err)
	if err != nil {
		v.granted.Refund(id, v.cfg.Now())
		return nil, err
	}
	return resp, nil
}

// recordReuse records that a second use has ended a grant: somebody may have stolen the token. It returns the
// error for the client.
func (v *visit) recordReuse(req *oauth.TokenRequest) error {
	r := v.grantRecord(&session.Session{Identity: v.Who, ID: req.Says.SessionId}, req.Says, req.Type)
	r.Decision, r.Status, r.Detail[diag.DetailCause] = audit.Deny, http.StatusBadRequest, diag.CauseOther
	r.Reason = "a code or refresh token was used twice, so its grant has ended"
	v.Recorded = v.Record(r) == nil
	return fault.New(fault.Unauthenticated, "%s", r.Reason)
}

// grantRecord is the record of a step of a grant: the consent, or the use of a code or a refresh token.
func (v *visit) grantRecord(s *session.Session, says *iapmeshv1.GrantToken, step string) *audit.Record {
	r := v.NewRecord(audit.KindSignIn, audit.Allow, s.Identity, map[string]string{
		"provider": s.Identity.Provider(), "by": "mcp " + step, "target": says.Host, "grant": says.GrantId,
		"client":       oauth.Client{ID: says.ClientId, RedirectURI: says.RedirectUri}.Name(),
		"redirect_uri": says.RedirectUri, "consent": signins.ConsentID(says.SessionId, says.GrantId),
	})
	r.Route = says.Route
	v.SetSession(r, s)
	return r
}
