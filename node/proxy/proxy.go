// Package proxy serves users' HTTP requests. A request passes through these files in order: exchange.go finds
// its route, authenticate.go and program.go identify its caller, admit.go asks the gate for a decision,
// forward.go and relay.go send it to the application, and writer.go releases the response when the gate
// allows it. protocol.go defines the hooks for MCP and Kubernetes.
//
// The package maintains these invariants. A request goes either to its application or to a proxy in the
// application's region (region.go). The application receives exactly the path that was authorized
// (docs/decisions/0023-path-rules-cover-all-spellings.md), except for the prefix that the route replaces.
// Headers that identify the user to an application are never taken from the client.
//
// With forward authentication, an ingress asks whether a request is allowed and then forwards it itself. The
// steps are the same; ask.go parses the check and writes its response.
//
// Other packages handle signing in (SignIn), session validation (node/signin/session), authorizing, recording
// and terminating requests (node/proxy/gate), and the assertions that applications verify
// (node/proxy/assertion).
package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/tracing"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/proxy/clientaddr"
	"github.com/iapmesh/iapmesh/node/proxy/drain"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysql"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/postgres"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
	"github.com/iapmesh/iapmesh/node/proxy/internal/repost"
	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/grace"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// Views provides the latest view of the replicated state. It is implemented by state.Source.
type Views interface {
	Load() *state.View // returns nil until the first view is available
	WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error)
}

// Refusals records or counts the refused requests of unauthenticated users. It is implemented by
// spool.Refusals.
type Refusals interface {
	Record(source netip.Addr, r *audit.Record)
	Count(source netip.Addr, route, reason string)
}

// SignIn signs users in. It is implemented in node/signin/login.
type SignIn interface {
	// Begin handles a browser navigation to the route that has no session. It sends the user to sign in, and
	// afterwards back to r's URL.
	Begin(w http.ResponseWriter, r *http.Request, view *state.View, route *resource.Route)
	// Renew starts renewing the browser's session on a host, or returns the renewal that is already in
	// progress. The have argument is the session that is about to expire, or nil if it has expired. Renew
	// returns nil if the browser has no sign-in that can be renewed.
	Renew(view *state.View, host string, r *http.Request, have *session.Session) *session.Renewal
	// ServeHTTP serves the paths under /.iapmesh/, except /.iapmesh/user, on every host of the mesh.
	http.Handler
}

// Config configures a Proxy. Fields without a default are required.
type Config struct {
	Node   string // this node's ID
	Region string
	Views  Views
	// Age returns the age of the view. By default, the age is unknown, which counts as stale.
	Age func() (age time.Duration, known bool)
	// LeaderSilence returns how long this node has been without a leader. The default is Age.
	LeaderSilence func() (silence time.Duration, known bool)
	// OldView returns an error if the view is too old to serve any route. By default, it never is.
	OldView func() error
	// WrongClock reports whether this node's clock is so far off that other regions should prefer a neighbor.
	// The default is false.
	WrongClock func() bool
	// Second reports whether another process is serving as this node, in which case this process refuses all
	// requests. The default is false.
	Second       func() bool
	Verifier     *session.Verifier
	Services     *service.Verifier
	Live         *session.Live
	Issuer       *assertion.Issuer
	Secrets      assertion.Secrets // for secret request headers and upstream client certificates
	Spool        gate.Spool
	Refusals     Refusals
	SignIn       SignIn
	Certificates Certificate // required only by Run
	// RenewOpen is like SignIn.Renew, but for a call in progress that has no renewal cookie. If nil, the call
	// ends when its token expires.
	RenewOpen func(view *state.View, host string, r *http.Request, have *session.Session) *session.Renewal
	// Challenge returns the TLS configuration for a handshake with which a CA validates a host, and nil for any
	// other handshake. It is optional, and only Run uses it.
	Challenge func(*tls.ClientHelloInfo) *tls.Config
	// DialNode connects to the proxy with the given ID, which must be running RunForNodes. If nil, this node
	// cannot reach the applications of other regions.
	DialNode func(ctx context.Context, id string) (net.Conn, error)
	// DialsOut indicates that this node receives requests only from other nodes, and so never relays them to a
	// third node.
	DialsOut   bool
	RecordWait time.Duration // timeout for an audit record to reach the disk; default 5s
	// ConnectWait is the timeout for connecting to an application, unless the route sets its own. The default
	// is 5s.
	ConnectWait time.Duration
	Resolver    *net.Resolver // resolves applications' host names; default is the system resolver
	// CheckEvery is the interval between an application's health checks, and between lookups of its host name.
	// The default is 5s.
	CheckEvery time.Duration
	Tracer     *tracing.Tracer       // if nil, tracing is off and trace context is forwarded unchanged
	Logger     *slog.Logger          // if nil, logs are discarded
	Registerer prometheus.Registerer // if nil, no metrics are registered
	Now        func() time.Time      // defaults to time.Now
	// ConsoleAddress is this node's listen.console, whose port is used in links to the console. It is optional.
	ConsoleAddress string
	// KubernetesTokens lists the tokens available to routes with kubernetes.proxy_token. It is optional.
	KubernetesTokens []KubernetesToken
	// Entrance, if set, handles connections from dial_out proxies on the port that Run serves.
	Entrance Entrance
	// Relay, if set, is drained together with the proxy.
	Relay Relay
	// DrainTimeout is how long Leave waits for open sessions. By default, it does not wait.
	DrainTimeout time.Duration
}

