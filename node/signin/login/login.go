// Package login signs users in and out. A user without a session on a host is redirected to the mesh's
// sign-in host and, if necessary, from there to an identity provider (OpenID Connect authorization code flow
// with PKCE). The user returns with a ticket, which the original host exchanges for its own session:
//
//	billing.example.com   Begin: sets a state cookie, 302 →
//	auth.example.com      /.iapmesh/sign_in    issues a ticket if signed in; else sets an attempt cookie, 302 →
//	the identity provider                      302 →
//	auth.example.com      /.iapmesh/callback   verifies, sets its own session, 302 with a ticket →
//	billing.example.com   /.iapmesh/handoff    verifies ticket and state, sets the session, 302 → original URL
//
// For an application in another domain, the ticket passes through that domain's return host (binding.go).
// Long URLs (address.go) and fragments (fragment.go) are stored in the browser during the sign-in. A sign-in
// can request MFA (stepup.go) and a device certificate (device.go).
//
// The package maintains these invariants:
//
//   - Any node in any region can serve any step. State between steps travels with the browser, encrypted with
//     keys that only proxies can derive.
//   - Users are redirected only to the host of a route that uses sign-in, the sign-in host, or a configured
//     identity provider.
//   - A ticket is valid once, for one host, in the browser that requested it. No page is rendered at a
//     ticket's URL, where the application's scripts could read it.
//   - A sign-in fails if it cannot be audited.
//   - A node never vouches for more than the issuer of a token could: tickets and sessions from a node with a
//     narrow route selector do not become sessions of a node with a wider selector.
//
// Other packages decide who may access what (policy), define sessions (node/signin/session), and determine when a
// sign-in is required (node/proxy). Login also dispatches to the portal, the access request pages and the
// OAuth server for MCP clients, which are in node/signin/login/internal.
package login

import (
	"context"
	"log/slog"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/grace"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/idpevents"
	"github.com/iapmesh/iapmesh/node/signin/internal/seen"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/accessrequest"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/failurelimit"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/mcpauth"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/portal"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/stepup"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Prefix is the prefix of every path that Login serves, on every host.
const Prefix = web.Prefix

// Paths that the CLI uses.
const (
	PathSignOut     = web.PathSignOut              // ends the session in the request's cookie
	PathCommandLine = web.PathCommandLine          // the page on which the user confirms a CLI login
	PathCode        = Prefix + "command_line/code" // exchanges a code for a CommandLineKey
	PathHost        = Prefix + "command_line/host" // responds with a HostAnswer for the parameter "name"
	PathToken       = Prefix + "token"             // exchanges a host's secret for a HostToken
	PathClusters    = web.PathClusters             // responds with loginapi.Clusters
	PathAccess      = web.PathAccess               // followed by the name of a temporary group
	PathRequests    = web.PathRequests             // followed by the ID of an access request

	PathApplications = web.PathApplications // responds with loginapi.Applications
)

const (
	pathCallback = idpclient.PathCallback
	pathHandoff  = Prefix + "handoff"
	pathComplete = Prefix + "sign_out/complete"

	pathSAML        = idpclient.PathSAML
	pathSAMLSignOut = idpclient.PathSAMLSignOut

	pathProviders = Prefix + "providers" // prefix of the paths that identity providers call
)

// views provides the node's view of the replicated state. state.Source implements it.
type views interface {
	Load() *state.View
	WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error)
}

// secrets decrypts the secrets of the proxies' recipient group. seal.Member implements it.
type secrets interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// auditLog records sign-ins. Record returns once the record is durable.
type auditLog interface {
	Record(ctx context.Context, r *audit.Record) error
}

// refusals records failed sign-ins, subject to a rate limit. spool.Refusals implements it.
type refusals interface {
	Record(source netip.Addr, r *audit.Record)
}

