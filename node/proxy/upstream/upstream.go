// Package upstream sends requests to the upstreams of routes. It chooses an upstream, fails over to another
// if the first is unreachable, and ejects upstreams that fail. It feeds the health model in
// node/proxy/healthcheck with the outcomes of requests, and with the active checks of Pool.Check
// and Prober.
//
// The package maintains these invariants:
//   - A request is retried only if the first upstream received no part of it, or if it is safe to repeat:
//     GET, HEAD or OPTIONS without a body, or a request that the upstream refused with HTTP_1_1_REQUIRED.
//   - An ejected upstream is still tried if no other upstream is reachable.
//   - A failed node in another region receives no requests while another node works.
//   - Routes with equal Configs share an upstream's connections and reachability, but not its HTTP health.
//
// Package node/proxy decides which requests may be sent and which parts of a response may be passed on.
package upstream

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
)

// Config specifies an upstream's address and how to connect to it.
type Config struct {
	URL               string        // scheme://host:port, unix:/path, or NodeURL and a node name
	CA                string        // trusted CAs in PEM format; defaults to the system's CAs
	ServerName        string        // name expected in the certificate; defaults to the URL's host
	Verify            string        // if "ca", accept any certificate from CA regardless of its name
	MinTLS            string        // "1.3", or empty for TLS 1.2
	ClientCertificate string        // name of the secret with the client certificate; optional
	Credential        string        // credential name for Pool.Authorize; optional
	Connect           time.Duration // connect timeout, including the TLS handshake
	Answer            time.Duration // timeout from the end of the request to the response headers
	Health            string        // health check: a path, HealthTCP, HealthGRPC, or empty for none
	HealthOf          string        // HTTP route whose headers and health state checks use
	Passive           bool          // if true, a Prober checks the upstream only while it is failing
	Node              string        // node ID; empty if the upstream is not a node
	// Route is set only for a node, which may be able to reach one route's application but not another's.
	Route   string
	Address string // pins Try and Send to one address of the host name; optional
}

// shared returns the Config under which routes share an upstream. A route needs its own upstream only if its
// health check uses the route's headers.
func (c Config) shared() Config {
	if c.Health == "" || c.Health == HealthTCP {
		c.HealthOf = ""
	}
	return c
}

// Upstream is a configured upstream, or one of the addresses that its host name resolves to.
type Upstream struct {
	Name string   // as configured; used in logs and audit records
	URL  *url.URL // the http or https base URL that the application expects

	config       Config
	opaque       bool // whether the upstream uses a protocol other than HTTP
	dialer       *dialer
	startTLS     *tls.Config // see StartTLS
	protocols    http.Protocols
	currentConns atomic.Pointer[connPool]  // connections to an application; see conns
	grpc         *http.Transport           // for gRPC streams to a node
	prepareCheck func(*http.Request) error // may be nil
	name         *name                     // host name in the URL; nil if no lookup is needed
	// authorize returns the Authorization header for a request. It is nil if Config.Credential is empty.
	authorize func(*http.Request) (string, error)
	// addresses holds the upstreams that receive the requests: the resolved addresses of the host name, or only
	// this upstream.
	addresses atomic.Pointer[[]*Upstream]
	// connections is the upstream that holds a node's connections, which all routes share. It is nil for an
	// application.
	connections *Upstream
	link        *link // dial state; set only for a node
	nodes       Nodes

	pool   *Pool
	health healthcheck.Address
	open   atomic.Int64 // number of open requests

	refused atomic.Pointer[lastRefusal] // set only for a node

	lastSuspect  atomic.Int64 // when an HTTP check or login probe last used it, in Unix nanoseconds
	checkStatus  atomic.Int32 // status code of the last health check with full headers
	checkForm    atomic.Int32 // see checkCompatibly
	http1Only    atomic.Bool  // whether it has responded with HTTP_1_1_REQUIRED
	oneOfSeveral atomic.Bool  // whether its host name resolves to several addresses
	detached     bool         // whether it exists only for one call to Pool.Try
}

// Dial opens an additional connection to an application returned by Group.Dial. The connection is not counted
// as an open request.
func (u *Upstream) Dial(ctx context.Context) (net.Conn, error) { return u.dialer.dial(ctx) }

