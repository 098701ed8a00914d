package probe

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
)

const (
	tick       = 2 * time.Second  // polling interval while any login is failing
	probeWait  = 10 * time.Second // timeout for a background probe
	maxRunning = 64               // maximum number of concurrent background probes
)

// Login identifies one login that the mesh performs on an upstream server.
type Login struct {
	Route, Upstream string
	Account         string // empty if the protocol has no accounts
	Address         string // empty unless the upstream's host name resolves to several addresses
	// Server names one server of a fleet. Only Check probes such a login, and it is never listed as failing,
	// because a fleet may have thousands of servers.
	Server string
}

// sameAccount reports whether two logins differ at most in their address.
func (l Login) sameAccount(other Login) bool {
	other.Address = l.Address
	return l == other
}

// Target describes how to probe a Login under the current configuration.
type Target struct {
	Probe Func
	Trial Trial // RequestID and Hints are filled in later
	// Record writes the probe's audit record and returns once it is on disk. caller is empty unless the probe
	// was requested through doctor. The returned end function records the result.
	Record func(ctx context.Context, caller string) (id string, end func(error), err error)
	Terms
}

// Terms holds the configuration that determines how often a login may be probed.
type Terms struct {
	// Credential is a digest of the credential that the mesh presents to the server. Route is a digest of the
	// login's other settings.
	Credential, Route [32]byte
	Proxies           int // number of proxies that perform this login
}

// Config configures a Monitor. All fields are required.
type Config struct {
	Find    func(Login) *Target // returns nil if this node does not perform the login
	Changed func() bool         // reports whether Find's results may have changed since the last call
	Now     func() time.Time
}

// Monitor tracks whether one proxy can log in to its upstream servers, for each address and account (see
// package healthcheck). It schedules its own probes, because their rate depends on how many failed logins a
// server has already counted.
type Monitor struct {
	cfg  Config
	wake chan struct{}

	mu      sync.Mutex
	servers map[string]*server
	entries map[Login]*entry
	watched map[Login]*entry // includes all active entries
	added   bool             // an entry was added to watched since Run last checked
}

// entry is the state of one login. It is guarded by Monitor.mu.
type entry struct {
	login  Login
	server *server
	terms  *Terms // from the latest Target; nil until the first probe

	worked, failed string // see Hints
	// health is Suspect after a user's login fails and Unhealthy after a probe fails. When it is Unhealthy, its
	// error is a *Failure.
	health healthcheck.State

	queued        bool
	next          time.Time // earliest time for the next background probe
	newCredential bool      // the credential has changed since the last probe
	streak        int       // number of consecutive refusals
	refusal       *Failure  // the most recent refusal
	pauseEnds     time.Time
	challenges    []string
}

func (e *entry) active() bool { return e.health.NeedsCheck() }

// NewMonitor returns a Monitor. Call Run to start background probes.
func NewMonitor(cfg Config) *Monitor {
	return &Monitor{cfg: cfg, wake: make(chan struct{}, 1), servers: map[string]*server{},
		entries: map[Login]*entry{}, watched: map[Login]*entry{}}
}

// entry returns the entry for l, creating it if necessary. The caller must hold mu.
func (m *Monitor) entry(l Login) *entry {
	if m.servers[l.Upstream] == nil {
		m.servers[l.Upstream] = &server{turn: make(chan struct{}, 1)}
	}
	if e := m.entries[l]; e != nil {
		return e
	}

	e := &entry{login: l, server: m.servers[l.Upstream]}
	for _, other := range m.entries {
		if l.sameAccount(other.login) {
			e.worked = cmp.Or(e.worked, other.worked)
			m.refresh(other) // drops the entry if DNS no longer returns its address
		}
	}
	m.entries[l] = e
	return e
}

// watch adds e to the entries that Run monitors. The caller must hold mu.
func (m *Monitor) watch(e *entry) {
	if e.login.Server != "" {
		return
	}
	m.added = m.added || m.watched[e.login] != e
	m.watched[e.login] = e
	wait.Signal(m.wake)
}