// grants is the leader's GrantService.
type grants interface {
	UseGrant(ctx context.Context, req *iapmeshv1.UseGrantRequest) (*iapmeshv1.UseGrantResponse, error)
}

// consents is the leader's ConsentService.
type consents interface {
	ListConsents(ctx context.Context, req *iapmeshv1.ListConsentsRequest) (*iapmeshv1.ListConsentsResponse, error)
	EndConsent(ctx context.Context, req *iapmeshv1.EndConsentRequest) error
}

// Config configures Login. Fields are required unless their comment says otherwise.
type Config struct {
	Node     string // this node's ID
	Region   string
	Views    views
	Minter   *session.Minter
	Verifier *session.Verifier
	Secrets  secrets
	AuditLog auditLog
	Refusals refusals
	Leader   leader
	// ConsoleAddress is this node's listen.console, if it has one. Links to the console use its port.
	ConsoleAddress string
	// Outbox holds sign-ins and sign-outs until the leader accepts them, and is run by Login.Run. Verifier
	// should use its Check method. The default keeps entries in memory only.
	Outbox *outbox.Outbox

	Requests accessrequest.Leader // if nil, users cannot request temporary groups
	Grants   grants               // if nil, MCP clients cannot get tokens
	Consents consents             // if nil, a consent ends only with its sign-in
	// RenewOpen calls the leader on behalf of Login.RenewOpen. If it is nil, open calls end when their token
	// expires.
	RenewOpen func(ctx context.Context, sessionID, host string) (*iapmeshv1.RenewSessionResponse, error)
	// RenewUndelivered calls the leader's RenewSession for a sign-in that may still be in another proxy's
	// outbox. If it is nil, such a sign-in is not renewed here.
	RenewUndelivered func(context.Context, *iapmeshv1.RenewSessionRequest) (
		*iapmeshv1.RenewSessionResponse, error)
	// Documents fetches client ID metadata documents, and must not follow redirects. The default client trusts
	// the system's CAs.
	Documents *http.Client

	ClientIP func(*http.Request, *state.View) netip.Addr // defaults to the connection's peer address
	// Forwarding returns the forwarding headers that the ClientIP sent, for predicting access. It is optional.
	Forwarding func(*http.Request, *state.View) forwarded.Headers
	// Age returns the age of the view, for the portal's policy decisions. If it is nil, the age is unknown.
	Age func() (time.Duration, bool)
	// LeaderSilence returns how long this node has been without a leader. The default is Age.
	LeaderSilence func() (time.Duration, bool)

	Logger     *slog.Logger          // if nil, logs are discarded
	Registerer prometheus.Registerer // if nil, no metrics are registered
	Now        func() time.Time      // defaults to time.Now
}

// Login serves the paths under Prefix. It is safe for concurrent use.
type Login struct {
	client   *idpclient.Client
	cfg      Config
	env      *web.Env
	mcp      *mcpauth.Server
	standby  *idpevents.Standby
	keys     grace.Cache
	seen     *seen.Set
	metrics  *metrics
	renewals renewals
	quiet    *slog.Logger      // limits repeated failures
	sources  ratelimit.Limiter // see mayAskLeader

	confirmations   confirmations
	failedRenewals  failurelimit.Limiter // see admitRenewal
	sessionRenewals ratelimit.Limiter    // see admitRenewal
	forwarding      chan struct{}        // a semaphore for forwarding providers' reports to the leader
}

