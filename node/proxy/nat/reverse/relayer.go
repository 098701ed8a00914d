package reverse

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	maxRelayed        = 16384 // maximum concurrent connections that a proxy relays
	maxRelayedPerSite = 8192
	// leaveWait matches the time that a stopping proxy allows its own requests to drain.
	leaveWait = 10 * time.Second
	// lastResortDelay makes a draining relay lose a caller's race against any other relay that works. A refusal
	// would cut the site off if there is none, which only the caller can find out.
	lastResortDelay = 3 * hedgeDelay
)

// Relayer lets other nodes use the spare connections of a Pool.
type Relayer struct {
	pool   *Pool
	admits func(site string) bool

	leaving context.Context
	leave   context.CancelFunc

	answers *prometheus.CounterVec
	open    prometheus.Gauge
	bytes   prometheus.Counter

	limit, limitPerSite int

	mu     sync.Mutex
	total  int            // connections being relayed or set up; guarded by mu
	bySite map[string]int // guarded by mu
	// requests holds the relayed connections that can carry users' requests. It is guarded by mu.
	requests map[*splice]notice

	draining atomic.Bool // set by Retire
}

// notice tells a caller to stop using a connection.
type notice struct {
	sent context.Context
	send context.CancelFunc
}

// NewRelayer returns a Relayer that serves a site only if admits returns true for it. The registerer may be
// nil.
func NewRelayer(pool *Pool, admits func(site string) bool, r prometheus.Registerer) *Relayer {
	auto := promauto.With(r)
	relayer := &Relayer{pool: pool, admits: admits, bySite: map[string]int{}, requests: map[*splice]notice{},
		limit: maxRelayed, limitPerSite: maxRelayedPerSite,
		answers: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_relay_requests_total",
			Help: "Requests from other nodes for a connection to a proxy behind NAT, by result.",
		}, []string{"result"}),
		open: auto.NewGauge(prometheus.GaugeOpts{
			Name: "iapmesh_relay_connections",
			Help: "Connections that this proxy relays between other nodes and proxies behind NAT.",
		}),
		bytes: auto.NewCounter(prometheus.CounterOpts{
			Name: "iapmesh_relay_bytes_total",
			Help: "Bytes that this proxy has relayed, in both directions.",
		}),
	}

	relayer.leaving, relayer.leave = context.WithCancel(context.Background())
	return relayer
}

// Run relays until ctx is canceled, and then closes all connections. forProxy and forMesh are the listeners
// for peer.ProtoRelay and peer.ProtoRelayMesh, which are responsible for authorizing callers.
func (r *Relayer) Run(ctx context.Context, forProxy, forMesh net.Listener) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return r.accept(ctx, forProxy, passProxy) })
	g.Go(func() error { return r.accept(ctx, forMesh, passMesh) })
	return g.Wait()
}

func (r *Relayer) accept(ctx context.Context, l net.Listener, pass byte) error {
	var serving sync.WaitGroup
	defer serving.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { l.Close() })
	for {
		c, err := l.Accept()
		if ctx.Err() != nil && err != nil {
			return nil
		}
		if err != nil {
			return fault.New(fault.Internal, "accept a connection to relay: %w", err)
		}
		serving.Go(func() { r.serve(ctx, c, pass) })
	}
}

// Retire tells callers to close their connections once they are unused, and to prefer other relays from now
// on.
func (r *Relayer) Retire() {
	r.draining.Store(true)

	r.mu.Lock()
	defer r.mu.Unlock()
	for _, n := range r.requests {
		n.send()
	}
}

// Retiring returns the number of connections that are still open after Retire.
func (r *Relayer) Retiring() (open int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, n := range r.requests {
		if n.sent.Err() != nil {
			open++
		}
	}
	return open
}

// track makes Retire send a connection's notice, until untrack is called.
func (r *Relayer) track(j *splice, n notice) (untrack func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.requests[j] = n

	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.requests, j)
	}
}

// Leave tells callers to switch to other relays. Call it before canceling Run's context. It returns when
// their connections have closed, or after 10s.
func (r *Relayer) Leave(ctx context.Context) {
	r.leave()
	ctx, cancel := context.WithTimeout(ctx, leaveWait)
	defer cancel()
	for range wait.NowAndTicks(ctx, 10*time.Millisecond) {
		if r.idle() {
			return
		}
	}
}

func (r *Relayer) idle() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.total == 0
}

func (r *Relayer) serve(ctx context.Context, c net.Conn, pass byte) {
	defer abort(c)
	defer context.AfterFunc(ctx, func() { abort(c) })()

	extraWait := r.pool.Patience
	// If c is closed, the read below fails too.
	_ = c.SetDeadline(time.Now().Add(answerWait + dialWait + extraWait))
	msgType, site, err := readRequest(c)
	if err != nil {
		return
	}

	if msgType == connect && pass == passProxy && r.draining.Load() {
		_ = wait.Sleep(r.leaving, lastResortDelay) // enter refuses if the relay is leaving
	}

	if why := r.enter(site); why != 0 {
		r.refuse(c, why)
		return
	}
	defer r.exit(site)

	if msgType == look {
		_, _ = c.Write([]byte{yes}) // the connection closes next either way
		return
	}

	takeCtx, cancel := context.WithTimeout(ctx, dialWait+extraWait)
	// An unparsable address stays zero, which no --cidr restriction allows.
	from, _ := netip.ParseAddrPort(c.RemoteAddr().String())
	spare, err := r.pool.of(site).take(takeCtx, extraWait, pass, appendAddress(nil, from)...)
	cancel()

	switch {
	case errors.Is(err, errRefused):
		r.refuse(c, siteRefuses)
	case err != nil:
		r.refuse(c, notConnected)
	default:
		r.relay(ctx, &splice{caller: c, site: spare, count: r.bytes.Add}, pass)
	}
}

func (r *Relayer) refuse(c net.Conn, why refusal) {
	_, label := why.describe()
	r.answers.WithLabelValues(label).Inc()
	_, _ = c.Write([]byte{byte(why)}) // if this fails, closing also signals a refusal
}

func (r *Relayer) relay(ctx context.Context, j *splice, pass byte) {
	defer j.abort()
	defer context.AfterFunc(ctx, j.abort)()
	r.answers.WithLabelValues("ok").Inc()
	r.open.Inc()
	defer r.open.Dec()
	_ = j.caller.SetDeadline(time.Time{}) // if the connection is closed, the write fails too
	if _, err := j.caller.Write([]byte{yes}); err != nil {
		return
	}
	watch(j.caller)

	var n notice
	n.sent, n.send = context.WithCancel(r.leaving)
	defer n.send()
	if pass == passProxy {
		defer r.track(j, n)()
	}

	// The empty frame cannot split another frame, because each frame is a single Write and concurrent Writes do
	// not interleave.
	defer context.AfterFunc(n.sent, func() { _, _ = j.caller.Write(make([]byte, frameHead)) })()
	j.run()
}

// enter reserves capacity for a connection to a site. It returns 0 on success, or the reason for refusing.
func (r *Relayer) enter(site string) refusal {
	if !r.admits(site) { // check first, because pool.of creates an entry for any ID
		return denied
	}
	if !r.pool.of(site).connected(r.pool.Patience) {
		return notConnected
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.leaving.Err() != nil:
		return stopping
	case r.total >= r.limit || r.bySite[site] >= r.limitPerSite:
		return full
	}
	r.total++
	r.bySite[site]++
	return 0
}

func (r *Relayer) exit(site string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.total--
	r.bySite[site]--
	if r.bySite[site] == 0 {
		delete(r.bySite, site)
	}
}