// StartTLS returns the TLS configuration for an application that negotiates TLS within its own protocol, or
// nil for other applications. The configuration is shared and must not be modified.
func (u *Upstream) StartTLS() *tls.Config { return u.startTLS }

// Done marks a request as finished. It must be called once for each response from Group.Do, after the
// response has been read.
func (u *Upstream) Done() { u.open.Add(-1) }

// begin records the start of a request.
func (u *Upstream) begin() {
	u.open.Add(1)
	u.health.Begin()
}

// isHung reports whether the upstream has gone without a response for more than half of the time that has
// elapsed since the given time. For example, if since was 60s ago, the upstream is hung if it has not
// responded to any request in the last 30s.
func (u *Upstream) isHung(since time.Time) bool {
	now := time.Now()
	return now.UnixNano()-u.health.LastResponse() > int64(now.Sub(since)/2)
}

// Pool holds the upstreams of all routes.
type Pool struct {
	Resolver *net.Resolver // resolves host names in URLs; defaults to the system resolver
	Every    time.Duration // interval between health checks and DNS lookups; default 5s
	// PrepareCheck sets a health check's Host and headers to match the requests of the route in
	// Config.HealthOf. If it returns an error, the check fails. It may be nil.
	PrepareCheck func(route string, r *http.Request) error
	// Authorize returns the Authorization header for a request to an upstream that has a Credential, or "" for
	// no header. If it returns an error, the upstream is treated as unreachable. It is also called with an
	// empty request before each new connection.
	Authorize func(c Config, r *http.Request) (string, error)

	log         *slog.Logger
	certificate Certificate
	nodes       Nodes
	routes      healthcheck.Routes
	halfOpen    func() bool // see halfOpenWorks
	copies      copyBuffers

	maxConnectionAge time.Duration
	briefIdle        time.Duration
	now              func() time.Time // measures dropAfter

	mu        sync.Mutex
	upstreams map[Config]*Upstream
}

// NewPool returns an empty Pool. nodes may be nil if no Config has a NodeURL.
func NewPool(log *slog.Logger, certificate Certificate, nodes Nodes, routes healthcheck.Routes) *Pool {
	return &Pool{log: log, certificate: certificate, nodes: nodes, routes: routes, Every: checkEvery,
		halfOpen:  sync.OnceValue(func() bool { return halfOpenWorks(context.Background()) }),
		upstreams: map[Config]*Upstream{}, maxConnectionAge: maxConnectionAge, briefIdle: briefIdle,
		now: time.Now}
}

// get returns the upstream for c, creating it if necessary. The caller holds p.mu.
func (p *Pool) get(c Config) (*Upstream, error) {
	c = c.shared()
	if have := p.upstreams[c]; have != nil {
		return have, nil
	}
	u, err := p.newUpstream(c)
	if err != nil {
		return nil, err
	}
	if c.Route != "" {
		c := c
		c.Route = ""
		u.connections, _ = p.get(c) // cannot fail, because the same URL was just parsed
	}
	p.upstreams[c] = u
	return u, nil
}

func (p *Pool) newUpstream(c Config) (*Upstream, error) {
	u := &Upstream{config: c, pool: p, nodes: p.nodes, authorize: p.authorizer(c)}
	if c.HealthOf != "" && p.PrepareCheck != nil {
		u.prepareCheck = func(r *http.Request) error { return p.PrepareCheck(c.HealthOf, r) }
	}
	u.addresses.Store(&[]*Upstream{u})
	err := u.configure(c, p)
	u.health.Upstream, u.health.IsNode, u.health.Log = u.Name, c.Node != "", p.log
	return u, err
}

// Keep removes all upstreams from the pool that the given groups do not use. In-flight requests to the
// removed upstreams continue.
func (p *Pool) Keep(groups ...*Group) {
	used := map[*Upstream]bool{}
	for _, g := range groups {
		for _, u := range g.Fixed() {
			used[u], used[u.connections] = true, true
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for c, u := range p.upstreams {
		if !used[u] {
			u.closeIdle()
			delete(p.upstreams, c)
		}
	}
}

func (u *Upstream) closeIdle() {
	u.retireConns(u.currentConns.Load()) // health checks connect by name until the addresses are resolved
	for _, at := range *u.addresses.Load() {
		at.retireConns(at.currentConns.Load())
		if at.link != nil {
			at.link.pool.Load().Close()
			at.grpc.CloseIdleConnections()
		}
	}
}
