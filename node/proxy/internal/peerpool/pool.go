// Package peerpool manages a proxy's connections to one proxy in another region, and chooses the connection
// for each request (docs/decisions/0041-cross-region-requests-use-a-proxy.md).
//
//   - Most requests use a lane, which is one of several HTTP/2 connections (lane.go). A response's
//     flow-control window grows if it limits a download (transfer.go, window.go).
//   - A large upload gets a dedicated HTTP/1.1 connection, which later uploads reuse (http1.go).
//   - A WebSocket or tunnel consumes an HTTP/1.1 connection, if possible a spare one (spare.go, ping.go).
//
// A pooled connection can die unnoticed, for example when a firewall loses its state. A request on such a
// connection is retried once the peer has promised not to serve it (ticket.go, ledger.go, replay.go).
//
// Extra lanes and spare connections are opened in the background, only to a distant peer, and only while
// there is traffic. They and the larger windows are optional: without them, requests are merely slower.
//
// Peer health and failover are handled by node/proxy/upstream, and authentication by cluster/peer.
//
// The guard against request smuggling closes only user connections, because the first proxy re-encodes the
// request framing.
package peerpool

import (
	"context"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"
)

const (
	// SmallBody is the maximum size of a request body that is sent over a shared connection.
	SmallBody = 64 << 10

	// distantFrom is the dial time above which it is worth opening connections in advance.
	distantFrom = 20 * time.Millisecond
	// extraFor is how long extra connections stay open after the traffic that needed them.
	extraFor   = time.Minute
	sweepEvery = 5 * time.Second
	// extraCost estimates the memory of an idle connection, in bytes.
	extraCost = 64 << 10

	// A quiet lane sends an HTTP/2 ping after pingEvery, and a connection is considered lost if a ping goes
	// unanswered for lostAfter. TCP doubles its retransmission timeout, so a 7s outage can delay a ping by 15s.
	pingEvery = 5 * time.Second
	lostAfter = 16 * time.Second
	// staleAfter is how long a lane may be silent and still get new requests. During a short outage, requests
	// are better off waiting on an existing connection than dialing.
	staleAfter = pingEvery + 8*time.Second

	laneIdleWait = 10 * time.Minute
	// http1IdleWait is short because HTTP/1.1 has no keep-alive pings to detect that the peer of an idle
	// connection is gone.
	http1IdleWait = 30 * time.Second
)

// Host is the proxy that owns the pool.
type Host interface {
	// Reserve reserves optional memory from the budget. It returns nil if there is none to spare.
	Reserve(bytes int64) (release func())
	// ResponseBuffer returns a function that sets how many unread response bytes are charged to the request
	// with this context. The function must not block. If it returns false, the pool drops the response.
	ResponseBuffer(ctx context.Context) (resize func(bytes int64) bool)
	// IsStream reports whether the request with this context may stay open indefinitely.
	IsStream(ctx context.Context) bool
	// HasSideEffects reports whether the upgrade request with this context has side effects of its own, as
	// kubectl exec does.
	HasSideEffects(ctx context.Context) bool
	// SmallMesh reports whether every proxy can afford extra connections from all other proxies.
	SmallMesh() bool
}

// Config configures a Pool for one peer. All fields except Host are required.
type Config struct {
	Name string // the host name used in request URLs
	Host Host

	Dial      func(context.Context) (net.Conn, error) // dials for a waiting request
	DialAhead func(context.Context) (net.Conn, error) // dials in the background; must have a timeout
	// DialTime returns the duration of the last Dial, which is at least one round trip.
	DialTime func() time.Duration

	// NewTransport returns a new transport. The pool overrides its dialer, idle timeout and HTTP/2 settings.
	NewTransport func(http.Protocols) *http.Transport
}

type dialFunc = func(context.Context) (net.Conn, error)

// Pool holds the connections to one peer. It is safe for concurrent use.
type Pool struct {
	cfg               Config
	uploads, upgrades *http.Transport
	clock             atomic.Pointer[peerClock] // from the latest HTTP/1.1 ping; nil if no Ledger is known
	lastTicket        atomic.Uint64
	reconnects        singleflight.Group // see transfer.withdraw
	created           time.Time
	heard             atomic.Int64 // the pool's age when any connection last received data

	mu            sync.Mutex
	lanes         []*lane // the first one is never removed, and never carries gRPC streams
	lastGRPC      *lane   // the latest gRPC lane, which is also never removed
	downloads     int
	spares        []*spare // oldest first
	dialingSpares int
	wantLanes     demand    // not counting the lanes that gRPC streams occupy
	eagerUntil    time.Time // at least eagerLanes are wanted until this time
	wantSpares    demand
	pausedUntil   time.Time // no background dials before this time
	// trustedFrom is a value of Pool.age. A lane that has received no data since then gets no new requests.
	trustedFrom int64
	sweeping    bool // a sweep is scheduled
	closed      bool
}

// demand is the highest number of connections requested recently.
type demand struct {
	count int
	until time.Time
}

func (d *demand) at(now time.Time) int {
	if now.Before(d.until) {
		return d.count
	}
	return 0
}

func (d *demand) raise(count int, now time.Time) {
	if count >= d.at(now) {
		d.count, d.until = count, now.Add(extraFor)
	}
}