// Failed records that a user's login failed, and schedules a probe. See Hints for the meaning of scope.
func (m *Monitor) Failed(l Login, scope string, risk Risk) {
	m.mu.Lock()
	defer m.mu.Unlock()
	e, now := m.entry(l), m.cfg.Now()
	if e.active() {
		return
	}

	// Count only the first refusal, or users could postpone all probes indefinitely.
	if risk != Harmless && len(e.server.counted(l, now)) == 0 {
		e.server.refusals = append(e.server.refusals, refusal{l, risk, now})
	}

	e.failed = scope
	e.health.Suspect()
	m.watch(e)
}

// Worked records that the server accepted the credential for a user's login.
func (m *Monitor) Worked(l Login, scope string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	e := m.entry(l)
	e.worked = scope
	e.recordSuccess()
}

// Failing is a login whose last probe failed.
type Failing struct {
	Login
	Cause string
	Since time.Time
}

// Failing returns the logins whose last probe failed, sorted by route.
func (m *Monitor) Failing() (out []Failing) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for l, e := range m.watched {
		if f := e.health.Failure(); f.Err != nil {
			out = append(out, Failing{l, f.Err.Error(), f.Since})
		}
	}
	slices.SortFunc(out, func(a, b Failing) int {
		return cmp.Or(cmp.Compare(a.Route, b.Route), cmp.Compare(a.Upstream, b.Upstream),
			cmp.Compare(a.Account, b.Account), cmp.Compare(a.Address, b.Address))
	})
	return out
}

// Run probes failing logins until ctx is canceled. It is idle while no login is failing.
func (m *Monitor) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	slots := make(chan struct{}, maxRunning)

	for ctx.Err() == nil {
		due, idle := m.due()
		for _, e := range due {
			running.Go(func() {
				_ = m.try(ctx, e, attempt{wait: probeWait, slots: slots}) // the result is stored in the entry
				m.mu.Lock()
				defer m.mu.Unlock()
				e.queued = false
			})
		}

		if idle {
			_ = wait.For(ctx, m.wake)
		} else {
			_ = wait.Sleep(ctx, tick)
		}
	}
}

// due returns the entries that are due for a probe, and reports whether no entry is active.
func (m *Monitor) due() (due []*entry, idle bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	changed, now := m.cfg.Changed() || m.added, m.cfg.Now()
	m.added = false
	for l, e := range m.watched {
		// DNS may drop an address at any time.
		if !e.active() || (changed || l.Address != "") && m.refresh(e) == nil {
			delete(m.watched, l)
			continue
		}
		if !e.queued && !now.Before(e.next) && (len(e.challenges) > 0 || !e.pausedUntil(now).After(now)) {
			e.queued, due = true, append(due, e)
		}
	}
	return due, len(m.watched) == 0
}

// refresh returns the current target for e. If there is none, it deletes the entry and returns nil. The
// caller must hold mu.
func (m *Monitor) refresh(e *entry) *Target {
	was, is := e.terms, m.cfg.Find(e.login)
	if is == nil {
		e.health.Reset()
		delete(m.entries, e.login)
		return nil
	}
	e.terms = new(is.Terms) // copy, because the target references an entire view
	if was != nil && was.Credential != is.Credential {
		e.newCredential, e.streak, e.challenges = true, 0, nil
	}
	if was != nil && (was.Credential != is.Credential || was.Route != is.Route) {
		e.next, e.pauseEnds = time.Time{}, time.Time{}
	}
	return is
}

// Check probes a login on behalf of caller, who is running doctor. It returns context.DeadlineExceeded if the
// server does not respond within limit. While probes are paused, it returns the last known result. Otherwise
// it returns the same errors as a Func.
func (m *Monitor) Check(ctx context.Context, l Login, caller string, limit time.Duration) error {
	m.mu.Lock()
	e := m.entry(l)
	m.mu.Unlock()
	return m.try(ctx, e, attempt{caller: caller, wait: limit})
}

