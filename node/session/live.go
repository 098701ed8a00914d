package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// Why something open is ended, beside ErrExpired, ErrRevoked, ErrInvalid and what Entry.Decide returns: the
// context's cause.
var (
	ErrRouteGone = fault.New(fault.NotFound, "the route was removed")
	ErrNodeEnded = fault.New(fault.Unavailable, "this node may no longer serve users")
)

// Entry is an open request, stream or tunnel, and what let it through.
type Entry struct {
	View    *state.View     // by which it was let through
	Session *Session        // nil: nobody
	Route   *resource.Route // of View
	Stream  bool            // a WebSocket, gRPC stream or tunnel: counted apart
	// Temporary lists the temporary groups with which it was let through. Decide is called when they change.
	Temporary []string

	// Decide decides again; an error ends the entry, and is the cause. It is called when the configuration has
	// changed, and each minute, because conditions on time change without a view. Nil: there is nothing to
	// decide. It must be quick and safe for concurrent use.
	Decide func(*state.View) error

	// Holds says whether the call of a service may go on by another view; an error ends the entry, and is the
	// cause. It must be quick and safe for concurrent use. Nil: the session is a user's, which Live checks.
	Holds func(*state.View) error

	// Renew returns the session's successor. It is called, one call at a time, from the middle of the token's
	// life on. An entry that is no Stream does not expire before a call has returned. Nil: the entry ends
	// with its token.
	Renew func(context.Context) (*Session, error)
}

// LiveConfig is that of Live.
type LiveConfig struct {
	// Id of this node: if it is no longer trusted, all ends; empty: not looked at.
	Node       string
	Redecide   time.Duration         // default a minute
	Now        func() time.Time      // default time.Now
	Registerer prometheus.Registerer // nil: no metrics
	// Sweeps is for tests that move the clock. For each channel, Run ends and renews what is due at once, and
	// closes the channel when the renewals are done. It may be nil.
	Sweeps <-chan chan struct{}
	// Check is the same as Config.Check. Run ends the entries that it refuses within a second.
	Check func(*Session) error
	// PartialGroups is the same as Config.PartialGroups. It applies only to entries with Decide.
	PartialGroups bool
}

const (
	liveShards    = 32
	sweepEach     = time.Second
	redecideEach  = time.Minute
	membersEach   = 250 * time.Millisecond // how soon the end of a membership is noticed
	kindOfRequest = "request"
	kindOfStream  = "stream"
)

// Live is the set of all that is open. Register is for every request; Recheck for each view; Run for what
// ends by time alone.
type Live struct {
	cfg      LiveConfig
	metrics  *liveMetrics
	requests prometheus.Gauge
	streams  prometheus.Gauge
	latest   atomic.Pointer[state.View]
	size     atomic.Int64 // at the last snapshot
	renewals sync.WaitGroup
	shards   [liveShards]shard
}

// shard is a part of the set, a ring around its own first.
type shard struct {
	mu   sync.Mutex
	ring openEntry
}

// openEntry is an entry in the ring of its shard; prev and next are guarded by the shard's mu.
type openEntry struct {
	Entry
	session    atomic.Pointer[Session] // the present one, where Entry.Session is what let it through
	renewAt    atomic.Int64            // unix seconds: not before; 0: at once; -1: a call is under way
	prev, next *openEntry
	cancel     context.CancelCauseFunc
	ended      atomic.Bool
	released   atomic.Bool
	decided    atomic.Pointer[resource.Configuration] // by which Decide last said yes
	temporary  atomic.Pointer[[]string]               // with which it did
}

// NewLive makes a Live.
func NewLive(cfg LiveConfig) *Live {
	fallback.Clock(&cfg.Now)
	fallback.Positive(&cfg.Redecide, redecideEach)
	l := &Live{cfg: cfg, metrics: newLiveMetrics(cfg.Registerer)}
	l.requests, l.streams = l.metrics.open.WithLabelValues(kindOfRequest),
		l.metrics.open.WithLabelValues(kindOfStream)
	for i := range l.shards {
		first := &l.shards[i].ring
		first.prev, first.next = first, first
	}
	return l
}

// Register adds an entry, and returns a context that ends, with its cause, once the entry no longer holds.
// Call release when it is over. If a newer view came between the entry's and now, the entry is checked
// against it at once: none slips through.
func (l *Live) Register(ctx context.Context, e Entry) (_ context.Context, release func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	o := &openEntry{Entry: e, cancel: cancel}
	o.session.Store(e.Session)
	o.decided.Store(e.View.Config)
	o.temporary.Store(&o.Temporary)
	gauge := l.requests
	if e.Stream {
		gauge = l.streams
	}
	s := &l.shards[rand.Uint32N(liveShards)] //nolint:gosec // it spreads load
	s.mu.Lock()
	o.prev, o.next = s.ring.prev, &s.ring
	o.prev.next, s.ring.prev = o, o
	s.mu.Unlock()
	gauge.Inc()
	// Recheck stores the view before it walks the shards: either it meets o, or its view is seen here.
	// Two views of one revision differ where this node was told what it could not follow: the latest counts.
	if v := l.latest.Load(); v != nil && v != e.View && !v.Revision.Before(e.View.Revision) {
		if l.checkMembership(o, l.checker(v)) && l.outdated(o, v) {
			l.decide(o, v)
		}
	}
	return ctx, func() {
		if o.released.Swap(true) {
			return
		}
		s.mu.Lock()
		o.prev.next, o.next.prev = o.next, o.prev
		s.mu.Unlock()
		gauge.Dec()
		cancel(nil)
	}
}

