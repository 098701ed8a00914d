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

// Causes with which an entry's context is canceled, in addition to ErrExpired, ErrRevoked, ErrInvalid and the
// errors of Entry.Decide.
var (
	ErrRouteGone = fault.New(fault.NotFound, "the route was removed")
	ErrNodeEnded = fault.New(fault.Unavailable, "this node may no longer serve users")
)

// Entry describes an open request, stream or tunnel, and the state under which it was admitted.
type Entry struct {
	View    *state.View     // the view under which it was admitted
	Session *Session        // nil for an anonymous caller
	Route   *resource.Route // the route in View
	Stream  bool            // a WebSocket, gRPC stream or tunnel; counted separately
	// Temporary lists the user's temporary groups at admission. Decide is called when they change.
	Temporary []string

	// Decide re-evaluates the access decision. An error ends the entry and becomes its context's cause. It is
	// called when the configuration changes, and also every minute, because time conditions change without a
	// new view. It must be fast and safe for concurrent use. If nil, the decision is not re-evaluated.
	Decide func(*state.View) error

	// Holds checks whether a service's call may continue under another view. An error ends the entry and
	// becomes its context's cause. It must be fast and safe for concurrent use. It is nil for a user's session,
	// which Live checks itself.
	Holds func(*state.View) error

	// Renew returns the session's successor. It is called, one call at a time, once the token is past half of
	// its lifetime. An entry that is not a Stream does not expire until a call has returned. If nil, the entry
	// ends when its token expires.
	Renew func(context.Context) (*Session, error)
}

// LiveConfig configures a Live.
type LiveConfig struct {
	// Node is this node's ID. All entries end if the node is no longer trusted. If empty, this is not checked.
	Node       string
	Redecide   time.Duration         // interval between re-evaluations; defaults to a minute
	Now        func() time.Time      // defaults to time.Now
	Registerer prometheus.Registerer // if nil, no metrics are registered
	// Sweeps is for tests that advance the clock, and may be nil. For each channel received, Run immediately
	// ends or renews the entries that are due, and closes the channel when the renewals have finished.
	Sweeps <-chan chan struct{}
	// Check is the same as Config.Check. Run ends the entries that it refuses within a second.
	Check func(*Session) error
	// PartialGroups is the same as Config.PartialGroups. It applies only to entries with Decide.
	PartialGroups bool
	// Age returns the age of the view, or false if it is unknown. Run re-evaluates an entry within a second of
	// its route refusing that age. If nil, only Redecide applies.
	Age func() (time.Duration, bool)
}

const (
	liveShards    = 32
	sweepEach     = time.Second
	redecideEach  = time.Minute
	membersEach   = 250 * time.Millisecond // how often to check for expired memberships
	kindOfRequest = "request"
	kindOfStream  = "stream"
)

// Live tracks all open requests, streams and tunnels, and ends those that are no longer allowed. Call
// Register for every request and Recheck for every new view. Run handles the entries that expire with time.
type Live struct {
	cfg      LiveConfig
	metrics  *liveMetrics
	requests prometheus.Gauge
	streams  prometheus.Gauge
	latest   atomic.Pointer[state.View]
	size     atomic.Int64 // number of entries in the last snapshot
	renewals sync.WaitGroup
	shards   [liveShards]shard
}

// shard holds some of the entries in a circular doubly linked list with a sentinel.
type shard struct {
	mu   sync.Mutex
	ring openEntry
}

// openEntry is an entry in a shard's list. Its prev and next fields are guarded by the shard's mu.
type openEntry struct {
	Entry
	session    atomic.Pointer[Session] // the current session; Entry.Session is the one at admission
	renewAt    atomic.Int64            // earliest renewal in Unix seconds; 0 means now, -1 means in progress
	prev, next *openEntry
	cancel     context.CancelCauseFunc
	ended      atomic.Bool
	released   atomic.Bool
	decided    atomic.Pointer[resource.Configuration] // the configuration under which Decide last succeeded
	temporary  atomic.Pointer[[]string]               // the temporary groups at that time
}

// NewLive returns a Live with no entries.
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

// Register adds an entry, and returns a context that is canceled, with a cause, when the entry is no longer
// allowed. Call release when the request has finished. If a view newer than e.View has already arrived, the
// entry is checked against it immediately, so no change is missed.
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

	// Recheck stores the view before it walks the shards, so either it finds o or its view is visible here. Two
	// views with the same revision can differ if this node received a change that it could not apply, so use
	// the latest.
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