// attempt holds the options for one probe.
type attempt struct {
	caller string // empty for a background probe
	wait   time.Duration
	slots  chan struct{} // semaphore that limits concurrent probes; nil for no limit
}

func (m *Monitor) try(ctx context.Context, e *entry, a attempt) error {
	for _, slots := range []chan struct{}{e.server.turn, a.slots} {
		if slots == nil {
			continue
		}
		select {
		case slots <- struct{}{}:
			defer func() { <-slots }()
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	target, hints, err := m.begin(e, a)
	if err != nil {
		return err
	}

	id, end, err := target.Record(ctx, a.caller)
	if err != nil {
		return &Unproved{"the login check cannot run without an audit record: " + err.Error(),
			"fix this node's audit log first"}
	}

	trial := target.Trial
	trial.RequestID, trial.Hints = id, hints
	ctx, cancel := context.WithTimeout(ctx, a.wait)
	defer cancel()
	err = target.Probe(ctx, &trial)
	if f, failed := errors.AsType[*Failure](err); failed && e.login.Address != "" {
		named := *f
		named.Cause = "at " + e.login.Address + ", " + f.Cause
		err = &named
	}
	end(err)

	// A connection's deadline may expire just before the context does.
	deadline, _ := ctx.Deadline()
	late := err != nil && a.caller != "" && (ctx.Err() != nil || !time.Now().Before(deadline))
	return m.finish(e, err, late)
}

// begin prepares a probe. It returns an error if the server must not be probed now.
func (m *Monitor) begin(e *entry, a attempt) (*Target, Hints, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	target := m.refresh(e)
	if target == nil || a.caller == "" && !e.active() {
		return nil, Hints{}, &Unproved{"the route changed during the check", "try again"}
	}

	now, hints := m.cfg.Now(), Hints{Worked: e.worked, Failed: e.failed}
	if e.pausedUntil(now).After(now) {
		if len(e.challenges) == 0 {
			return nil, Hints{}, e.pausedResult(now)
		}
		hints.Refused = slices.Clone(e.challenges)
	}

	if a.caller == "" || e.active() {
		e.next = now.Add(probeInterval)
	}
	e.newCredential = false
	return target, hints, nil
}

// pausedResult returns the result to report while probes are paused.
func (e *entry) pausedResult(now time.Time) error {
	later := fmt.Sprintf("To avoid a lockout, the next login is delayed until %s",
		phrase.Time(e.pausedUntil(now)))
	last, failed := errors.AsType[*Failure](e.health.Failure().Err)
	if !failed {
		return &Unproved{"logins to the server have failed recently. " + later,
			"fix the other findings for this server, and try again"}
	}
	f := *last
	f.Remedy += ". " + later + ", or until the route or its secret changes"
	return &f
}

// finish records the result of a probe. late indicates that doctor's time limit expired.
func (m *Monitor) finish(e *entry, err error, late bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.entries[e.login] != e { // the route was removed
		return err
	}

	now := m.cfg.Now()
	f, failed := errors.AsType[*Failure](err)
	if failed && f.Risk != Harmless {
		// A host name's addresses may lead to the same server or directory service, so the failing addresses
		// share one rate limit.
		sharers := 1
		for l, other := range m.watched {
			if other != e && other.active() && l.sameAccount(e.login) {
				other.newCredential = false
				sharers++
			}
		}
		e.recordRefusal(f, now, sharers)
	}
	if errors.Is(err, ErrUnchanged) {
		f, failed, err = e.refusal, true, e.refusal
	}

	switch {
	case err == nil:
		e.recordSuccess()
	case failed && late: // users have a longer timeout, so let a background probe decide
		e.health.Suspect()
		m.watch(e)
		return context.DeadlineExceeded
	case failed && !f.NoSecret:
		if e.health.Fail(f, now) != healthcheck.Unhealthy {
			e.next = now.Add(probeInterval)
		}
		m.watch(e)
	case failed, errors.As(err, new(*Unproved)), e.health.Status() == healthcheck.Suspect:
		e.health.Reset()
	}
	return err
}
