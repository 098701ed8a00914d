// Package proxy serves the HTTP requests of users. A request goes through these files in this order:
// exchange.go finds its route, authenticate.go and program.go its caller, admit.go asks the gate, forward.go
// and relay.go send it to the application, and writer.go lets the response out when the gate allows it.
// protocol.go says where MCP and Kubernetes take part.
//
// Invariants. The request goes to its application, or to a proxy of the application's region (region.go). The
// application gets exactly the path that was decided about
// (docs/decisions/0023-a-rule-holds-for-all-spellings.md), but for the prefix that the route replaces.
// Headers that tell an application who the user is are never taken from the client.
//
// An ingress may ask about a request and forward it itself. The steps are the same; ask.go has the question
// and the answer.
//
// It leaves to others how a user signs in (SignIn), what a valid session is (node/session), how a request is
// decided, recorded and ended (node/internal/gate), and what an application can verify (node/assertion).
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
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/assertion"
	"github.com/iapmesh/iapmesh/node/internal/clientaddr"
	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/internal/gateway"
	"github.com/iapmesh/iapmesh/node/internal/gateway/mysql"
	"github.com/iapmesh/iapmesh/node/internal/gateway/postgres"
	"github.com/iapmesh/iapmesh/node/internal/gateway/probe"
	"github.com/iapmesh/iapmesh/node/internal/grace"
	"github.com/iapmesh/iapmesh/node/internal/peerpool"
	"github.com/iapmesh/iapmesh/node/internal/repost"
	"github.com/iapmesh/iapmesh/node/internal/shed"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/service"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/tracing"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// Views is where requests find the newest view; state.Source is one.
type Views interface {
	Load() *state.View // nil before the first
	WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error)
}

// Spool keeps records; spool.Spool is one.
type Spool interface {
	Append(*audit.Record) (spool.Ticket, error)
	Healthy() error // nil if there is room for a record
	Gap(route, reason string)
}

// Refusals records or counts refused requests of users who are not authenticated; spool.Refusals is one.
type Refusals interface {
	Record(source netip.Addr, r *audit.Record)
	Count(source netip.Addr, route, reason string)
}

// SignIn signs users in; node/login has one.
type SignIn interface {
	// Begin answers a navigation without a session to the route: it sends the user to sign in, and later back to
	// r's URL.
	Begin(w http.ResponseWriter, r *http.Request, view *state.View, route *resource.Route)
	// Renew begins a renewal of the browser's session on a host, or returns the one that is under way. have is
	// the session that is about to end; nil if it has. Nil: the browser has no sign-in that could be renewed.
	Renew(view *state.View, host string, r *http.Request, have *session.Session) *session.Renewal
	// ServeHTTP serves what lies below /.iapmesh/, /.iapmesh/user left out, on every host of the mesh.
	http.Handler
}

// Config is a Proxy's. All but those with a default are required.
type Config struct {
	Node   string // id of this node
	Region string
	Views  Views
	Age    func() (age time.Duration, known bool) // of the view; default: unknown, which counts as stale
	// Why the view is too old for every route; default: it is not.
	OldView func() error
	// Another process serves as this node, and this one refuses everybody; default: no.
	Second       func() bool
	Verifier     *session.Verifier
	Services     *service.Verifier
	Live         *session.Live
	Issuer       *assertion.Issuer
	Secrets      assertion.Secrets // for headers of requests, and certificates that applications ask for
	Spool        Spool
	Refusals     Refusals
	SignIn       SignIn
	Certificates Certificate // for Run alone
	// RenewOpen is SignIn.Renew for an open call without a renewal cookie. Nil: the call ends with its token.
	RenewOpen func(view *state.View, host string, r *http.Request, have *session.Session) *session.Renewal
	// Challenge answers handshakes by which a CA verifies a host, for Run alone; nil for others. It may be nil.
	Challenge func(*tls.ClientHelloInfo) *tls.Config
	// DialNode connects to another proxy, which runs RunForNodes, by its id. Nil: this node connects
	// directly to all applications.
	DialNode func(ctx context.Context, id string) (net.Conn, error)
	// DialsOut says that only other nodes send requests, so that this node passes none on to a third.
	DialsOut   bool
	RecordWait time.Duration // how long a record may take to reach the disk; default 5 s
	// How long a connection to an application may take, if its route does not say it; default 5 s.
	ConnectWait time.Duration
	Resolver    *net.Resolver // for the names of applications; default: the system's
	// Between health checks of an application, and between lookups of its name; default 5 s.
	CheckEvery time.Duration
	Tracer     *tracing.Tracer       // nil: no spans, and the trace context of a request is passed on as it came
	Logger     *slog.Logger          // default: discards
	Registerer prometheus.Registerer // nil: no metrics
	Now        func() time.Time      // default time.Now
	// KubernetesTokens are for routes with kubernetes.proxy_token; default: none.
	KubernetesTokens []KubernetesToken
	// Entrance shares the port of Run; default: none.
	Entrance Entrance
}

// Certificate finds the certificate that a client is shown; Certificates is one.
type Certificate interface {
	GetCertificate(*tls.ClientHelloInfo) (*tls.Certificate, error)
}

// Validate reports everything that is missing, at once.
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
	document http.Handler
	jwks     http.Handler
	gateways map[string]gateway.Func
	mysql    *mysql.Gateway
	postgres *postgres.Gateway
	logins   *probe.Monitor

	misdirected misdirectedCalls
	plan        atomic.Pointer[plan]
	servers     sync.Map // its keys are the *drain.Server of Run and RunForNodes, while they run
	box         grace.Cache
	needs       needs
	forwarders  clientaddr.Forwarders
	tokens      boundTokens
	forms       repost.Budget

	mu        sync.Mutex // for the first request with a new view; no request that knows its plan takes it
	upstreams *upstream.Pool
	regions   map[string]*farRegion // by name; guarded by mu
}

// New makes a Proxy.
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
	p.regions = map[string]*farRegion{}
	p.upstreams = upstream.NewPool(cfg.Logger, p.certificate, poolHooks{nodeSender{cfg.DialNode}, p})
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

// RPS is the mean number of requests per second over the last ten.
func (p *Proxy) RPS() float64 { return p.meter.rate(p.cfg.Now()) }

// ServeHTTP takes a request along the path.
func (p *Proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.answer(w, r, &exchange{req: gate.Request{ID: newID()}}) // never the client's: two records could have it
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

// buffers are for copying bodies.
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
