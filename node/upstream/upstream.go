// Package upstream sends requests to the upstreams of routes. It chooses the upstream, tries another one if
// the first cannot be reached, and ejects those that fail. It feeds the health model of
// node/internal/healthcheck with what requests show, and with the active checks of Pool.Check and Prober.
//
// Invariants. A request is sent a second time only if the first upstream got nothing of it, or if nothing can
// happen twice: GET, HEAD or OPTIONS without a body. An ejected upstream is still tried if no other
// one can be reached. A node of another region that has failed gets no request while another one works.
// Routes with equal Configs share the connections and the reachability of an upstream, but not its HTTP
// health.
//
// It leaves to others which request may be sent, and what of an answer may be passed on (node/proxy).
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

	"github.com/iapmesh/iapmesh/node/internal/healthcheck"
)

// Config says where an upstream is and how to connect to it.
type Config struct {
	URL               string        // a scheme with host and port; unix:/path; or a NodeURL
	CA                string        // PEM; empty: the system's CAs
	ServerName        string        // in the certificate; empty: the host
	Verify            string        // "ca": accept any certificate that CA issued; otherwise check the name, too
	MinTLS            string        // "1.3"; empty: 1.2
	ClientCertificate string        // name of the secret; empty: none
	Credential        string        // a name for Pool.Authorize; empty: requests are sent as they are
	Connect           time.Duration // for a connection, with TLS
	Answer            time.Duration // from the end of the request to the head of the answer
	Health            string        // how Check checks it: a path, HealthTCP or HealthGRPC; empty: it does not
	HealthOf          string        // the route that checks are made for; empty: they have no headers of a route
	Passive           bool          // a Prober tries it only while it fails
	Node              string        // id of the node; empty: it is none
	Route             string        // for a node: it may reach the application of one route and not of another
	Address           string        // for Try and Send: connect to this address of the name; empty: to any
}

// shared returns the Config by which routes share an upstream. Only a health check with the route's headers
// needs an upstream of its own.
func (c Config) shared() Config {
	if c.Health == "" || c.Health == HealthTCP {
		c.HealthOf = ""
	}
	return c
}

// Upstream is an upstream of the configuration, or one address of its name.
type Upstream struct {
	Name string   // as in the configuration, for logs and records
	URL  *url.URL // http or https: the address by which the application knows itself

	config       Config
	opaque       bool // it does not speak HTTP
	dialer       *dialer
	startTLS     *tls.Config // see StartTLS
	protocols    http.Protocols
	currentConns atomic.Pointer[connPool]   // to an application; see conns
	grpc         *http.Transport            // for gRPC streams to a node
	prepareCheck *func(*http.Request) error // nil: nothing to add. A pointer keeps Upstream comparable
	name         *name                      // in the URL; nil: none that is looked up
	// Nil without Config.Credential.
	authorize *func(*http.Request) (string, error)
	// Those that get the requests: the addresses of the name, or this one alone.
	addresses atomic.Pointer[[]*Upstream]
	// Of a node: all routes share its connections. Nil: it is an application.
	connections *Upstream
	link        *link // of the connections to a node
	nodes       Nodes

	pool   *Pool
	health healthcheck.Address
	open   atomic.Int64 // requests

	lastSuspect  atomic.Int64 // when an HTTP check or a login probe last needed it, in Unix nanoseconds
	checkStatus  atomic.Int32 // of the last health check with all headers
	checkForm    atomic.Int32 // see checkCompatibly
	oneOfSeveral atomic.Bool  // its name has other addresses, too
	dropped      atomic.Bool  // it was an address of a name that no longer exists
	detached     bool         // it exists for one call of Pool.Try
}

// Dial makes one more connection to an application that Group.Dial has returned. It is not counted.
func (u *Upstream) Dial(ctx context.Context) (net.Conn, error) { return u.dialer.dial(ctx) }

// StartTLS verifies an application whose own protocol says when TLS begins; nil for others. It is shared.
func (u *Upstream) StartTLS() *tls.Config { return u.startTLS }

// Done must be called once for each answer of Group.Do, when it has been read.
func (u *Upstream) Done() { u.open.Add(-1) }

// begin counts a request.
func (u *Upstream) begin() {
	u.open.Add(1)
	u.health.Begin()
}

// silent reports whether the upstream has answered nobody in the second half of the time since then.
func (u *Upstream) silent(since time.Time) bool {
	now := time.Now()
	return now.UnixNano()-u.health.LastResponse() > int64(now.Sub(since)/2)
}

// Pool has the upstreams of all routes.
type Pool struct {
	Resolver *net.Resolver // for names in URLs; default: the system's
	Every    time.Duration // between health checks, and between lookups of a name; default 5 s
	// PrepareCheck gives a health check the Host and the headers that requests of the route in Config.HealthOf
	// have. An error fails the check. It may be nil.
	PrepareCheck func(route string, r *http.Request) error
	// Authorize returns the Authorization header of a request to an upstream with a Credential; empty: none.
	// After an error, the upstream counts as not reached. It also gets an empty request before each connection.
	Authorize func(c Config, r *http.Request) (string, error)

	log         *slog.Logger
	certificate Certificate
	nodes       Nodes
	routes      healthcheck.Routes // may be nil
	unrouted    *healthcheck.Route // the HTTP health of groups without a route
	halfOpen    func() bool        // see halfOpenWorks

	maxConnectionAge time.Duration
	now              func() time.Time // measures how long a name has been missing

	mu        sync.Mutex
	upstreams map[Config]*Upstream
}

// NewPool makes a Pool. Nodes may be nil if no Config has a NodeURL.
func NewPool(log *slog.Logger, certificate Certificate, nodes Nodes) *Pool {
	routes, _ := nodes.(healthcheck.Routes) // optional, because the released signature cannot change
	return &Pool{log: log, certificate: certificate, nodes: nodes, routes: routes, Every: checkEvery,
		unrouted:  &healthcheck.Route{Path: "/", States: new(healthcheck.States)},
		halfOpen:  sync.OnceValue(func() bool { return halfOpenWorks(context.Background()) }),
		upstreams: map[Config]*Upstream{}, maxConnectionAge: maxConnectionAge, now: time.Now}
}

// get returns the upstream with this Config; p.mu is held.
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
		u.connections, _ = p.get(c) // its URL is valid, too
	}
	p.upstreams[c] = u
	return u, nil
}

func (p *Pool) newUpstream(c Config) (*Upstream, error) {
	u := &Upstream{config: c, pool: p, nodes: p.nodes, authorize: p.authorizer(c)}
	if c.HealthOf != "" && p.PrepareCheck != nil {
		u.prepareCheck = new(func(r *http.Request) error { return p.PrepareCheck(c.HealthOf, r) })
	}
	u.addresses.Store(&[]*Upstream{u})
	err := u.connectBy(c, p)
	u.health.Upstream, u.health.Log = u.Name, p.log
	return u, err
}

// Keep forgets all upstreams but those of the groups. Requests to them that have begun go on.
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
	u.retireConns(u.currentConns.Load()) // checks connect by name until the addresses are known
	for _, at := range *u.addresses.Load() {
		at.retireConns(at.currentConns.Load())
		if at.link != nil {
			at.link.pool.Load().Close()
			at.grpc.CloseIdleConnections()
		}
	}
}