// Recheck ends what no longer holds in the view: sessions, nodes and routes first, then, where the
// configuration or a membership has changed, decisions. It is state.Source's to call, with each view.
func (l *Live) Recheck(view *state.View) {
	l.latest.Store(view)
	c := l.checker(view)
	var undecided []*openEntry
	for _, o := range l.snapshot() {
		if l.checkMembership(o, c) && l.outdated(o, view) {
			undecided = append(undecided, o)
		}
	}
	for _, o := range undecided {
		l.decide(o, view)
	}
}

// checker is one view's answers, remembered: many entries share a signing key.
type checker struct {
	view      *state.View
	nodeEnded bool
	partial   bool // LiveConfig.PartialGroups
	keys      map[string]*membershipOf
}

type membershipOf struct {
	node *keyring.Node
	err  error
}

func (l *Live) checker(view *state.View) *checker {
	c := &checker{view: view, keys: map[string]*membershipOf{}, nodeEnded: view.Problem != nil,
		partial: l.cfg.PartialGroups}
	if l.cfg.Node != "" {
		n := view.Keyring.Nodes[l.cfg.Node]
		c.nodeEnded = c.nodeEnded || n == nil || !n.Trusted()
	}
	return c
}

// checkMembership reports whether the entry is still to be decided on.
func (l *Live) checkMembership(o *openEntry, c *checker) bool {
	// Let through by a newer view than the one that is gone through.
	if o.ended.Load() || c.view.Revision.Before(o.View.Revision) {
		return false
	}
	if err := c.membership(o); err != nil {
		l.end(o, err)
		return false
	}
	return true
}

func (c *checker) membership(o *openEntry) error {
	if c.nodeEnded {
		return ErrNodeEnded
	}
	route := o.Route
	if c.view.Config != o.View.Config {
		if route = c.view.Config.Route(o.Route.Name); route == nil {
			return ErrRouteGone
		}
	}
	s := o.session.Load()
	switch {
	case s == nil:
		return nil
	case o.Holds != nil:
		return o.Holds(c.view)
	}
	if err := unrevoked(c.view, s, c.partial && o.Decide != nil); err != nil {
		return err
	}
	at := c.membershipOf(s.KID)
	if at.err != nil {
		return at.err
	}
	if err := inTime(at.node, s.IssuedAt); err != nil {
		return err
	}
	switch {
	case !c.view.Selects(at.node, route):
		return invalid("minting node %s does not speak for route %s", at.node.ID, route.Name)
	case !route.Takes(s.Identity.Provider()):
		return &ProviderError{s, route.Name}
	}
	return nil
}

func (c *checker) membershipOf(kid string) *membershipOf {
	at := c.keys[kid]
	if at == nil {
		at = &membershipOf{}
		_, at.node, at.err = membership(c.view, kid, nil)
		c.keys[kid] = at
	}
	return at
}

// outdated reports whether the configuration or the user's temporary groups have changed since the entry was
// last decided.
func (l *Live) outdated(o *openEntry, view *state.View) bool {
	return o.Decide != nil && (o.decided.Load() != view.Config || l.groupsChanged(o, view))
}

func (l *Live) groupsChanged(o *openEntry, view *state.View) bool {
	return !slices.Equal(*o.temporary.Load(), l.temporaryOf(o, view))
}

func (l *Live) temporaryOf(o *openEntry, view *state.View) []string {
	if s := o.session.Load(); s != nil && view.HasAccessRequests() {
		return view.Memberships(&s.Identity, l.cfg.Now()).Groups()
	}
	return nil
}

// followMemberships decides again for users whose membership has ended by this node's clock.
func (l *Live) followMemberships() {
	view := l.latest.Load()
	if view == nil || !view.HasAccessRequests() {
		return
	}
	for _, o := range l.snapshot() {
		if o.Decide != nil && !view.Revision.Before(o.View.Revision) && l.groupsChanged(o, view) {
			l.decide(o, view)
		}
	}
}

func (l *Live) decide(o *openEntry, view *state.View) {
	groups := l.temporaryOf(o, view) // first: if one ends meanwhile, the entry is outdated at once
	err := o.Decide(view)
	// Decide reads the clock after the view was taken, so it may have missed the extension of a membership.
	// It gets one more try only: a stream of views must not put off a refusal.
	if latest := l.latest.Load(); err != nil && latest != nil && view.Revision.Before(latest.Revision) {
		view, groups = latest, l.temporaryOf(o, latest)
		err = o.Decide(view)
	}
	if err != nil {
		// Recheck may not have come to this entry yet. Its reason comes first: to a decision, a node that is no
		// longer trusted looks like a route that was removed.
		l.end(o, cmp.Or(l.checker(view).membership(o), fmt.Errorf("decide again: %w", err)))
		return
	}
	o.decided.Store(view.Config)
	o.temporary.Store(&groups)
}