// New returns a new Login.
func New(cfg Config) (*Login, error) {
	if cfg.Node == "" || cfg.Region == "" || cfg.Views == nil || cfg.Minter == nil || cfg.Verifier == nil ||
		cfg.Secrets == nil ||
		cfg.AuditLog == nil || cfg.Refusals == nil || cfg.Leader == nil {
		return nil, fault.New(fault.Internal, "sign-in: a node, its region, views, minter, verifier, secrets, "+
			"audit log, refusals and leader are required")
	}

	fallback.Logger(&cfg.Logger)
	fallback.Clock(&cfg.Now)
	if cfg.ClientIP == nil {
		cfg.ClientIP = peerAddress
	}
	if cfg.Age == nil {
		cfg.Age = func() (time.Duration, bool) { return 0, false }
	}
	if cfg.LeaderSilence == nil {
		cfg.LeaderSilence = cfg.Age
	}

	if cfg.Documents == nil {
		var err error
		if cfg.Documents, err = fetch.NewClient("", 0); err != nil {
			return nil, err
		}
	}
	if cfg.Outbox == nil {
		var err error
		cfg.Outbox, err = outbox.Open(outbox.Config{Leader: cfg.Leader, Consents: cfg.Consents,
			Logger: cfg.Logger, Now: cfg.Now})
		if err != nil {
			return nil, err
		}
	}

	client := idpclient.New(cfg.Secrets, cfg.Logger, cfg.Now)
	l := &Login{
		client: client, standby: idpevents.NewStandby(client, cfg.Views, cfg.Now),
		cfg: cfg, seen: seen.New(maxSeen), metrics: newMetrics(cfg.Registerer),
		renewals:   renewals{of: map[renewalID]*renewal{}},
		forwarding: make(chan struct{}, passOnAtOnce), quiet: retrylog.Limit(cfg.Logger),
		confirmations:   confirmations{bySession: map[string]confirmedCheck{}},
		sources:         ratelimit.Limiter{Rate: rate.Every(passOnEach), Burst: passOnBurst},
		sessionRenewals: ratelimit.Limiter{Rate: rate.Every(passOnEach), Burst: passOnBurst},
	}

	l.env = &web.Env{Node: cfg.Node, Region: cfg.Region, Views: cfg.Views, Verifier: cfg.Verifier,
		Providers: l.client, AuditLog: cfg.AuditLog, Refusals: cfg.Refusals, ClientIP: cfg.ClientIP, Age: cfg.Age,
		Forwarding: cfg.Forwarding,
		Logger:     cfg.Logger, Now: cfg.Now, BeginSignIn: l.beginSignIn}
	l.mcp = mcpauth.New(mcpauth.Config{Grants: cfg.Grants, Consents: cfg.Consents, Outbox: cfg.Outbox,
		Documents: cfg.Documents, Mint: l.mint, AwaitLeader: l.awaitLeader})
	return l, nil
}

func peerAddress(r *http.Request, _ *state.View) netip.Addr {
	at, err := netip.ParseAddrPort(r.RemoteAddr)
	if err != nil {
		return netip.Addr{}
	}
	return at.Addr().Unmap()
}

// visit is a request to one of the sign-in and sign-out endpoints.
type visit struct {
	*Login
	*web.Request
	noGroups error  // why the user's groups are unknown
	renewal  string // the secret of the renewal cookie that this response sets
}

// serve runs a step for a request. Steps write their response only if they succeed, and serve renders their
// errors.
func (l *Login) serve(w http.ResponseWriter, r *http.Request, view *state.View, step func(*visit) error) {
	v := &visit{Login: l, Request: &web.Request{Env: l.env, Writer: w, HTTP: r, View: view}}
	err := v.Prepare()
	if err == nil {
		err = step(v)
	}
	if err != nil {
		v.fail(err)
	}
}

// Begin redirects the user of a route to sign in, and back to this request's URL afterwards. It always writes
// a response.
func (l *Login) Begin(w http.ResponseWriter, r *http.Request, view *state.View, route *resource.Route) {
	l.serve(w, r, view, func(v *visit) error {
		return v.begin(web.Target{Host: v.Host, URI: r.URL.RequestURI()}, route, signInOptions{})
	})
}

// beginSignIn implements web.Env.BeginSignIn.
func (l *Login) beginSignIn(r *web.Request, returnTo web.Target, otherAccount bool) error {
	v := &visit{Login: l, Request: r}
	return v.begin(returnTo, nil, signInOptions{other: otherAccount})
}