// New returns a pool without connections.
func New(cfg Config) *Pool {
	p := &Pool{cfg: cfg, created: time.Now()}
	p.lastTicket.Store(rand.Uint64()) //nolint:gosec // no secret: it only avoids the tickets of earlier pools
	p.uploads, p.upgrades = p.newHTTP1(p.dialHTTP1), p.newHTTP1(p.dialForUpgrade)
	p.addLane()
	return p
}

// age returns the nanoseconds since the pool was created. It serves as a monotonic clock that fits in an
// atomic integer.
func (p *Pool) age() int64 { return int64(time.Since(p.created)) }

// isDistantAndAlive reports whether the peer is far enough away that saving a round trip matters, and has
// sent data within the ping interval.
func (p *Pool) isDistantAndAlive() bool {
	dialTime := p.cfg.DialTime()
	return dialTime >= distantFrom && p.age()-p.heard.Load() <= int64(pingEvery+dialTime)
}

// For returns a RoundTripper for a route's requests.
func (p *Pool) For(route string) http.RoundTripper { return routeTransport{p, route} }

type routeTransport struct {
	pool  *Pool
	route string
}

func (t routeTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	p := t.pool
	switch {
	case p.mayUseSpare(r):
		return p.sendHTTP1(p.upgrades, r, http1Retries)
	case !isUpgrade(r) && (hasSmallBody(r) || IsGRPCStream(r)):
		return p.sendOnLane(t.route, r)
	}
	return p.sendHTTP1(p.uploads, r, http1Retries)
}

func isUpgrade(r *http.Request) bool { return len(r.Header["Upgrade"]) > 0 }

func hasSmallBody(r *http.Request) bool {
	return r.Body == nil || r.ContentLength > 0 && r.ContentLength <= SmallBody
}

// IsGRPCStream reports whether r is a gRPC request whose body may be large. Such a request needs HTTP/2
// regardless of its size.
func IsGRPCStream(r *http.Request) bool {
	return !hasSmallBody(r) && strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc")
}

// noteTraffic raises the demand for extra connections. A request does not reveal whether it will be a
// download, so in a small mesh every request prepares for downloads and tunnels. The caller must hold p.mu.
func (p *Pool) noteTraffic(now time.Time) {
	if p.opensExtras(now) && p.cfg.Host.SmallMesh() {
		// Keep these lanes open as long as the first lane. Otherwise concurrent downloads that start after a
		// pause would all share the one open connection.
		p.eagerUntil = now.Add(laneIdleWait)
		p.wantSpares.raise(eagerSpares, now)
	}
}

// opensExtras reports whether extra connections may be opened now. The caller must hold p.mu.
func (p *Pool) opensExtras(now time.Time) bool {
	return !p.closed && !now.Before(p.pausedUntil) && p.cfg.DialTime() >= distantFrom
}

// fill starts opening the missing extra connections. If a request needs to dial, its dial must start first,
// because a proxy behind NAT supplies only a few connections at a time. The caller must hold p.mu.
func (p *Pool) fill(now time.Time) {
	if p.opensExtras(now) {
		p.fillSpares(now)
		p.fillLanes(now)
	}
}

// scheduleSweep schedules a sweep unless one is pending. It must be called after creating an extra
// connection. The caller must hold p.mu.
func (p *Pool) scheduleSweep() {
	if !p.sweeping {
		p.sweeping = true
		time.AfterFunc(sweepEvery, p.sweep)
	}
}

// sweep closes the extra connections that are no longer needed. It reschedules itself only while some remain,
// so an idle pool has no timer.
func (p *Pool) sweep() {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()

	p.trimLanes(now)
	p.trimSpares(now)

	p.sweeping = false
	if len(p.spares) > 0 || slices.ContainsFunc(p.lanes, p.isExtra) {
		p.scheduleSweep()
	}
}

// pause suspends background dials after one has failed. The peer may only be busy, so existing connections
// stay open.
func (p *Pool) pause() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pausedUntil = time.Now().Add(sweepEvery)
}

// suspect closes idle connections when there is evidence that the peer is shutting down or gone. The next
// request then dials, and a dial can fail over quickly and safely.
func (p *Pool) suspect() {
	p.pause()

	p.mu.Lock()
	p.dropSpares(len(p.spares))
	idle := []*http.Transport{p.uploads, p.upgrades}
	for _, l := range p.lanes {
		if p.closed || l.requests == 0 {
			idle = append(idle, l.transport)
		}
	}
	p.mu.Unlock()

	for _, t := range idle {
		t.CloseIdleConnections()
	}
}

// distrustBefore is called when a connection was found dead at the given pool age. A firewall that dropped
// one connection has probably dropped them all, so busy lanes get no new requests until they receive data
// again.
func (p *Pool) distrustBefore(age int64) {
	p.mu.Lock()
	p.trustedFrom = max(p.trustedFrom, age)
	p.mu.Unlock()

	p.suspect()
}

// Close closes the idle connections and stops opening new ones in advance. In-flight requests can still
// finish. Call Close again afterward to close their connections immediately.
func (p *Pool) Close() {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()

	p.suspect()
}
