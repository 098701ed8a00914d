package probe

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/internal/healthcheck"
)

const (
	tick       = 2 * time.Second  // only while a login fails
	probeWait  = 10 * time.Second // for a probe that doctor does not wait for
	maxRunning = 64               // of those, at once
)

// Login names one way in which the mesh logs in.
type Login struct {
	Route, Upstream string
	Account         string // empty if the protocol has none
	Address         string // empty unless the upstream's name has several addresses
}

// sameAccount reports whether two logins differ at most in their address.
func (l Login) sameAccount(other Login) bool {
	other.Address = l.Address
	return l == other
}

// Target is a Login by the present configuration.
type Target struct {
	Probe Func
	Trial Trial // without RequestID and Hints
	// Record returns when the record of a probe is on disk. The caller is empty unless doctor asks. End records
	// the result.
	Record func(ctx context.Context, caller string) (id string, end func(error), err error)
	Terms
}

// Terms are what the pace of a login depends on.
type Terms struct {
	// Digests. Credential covers what the mesh shows to the server, and Route all else that it is told.
	Credential, Route [32]byte
	Proxies           int // how many make this login
}

// Config is a Monitor's. All is required.
type Config struct {
	Find    func(Login) *Target // nil: this node makes no such login
	Changed func() bool         // whether Find may answer otherwise than at the last call of Changed
	Now     func() time.Time
}

// Monitor keeps the health of one proxy's logins, the third subject of package healthcheck. It schedules its
// own probes, because their pace depends on the failed logins that a server has already counted.
type Monitor struct {
	cfg  Config
	wake chan struct{}

	mu      sync.Mutex
	servers map[string]*server
	entries map[Login]*entry
	watched map[Login]*entry // includes all entries that are active
	added   bool             // to watched, since Run has last looked
}

// entry is what is known of a login. The Monitor's mutex guards it.
type entry struct {
	login  Login
	server *server
	terms  *Terms // of its last Target; nil until the first probe

	worked, failed string // see Hints
	// Suspect after a user's failure, Unhealthy after a probe's. Its error is then a *Failure.
	health healthcheck.State

	queued        bool
	next          time.Time // before which the mesh makes no probe by itself
	newCredential bool      // it has changed since the last probe
	streak        int       // refusals in a row
	refusal       *Failure  // the last of them
	pauseEnds     time.Time
	challenges    []string
}

func (e *entry) active() bool { return e.health.NeedsCheck() }

// NewMonitor makes a Monitor.
func NewMonitor(cfg Config) *Monitor {
	return &Monitor{cfg: cfg, wake: make(chan struct{}, 1), servers: map[string]*server{},
		entries: map[Login]*entry{}, watched: map[Login]*entry{}}
}

// entry returns the entry of a login; mu is held.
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
			m.refresh(other) // forgets an address that the name no longer has
		}
	}
	m.entries[l] = e
	return e
}

// watch has Run look at an entry; mu is held.
func (m *Monitor) watch(e *entry) {
	m.added = m.added || m.watched[e.login] != e
	m.watched[e.login] = e
	wait.Signal(m.wake)
}

// Failed notes that the login has failed for a user, in a scope as Hints has it. A probe follows.
func (m *Monitor) Failed(l Login, scope string, risk Risk) {
	m.mu.Lock()
	defer m.mu.Unlock()
	e, now := m.entry(l), m.cfg.Now()
	if e.active() {
		return
	}
	// Only the first counts, or users could keep all probes away.
	if risk != Harmless && len(e.server.counted(l, now)) == 0 {
		e.server.refusals = append(e.server.refusals, refusal{l, risk, now})
	}
	e.failed = scope
	e.health.Suspect()
	m.watch(e)
}

// Worked notes that the server has accepted the credential for a user.
func (m *Monitor) Worked(l Login, scope string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	e := m.entry(l)
	e.worked = scope
	e.accepted()
}

// Failing is a login that has failed its last probe.
type Failing struct {
	Login
	Cause string
	Since time.Time
}

// Failing lists them in the order of their routes.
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

