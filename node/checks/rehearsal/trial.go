// Package rehearsal tests the dependencies that a running node needs only when it is restarted or replaced:
// the KMS that seals its data directory, and the key, addresses and token with which it would join.
//
// A rehearsal changes nothing in the mesh and writes no audit record. Calls to other machines are rare, and
// are spread over time in proportion to the size of the mesh. See docs/decisions/0130.
package rehearsal

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	day           = 24 * time.Hour
	maxRetryPause = 10 * time.Minute
	attemptLimit  = 2 * time.Minute

	// nodesPerRound spreads out the remote checks: if all nodes need to run one, this many do so per round on
	// average.
	nodesPerRound = 32
)

// ErrInconclusive is returned by an attempt that proved nothing. The previous result is kept, and the attempt
// is retried.
var ErrInconclusive = errors.New("the attempt was inconclusive")

// Plan describes what a Trial checks in one round. The zero value checks nothing.
type Plan struct {
	Subject string // the subject of the warning
	Problem string // a problem found from local information; may be empty

	// Attempt runs the remote check, and may be nil. Its error message becomes the warning.
	Attempt func(context.Context) error
	// Inputs identifies what Attempt depends on, and is empty only if Attempt is nil. A change discards the
	// last result, and schedules an attempt.
	Inputs string
}

// Config configures a Trial. All fields except the booleans are required.
type Config struct {
	Kind      iapmeshv1.WarningKind
	Prepare   func(context.Context) Plan // called in every round; must not use the network
	FleetSize func() int                 // the number of nodes in the mesh
	Round     time.Duration
	Now       func() time.Time

	PassedAtStart bool // startup verified the first plan, so the first attempt can wait a day
	Passive       bool // for tests: attempt only on request and after a failure
}

// Trial checks one dependency: locally in every round, and over the network daily and on request. It warns
// when two checks in a row fail, or when a requested check fails.
type Trial struct {
	config     Config
	wake       chan struct{}
	suspect    atomic.Bool
	attempting atomic.Bool
	warning    atomic.Pointer[iapmeshv1.Warning]

	mu        sync.Mutex
	requested chan struct{} // closed after the next round; nil if there are no waiters

	// The remaining fields are accessed only by the current round.
	plan          Plan
	due           time.Time // time of the next attempt; zero before the first round
	retry         wait.Backoff
	local, remote failure
}

// NewTrial returns a trial that does nothing until Run is called.
func NewTrial(c Config) *Trial {
	return &Trial{config: c, wake: make(chan struct{}, 1),
		retry: wait.Backoff{First: c.Round, Max: maxRetryPause}}
}

// Warning returns the current warning, which the caller must not modify, or nil.
func (t *Trial) Warning() *iapmeshv1.Warning { return t.warning.Load() }

// Attempting reports whether an attempt is in progress.
func (t *Trial) Attempting() bool { return t.attempting.Load() }

// Request starts a round, and returns a channel that is closed when the round ends. In a small mesh, the
// round includes an attempt. In a large mesh, most nodes schedule the attempt for a later round.
func (t *Trial) Request() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.requested == nil {
		t.requested = make(chan struct{})
	}
	wait.Signal(t.wake)
	return t.requested
}

// Suspect schedules an early attempt. Call it when something else indicates a problem.
func (t *Trial) Suspect() { t.suspect.Store(true) }

// Run runs a round of checks periodically until ctx is canceled.
func (t *Trial) Run(ctx context.Context) error {
	ticker := time.NewTicker(t.config.Round)
	defer ticker.Stop()

	for {
		// Run the round in a goroutine, because a read from a hung mount cannot be interrupted and must not delay
		// shutdown.
		done := make(chan struct{})
		go func() {
			defer close(done)
			t.round(ctx)
		}()
		if wait.For(ctx, done) != nil {
			return nil
		}

		select {
		case <-ticker.C:
		case <-t.wake:
		case <-ctx.Done():
			return nil
		}
	}
}

func (t *Trial) round(ctx context.Context) {
	t.mu.Lock()
	done := t.requested
	t.requested = nil
	t.mu.Unlock()

	requested := done != nil
	if requested {
		defer close(done)
	}

	now := t.config.Now()
	t.adopt(t.config.Prepare(ctx), now)
	t.local.observe(t.plan.Problem, now, requested)
	t.publish()

	if t.suspect.Swap(false) || requested {
		next := now.Add(t.spread())
		if next.Before(t.due) {
			t.due = next
		}
	}

	wanted := !t.config.Passive || requested || t.remote.text != ""
	if t.plan.Attempt != nil && wanted && !now.Before(t.due) {
		t.attempt(ctx, requested)
		t.publish()
	}
}

// adopt replaces the plan, and discards the results that no longer apply.
func (t *Trial) adopt(plan Plan, now time.Time) {
	if plan.Subject != t.plan.Subject {
		t.local = failure{}
	}

	clockWentBack := t.due.Sub(now) > day
	switch {
	case t.due.IsZero() && t.config.PassedAtStart:
		t.due = now.Add(wait.Jitter(day))
	case plan.Inputs != t.plan.Inputs || clockWentBack:
		t.remote, t.due = failure{}, now.Add(t.config.Round/2+t.spread())
		t.retry.Reset()
	}
	t.plan = plan
}

func (t *Trial) attempt(ctx context.Context, requested bool) {
	t.attempting.Store(true)
	defer t.attempting.Store(false)

	limited, cancel := context.WithTimeout(ctx, attemptLimit)
	defer cancel()
	err := t.plan.Attempt(limited)

	now := t.config.Now()
	if err == nil {
		t.remote, t.due = failure{}, now.Add(wait.Jitter(day))
		t.retry.Reset()
		return
	}

	if !errors.Is(err, ErrInconclusive) && ctx.Err() == nil {
		t.remote.observe(err.Error(), now, requested)
	}
	t.due = now.Add(wait.Jitter(t.retry.Next()) + t.spread())
}

// spread returns a delay of a random number of rounds. It is always zero in a small mesh.
func (t *Trial) spread() time.Duration {
	rounds := max(t.config.FleetSize()-1, 0)/nodesPerRound + 1
	return time.Duration(rand.IntN(rounds)) * t.config.Round //nolint:gosec // spreads load, keeps no secret
}

func (t *Trial) publish() {
	t.warning.Store(cmp.Or(t.warningFor(t.remote), t.warningFor(t.local)))
}

func (t *Trial) warningFor(f failure) *iapmeshv1.Warning {
	if !f.confirmed {
		return nil
	}
	return &iapmeshv1.Warning{Kind: t.config.Kind, Subject: t.plan.Subject, Text: f.text,
		Since: state.Stamp(f.since)}
}

// failure is a series of failed checks.
type failure struct {
	text      string // message from the last check; empty if it passed
	since     time.Time
	confirmed bool
}

// observe records the result of a check. A single failure is not confirmed unless an administrator requested
// the check, because a round may fall between a key's rotation and the update of its file, and a call may
// fail transiently.
func (f *failure) observe(text string, now time.Time, requested bool) {
	switch {
	case text == "":
		*f = failure{}
	case f.text == "":
		*f = failure{text: text, since: now, confirmed: requested}
	default:
		f.text, f.confirmed = text, true
	}
}