// Certificate selects the TLS certificate to present to a client. It is implemented by Certificates.
type Certificate interface {
	GetCertificate(*tls.ClientHelloInfo) (*tls.Certificate, error)
}

// Validate returns an error that lists all missing required fields.
func (c *Config) Validate() error {
	var errs []error
	need := func(ok bool, field string) {
		if !ok {
			errs = append(errs, fault.New(fault.Invalid, "proxy: %s is required", field))
		}
	}

	need(c.Node != "", "Node")
	need(c.Region != "", "Region")
	need(c.Views != nil, "Views")
	need(c.Verifier != nil, "Verifier")
	need(c.Services != nil, "Services")
	need(c.Live != nil, "Live")
	need(c.Issuer != nil, "Issuer")
	need(c.Secrets != nil, "Secrets")
	need(c.Spool != nil, "Spool")
	need(c.Refusals != nil, "Refusals")
	need(c.SignIn != nil, "SignIn")
	return errors.Join(errs...)
}

// Proxy serves users. It is an http.Handler; Run serves it over HTTPS.
type Proxy struct {
	cfg      Config
	gate     *gate.Gate
	limiter  *shed.Limiter
	tickets  *peerpool.Ledger
	metrics  *metrics
	meter    meter
	started  time.Time
	buffers  buffers
	bulk     bulkBuffers
	document http.Handler
	jwks     http.Handler
	gateways map[string]gateway.Func
	mysql    *mysql.Gateway
	postgres *postgres.Gateway
	logins   *probe.Monitor
	sessions *drain.Sessions

	stopping    atomic.Bool // Leave has been called
	misdirected misdirectedCalls
	plan        atomic.Pointer[plan]
	servers     sync.Map // keys are the running *drain.Server values of Run and RunForNodes
	box         grace.Cache
	needs       needs
	forwarders  clientaddr.Forwarders
	tokens      boundTokens
	forms       repost.Budget

	mu        sync.Mutex // held while planning for a new view; requests with a current plan never lock it
	upstreams *upstream.Pool
	regions   map[string]*farRegion // by name; guarded by mu
}

// New returns a Proxy with the given configuration.
func New(cfg Config) (*Proxy, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	tokens, err := bindTokens(cfg.KubernetesTokens)
	if err != nil {
		return nil, err
	}

	if cfg.Age == nil {
		cfg.Age = func() (time.Duration, bool) { return 0, false }
	}
	if cfg.LeaderSilence == nil {
		cfg.LeaderSilence = cfg.Age
	}
	fallback.Positive(&cfg.RecordWait, 5*time.Second)
	fallback.Positive(&cfg.ConnectWait, 5*time.Second)
	fallback.Logger(&cfg.Logger)
	fallback.Clock(&cfg.Now)

	p := &Proxy{
		cfg: cfg, metrics: newMetrics(cfg.Registerer), tokens: tokens, limiter: newLimiter(), started: cfg.Now(),
		tickets:  peerpool.NewLedger(),
		document: assertion.DocumentHandler(cfg.Views.Load), jwks: assertion.JWKSHandler(cfg.Views.Load),
	}
	p.gate = gate.New(gate.Config{
		Node: cfg.Node, Region: cfg.Region, View: cfg.Views.Load, Age: cfg.Age, Live: cfg.Live,
		Services: cfg.Services, Spool: cfg.Spool, RecordWait: cfg.RecordWait, Decided: p.metrics.decide,
		Now: cfg.Now,
	})

	p.gateways, p.logins = p.newGateways(), p.newLogins()
	p.sessions = p.newSessions()
	p.regions = map[string]*farRegion{}
	hooks := poolHooks{nodeSender{cfg.DialNode}, p}
	p.upstreams = upstream.NewPool(cfg.Logger, p.certificate, hooks, hooks)
	p.upstreams.Resolver, p.upstreams.Every = cfg.Resolver, cmp.Or(cfg.CheckEvery, p.upstreams.Every)
	p.upstreams.PrepareCheck, p.upstreams.Authorize = p.prepareCheck, tokens.authorize

	if cfg.Registerer != nil {
		cfg.Registerer.MustRegister(newUpstreamHealth(p))
		if cfg.Certificates != nil {
			cfg.Registerer.MustRegister(newHostCertificates(&p.plan, cfg.Certificates))
		}
	}
	return p, nil
}

// RPS returns the mean number of requests per second over the last ten seconds.
func (p *Proxy) RPS() float64 { return p.meter.rate(p.cfg.Now()) }

// ServeHTTP authenticates, authorizes and forwards a request.
func (p *Proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// Never use the client's request ID, because two audit records could then share it.
	p.answer(w, r, &exchange{req: gate.Request{ID: newID()}})
}

func (p *Proxy) answer(w http.ResponseWriter, r *http.Request, x *exchange) {
	x.p, x.in, x.ctx, x.started, x.req.Method = p, r, r.Context(), p.cfg.Now(), r.Method
	x.w.ResponseWriter, x.w.x, x.protocol = w, x, plainHTTP{}
	p.meter.add(x.started)
	defer func() {
		if !x.w.outlives {
			x.done()
		}
	}()
	x.serve()
}

// buffers is a pool of buffers for copying bodies.
type buffers struct{ pool sync.Pool }

const bufferSize = 32 << 10

func (b *buffers) Get() []byte {
	if have, ok := b.pool.Get().(*[bufferSize]byte); ok {
		return have[:]
	}
	return new([bufferSize]byte)[:]
}

func (b *buffers) Put(buf []byte) {
	if cap(buf) >= bufferSize {
		b.pool.Put((*[bufferSize]byte)(buf[:bufferSize]))
	}
}