// end cancels once; the entry stays until its owner releases it.
func (l *Live) end(o *openEntry, cause error) {
	if o.ended.Swap(true) {
		return
	}
	l.metrics.ended.WithLabelValues(endReason(cause)).Inc()
	o.cancel(cause)
}

func endReason(err error) string {
	switch {
	case errors.Is(err, ErrRouteGone):
		return "route_gone"
	case errors.Is(err, ErrNodeEnded):
		return "node"
	case fault.Is(err, fault.Unauthenticated), errors.As(err, new(*ProviderError)):
		return reason(err)
	}
	return "decision"
}

// snapshot is every entry that has not been ended.
func (l *Live) snapshot() []*openEntry {
	all := make([]*openEntry, 0, l.size.Load()+64)
	for i := range l.shards {
		s := &l.shards[i]
		s.mu.Lock()
		for o := s.ring.next; o != &s.ring; o = o.next {
			if !o.ended.Load() {
				all = append(all, o)
			}
		}
		s.mu.Unlock()
	}
	l.size.Store(int64(len(all)))
	return all
}

// Run ends entries whose session has expired, within a second, and decides again, until ctx ends.
func (l *Live) Run(ctx context.Context) error {
	sweep, redecide := time.NewTicker(sweepEach), time.NewTicker(l.cfg.Redecide)
	members := time.NewTicker(membersEach)
	defer members.Stop()
	defer sweep.Stop()
	defer redecide.Stop()
	defer l.renewals.Wait()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-sweep.C:
			l.sweep(ctx)
		case <-members.C:
			l.followMemberships()
		case done := <-l.cfg.Sweeps:
			l.followMemberships()
			l.renewals.Wait() // one that began before the clock moved must not hold up the next
			l.sweep(ctx)
			l.renewals.Wait()
			close(done)
		case <-redecide.C:
			l.redecide(ctx)
		}
	}
}

func (l *Live) sweep(ctx context.Context) {
	now := l.cfg.Now()
	for _, o := range l.snapshot() {
		if err := checkLocally(l.cfg.Check, o.session.Load()); err != nil {
			l.end(o, err)
			continue
		}

		awaits := o.awaitsRenewal() // first: a renewal stores its session before it ends
		switch s := o.session.Load(); {
		case s == nil:
		case s.over(now) && !awaits:
			l.end(o, ErrExpired)
		case o.Renew != nil && s.Due(now):
			l.renew(ctx, o, now)
		}
	}
}

func (s *Session) over(now time.Time) bool { return !now.Before(s.Expires.Add(keyring.Skew)) }

// awaitsRenewal reports whether a request has not had its answer from Renew. It may have been let through in
// the last moment of its token, and its application has it.
func (o *openEntry) awaitsRenewal() bool { return o.Renew != nil && !o.Stream && o.renewAt.Load() <= 0 }

// renewAgain is how long an entry whose session could not be renewed waits before it tries again.
const renewAgain = 30 * time.Second

// renew replaces an entry's session beside everything else, and decides again by what the new one says.
func (l *Live) renew(ctx context.Context, o *openEntry, now time.Time) {
	at := o.renewAt.Load()
	waits := now.Unix() < at && at <= now.Add(2*renewAgain).Unix() // a later one is by a clock that was ahead
	if at < 0 || waits || !o.renewAt.CompareAndSwap(at, -1) {
		return
	}
	l.renewals.Go(func() {
		ctx, cancel := context.WithTimeout(ctx, renewAgain)
		defer cancel()
		if s, err := o.Renew(ctx); err == nil {
			o.session.Store(s)
			if view := l.latest.Load(); view != nil && l.checkMembership(o, l.checker(view)) && o.Decide != nil {
				l.decide(o, view)
			}
		}
		if !o.Stream && o.session.Load().over(l.cfg.Now()) {
			l.end(o, ErrExpired)
		}
		o.renewAt.Store(l.cfg.Now().Add(renewAgain).Unix())
	})
}

func (l *Live) redecide(ctx context.Context) {
	for _, o := range l.snapshot() {
		view := l.latest.Load()
		if view == nil || view.Revision.Before(o.View.Revision) {
			view = o.View
		}
		if o.Decide != nil && ctx.Err() == nil {
			l.decide(o, view)
		}
	}
}

// Stats are what a node reports.
type Stats struct {
	Sessions int // distinct ones with something open, or in recent
	Requests int
	Streams  int
}

// Stats counts what is open. recent are further session ids to count, such as Verifier.Recent's.
func (l *Live) Stats(recent iter.Seq[string]) Stats {
	var st Stats
	distinct := map[string]bool{}
	for _, o := range l.snapshot() {
		if o.Stream {
			st.Streams++
		} else {
			st.Requests++
		}
		if s := o.session.Load(); s != nil {
			distinct[s.ID] = true
		}
	}
	if recent != nil {
		for id := range recent {
			distinct[id] = true
		}
	}
	st.Sessions = len(distinct)
	return st
}