// Recheck ends the entries that view no longer allows. It first checks sessions, nodes and routes, and then
// re-evaluates decisions where the configuration or a membership has changed. state.Source must call it for
// every view.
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

// checker checks entries against one view. It caches its lookups, because many entries share a signing key.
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

// checkMembership ends the entry if its node, route or session is no longer valid. It reports whether the
// entry remains a candidate for re-evaluation.
func (l *Live) checkMembership(o *openEntry, c *checker) bool {
	// Skip an entry that was admitted under a newer view than the one being checked.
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

// followMemberships re-evaluates the entries of users whose membership has expired according to this node's
// clock.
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
	groups := l.temporaryOf(o, view) // read first, so that a concurrent expiry makes the entry outdated
	err := o.Decide(view)
	// Decide reads the clock after the view was loaded, so it may have missed the extension of a membership.
	// Retry only once, so that a stream of new views cannot postpone a refusal.
	if latest := l.latest.Load(); err != nil && latest != nil && view.Revision.Before(latest.Revision) {
		view, groups = latest, l.temporaryOf(o, latest)
		err = o.Decide(view)
	}
	if err != nil {
		// Recheck may not have reached this entry yet. Prefer its reason, because Decide cannot distinguish an
		// untrusted node from a removed route.
		l.end(o, cmp.Or(l.checker(view).membership(o), fmt.Errorf("decide again: %w", err)))
		return
	}
	o.decided.Store(view.Config)
	o.temporary.Store(&groups)
}

// end cancels the entry's context, at most once. The entry stays registered until its owner releases it.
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

// snapshot returns all entries that have not been ended.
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

// Run ends entries within a second of their session's expiry, and periodically re-evaluates their decisions,
// until ctx is canceled.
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
			l.renewals.Wait() // a renewal from before the clock moved must not block the next one
			l.sweep(ctx)
			l.renewals.Wait()
			close(done)
		case <-redecide.C:
			l.redecide(ctx)
		}
	}
}

func (l *Live) sweep(ctx context.Context) {
	l.redecideStale()

	now := l.cfg.Now()
	for _, o := range l.snapshot() {
		if err := checkLocally(l.cfg.Check, o.session.Load()); err != nil {
			l.end(o, err)
			continue
		}

		awaits := o.awaitsRenewal() // read first, because a renewal stores its session before it finishes
		switch s := o.session.Load(); {
		case s == nil:
		case s.over(now) && !awaits:
			l.end(o, ErrExpired)
		case o.Renew != nil && s.Due(now):
			l.renew(ctx, o, now)
		}
	}
}

// redecideStale re-evaluates the entries whose route refuses a view of the current age.
func (l *Live) redecideStale() {
	if l.cfg.Age == nil {
		return
	}
	age, known := l.cfg.Age()
	view := l.latest.Load()
	if view == nil || known && age < resource.MinMaxStaleness {
		return
	}

	for _, o := range l.snapshot() {
		route := view.Config.Route(o.Route.Name)
		if route != nil && (!known || route.RefusesAge(age)) && o.Decide != nil &&
			!view.Revision.Before(o.View.Revision) {
			l.decide(o, view)
		}
	}
}

func (s *Session) over(now time.Time) bool { return !now.Before(s.Expires.Add(keyring.Skew)) }

// awaitsRenewal reports whether a request is still waiting for its first result from Renew. Such a request
// must not expire yet: it may have been admitted just before its token expired, and has already reached the
// application.
func (o *openEntry) awaitsRenewal() bool { return o.Renew != nil && !o.Stream && o.renewAt.Load() <= 0 }

// renewAgain is how long an entry whose session could not be renewed waits before it tries again.
const renewAgain = 30 * time.Second

// renew renews an entry's session in the background, and re-evaluates the decision with the new session.
func (l *Live) renew(ctx context.Context, o *openEntry, now time.Time) {
	at := o.renewAt.Load()
	// Ignore a retry time that is too far in the future, because it was set while the clock was ahead.
	waits := now.Unix() < at && at <= now.Add(2*renewAgain).Unix()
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

// Stats holds the session and request counts that a node reports.
type Stats struct {
	Sessions int // distinct sessions that have an open entry or were recently used
	Requests int
	Streams  int
}

// Stats counts the open entries. The recent argument yields additional session IDs to count, such as those
// from Verifier.Recent.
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