// Run probes the logins that fail, until ctx ends. While none does, it does nothing.
func (m *Monitor) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	slots := make(chan struct{}, maxRunning)
	for ctx.Err() == nil {
		due, idle := m.due()
		for _, e := range due {
			running.Go(func() {
				_ = m.try(ctx, e, attempt{wait: probeWait, slots: slots}) // the entry has the result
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

// due returns the entries that get a probe now, and whether none is active.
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

// refresh returns the present target of an entry, and forgets the entry if there is none; mu is held.
func (m *Monitor) refresh(e *entry) *Target {
	was, is := e.terms, m.cfg.Find(e.login)
	if is == nil {
		e.health.Reset()
		delete(m.entries, e.login)
		return nil
	}
	e.terms = new(is.Terms) // a copy: the target holds a whole view
	if was != nil && was.Credential != is.Credential {
		e.newCredential, e.streak, e.challenges = true, 0, nil
	}
	if was != nil && (was.Credential != is.Credential || was.Route != is.Route) {
		e.next, e.pauseEnds = time.Time{}, time.Time{}
	}
	return is
}

// Check probes a login for doctor, which caller runs. It gives the server a limited time, and then returns
// context.DeadlineExceeded. During a pause, it returns what is known. Otherwise its errors are a Func's.
func (m *Monitor) Check(ctx context.Context, l Login, caller string, limit time.Duration) error {
	m.mu.Lock()
	e := m.entry(l)
	m.mu.Unlock()
	return m.try(ctx, e, attempt{caller: caller, wait: limit})
}

// attempt says how a probe is made.
type attempt struct {
	caller string // empty: the mesh makes it by itself
	wait   time.Duration
	slots  chan struct{} // of which it takes one; nil: none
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
	// The deadline of a connection may pass just before the context ends.
	deadline, _ := ctx.Deadline()
	late := err != nil && a.caller != "" && (ctx.Err() != nil || !time.Now().Before(deadline))
	return m.finish(e, err, late)
}

// begin returns an error if the server may not get a probe now.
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
			return nil, Hints{}, e.known(now)
		}
		hints.Refused = slices.Clone(e.challenges)
	}
	if a.caller == "" || e.active() {
		e.next = now.Add(often)
	}
	e.newCredential = false
	return target, hints, nil
}

// known is the result during a pause.
func (e *entry) known(now time.Time) error {
	later := fmt.Sprintf("To avoid a lockout, the next login is delayed until %s",
		e.pausedUntil(now).UTC().Format(time.RFC3339))
	last, failed := errors.AsType[*Failure](e.health.Failure().Err)
	if !failed {
		return &Unproved{"logins to the server have failed recently. " + later,
			"fix the other findings for this server, and try again"}
	}
	f := *last
	f.Remedy += ". " + later + ", or until the route or its secret changes"
	return &f
}

// finish notes the result of a probe. Late says that doctor has given up on it.
func (m *Monitor) finish(e *entry, err error, late bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.entries[e.login] != e { // its route is gone
		return err
	}
	now := m.cfg.Now()
	f, failed := errors.AsType[*Failure](err)
	if failed && f.Risk != Harmless {
		// The addresses of a name may lead to one server or directory, so those that fail share one pace.
		sharers := 1
		for l, other := range m.watched {
			if other != e && other.active() && l.sameAccount(e.login) {
				other.newCredential = false
				sharers++
			}
		}
		e.refused(f, now, sharers)
	}
	if errors.Is(err, ErrUnchanged) {
		f, failed, err = e.refusal, true, e.refusal
	}

	switch {
	case err == nil:
		e.accepted()
	case failed && late: // users wait longer, so a probe with more time decides
		e.health.Suspect()
		m.watch(e)
		return context.DeadlineExceeded
	case failed && !f.NoSecret:
		if e.health.Fail(f, now) != healthcheck.Unhealthy {
			e.next = now.Add(often)
		}
		m.watch(e)
	case failed, errors.As(err, new(*Unproved)), e.health.Status() == healthcheck.Suspect:
		e.health.Reset()
	}
	return err
}