func (v *visit) onlyGet() error {
	v.Writer.Header().Set("Allow", "GET, HEAD")
	return web.Failure{Status: http.StatusMethodNotAllowed, NoSignIn: true,
		Title: "This page takes no " + idpclient.Plain(v.HTTP.Method, 16) + " requests"}
}

// ServeHTTP serves the paths under Prefix on every host, and all paths on the sign-in host and the return
// hosts, which have no routes. It also serves the OAuth metadata of MCP routes.
func (l *Login) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	l.serve(w, r, l.cfg.Views.Load(), (*visit).dispatch)
}

// dispatch runs the step for the request's path.
func (v *visit) dispatch() error {
	if handled, err := v.mcp.Serve(v.Request); handled {
		return err
	}
	requests := accessrequest.For(v.Request, v.cfg.Requests, portal.Opens)
	if handled, err := requests.Serve(); handled {
		return err
	}

	r := v.HTTP
	get := r.Method == http.MethodGet || r.Method == http.MethodHead
	post := r.Method == http.MethodPost
	atSignIn := v.Host == v.Settings.SignInHost
	if rest, provided := strings.CutPrefix(r.URL.Path, pathProviders); provided && atSignIn &&
		strings.HasPrefix(rest, "/") {
		v.forwardReport(rest)
		return nil
	}

	switch path := r.URL.Path; {
	case path == PathSignOut && post:
		return v.signOut()
	case path == pathCallback && post && atSignIn:
		return v.samlCallback()
	case path == pathSAMLSignOut && post && atSignIn:
		return v.samlSignOut()
	case path == PathCommandLine && (get || post && atSignIn):
		return v.commandLine()
	case path == PathCode && post && atSignIn:
		return v.redeemCode()
	case path == PathToken && post:
		return v.hostToken()
	case !get:
		return v.onlyGet()
	case path == PathHost && atSignIn:
		v.answerForHost()
	case path == PathSignOut:
		v.confirmSignOut()
	case path == web.PathSignIn && atSignIn:
		return v.signIn()
	case path == web.PathSignIn:
		return v.signInHere()
	case path == stepup.PathPage:
		return v.stepUpPage()
	case path == pathDeviceShown && atSignIn:
		return v.deviceShown()
	case path == PathDevice:
		return v.misdirected()
	case path == web.PathTogether:
		return v.signInTogether()
	case path == pathHandoff && hasTicket(r) && v.Settings.ForSignIn(v.Host):
		return v.passTicket()
	case path == pathHandoff && hasTicket(r):
		return v.redeem()
	case path == pathHandoff:
		return v.explainTicket()
	case strings.HasPrefix(path, web.PathReturn):
		return v.returnToAddress()
	case path == page.PathScript:
		page.WriteScript(v.Writer)
	case path == web.PathRoutes && atSignIn:
		return portal.Serve(v.Request, requests)
	case path == PathApplications && atSignIn:
		return portal.ServeApplications(v.Request, requests)
	case path == PathClusters && atSignIn:
		return portal.ServeClusters(v.Request)
	case path == pathCallback && atSignIn:
		return v.callback(v.HTTP.URL.Query())
	case path == pathSAML && atSignIn:
		return v.serveSAMLMetadata()
	case path == pathSAMLSignOut && atSignIn:
		return v.samlSignOut()
	case path == pathComplete && atSignIn:
		v.signedOut()
	case path == web.PathRoutes, path == Prefix, path == strings.TrimSuffix(Prefix, "/"),
		path == "/" && v.Settings.ForSignIn(v.Host):
		v.Redirect("portal", v.SignInURL(web.PathRoutes, nil))
	default:
		return web.Failure{Kind: fault.NotFound, Title: "This page does not exist", Links: v.PortalLink(),
			NoSignIn: true}
	}
	return nil
}
