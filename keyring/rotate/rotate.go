// Package rotate rotates the provisioning keys assigned to this node on a schedule, and writes the new keys'
// secrets to a secret store. See docs/decisions/0019-store-the-secret-before-activation.md.
//
// A rotation has five idempotent steps. The node generates the secret and saves it, encrypted, on its disk.
// It proposes the public key to the leader; no node can join with the new key yet. It writes the secret to
// the secret store. The leader activates the new key and retires the old key in one commit. Finally, the node
// deletes its copy. If a step fails, the node retries with the same secret, even after a restart. The old key
// keeps working until the leader's commit.
//
// The package maintains these invariants. A secret is encrypted on disk before it is sent anywhere, and it
// leaves this node only through the secret store. Each replaced key has exactly one successor secret. The
// leader decides whether and when this node may rotate a key (keyring.ProposeSuccessor,
// keyring.CompleteRotation).
package rotate

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/keyring/secretstore"
)

// leader is the part of the leader's API that rotation needs.
type leader interface {
	ProposeSuccessor(ctx context.Context, key string, public ed25519.PublicKey) error
	CompleteRotation(ctx context.Context, key, successor string) error
}

// Job is a key that this node rotates, together with the store that receives its secrets.
type Job struct {
	Key         string // the key's name, or the ID of the key or a predecessor
	Kind        secretstore.Kind
	SecretStore secretstore.Store
}

// Config configures a Rotator.
type Config struct {
	Node       string // this node's ID
	Jobs       []Job
	Leader     leader
	Keyring    func() *keyring.Snapshot // returns the latest view's keyring, or nil if there is none yet
	Changed    func() <-chan struct{}   // returns a channel that is closed on the next view
	Sealer     *seal.Sealer
	Dir        string                               // this node's private directory; created if missing
	WriteFile  func(path string, data []byte) error // must be atomic and durable, with mode 0600
	Now        func() time.Time
	Clock      *clock.Clock // tracks how far Now can be trusted; if nil, a new clock is used
	Logger     *slog.Logger
	Registerer prometheus.Registerer // if nil, no metrics are registered
}

// Timeouts and intervals of a rotation.
const (
	callTimeout = 30 * time.Second // for one call to the leader
	lookEvery   = time.Minute      // maximum sleep, because the clock may have been changed
	firstRetry  = time.Second
	// lastRetry is the maximum retry delay. Even with jitter, the warning clears within a minute of a fix.
	lastRetry = 45 * time.Second
)

// Rotator rotates the keys of its jobs.
type Rotator struct {
	Config
	store    store
	failures *prometheus.CounterVec // by secret store and step
	mu       sync.Mutex
	failing  map[string]Failure // keyed by Job.Key; guarded by mu
}

// Failure describes a key whose rotation is failing.
type Failure struct {
	Key   string // the key's ID
	Error string
	Since time.Time // time of the first failed attempt
}

// Failing returns the keys whose rotation is failing, sorted by key ID.
func (r *Rotator) Failing() []Failure {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.SortedFunc(maps.Values(r.failing), func(a, b Failure) int { return cmp.Compare(a.Key, b.Key) })
}

// note records the result of a rotation attempt.
func (r *Rotator) note(ref, key string, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil || key == "" {
		delete(r.failing, ref)
		return
	}
	since := r.Now()
	if old, ok := r.failing[ref]; ok && old.Key == key {
		since = old.Since
	}
	r.failing[ref] = Failure{key, err.Error(), since}
}

// New returns a Rotator. It creates c.Dir if necessary.
func New(c Config) (*Rotator, error) {
	if err := os.MkdirAll(c.Dir, 0o700); err != nil {
		return nil, fault.New(fault.Invalid, "rotate: %w", err)
	}
	c.Clock = clock.Or(c.Clock, c.Now)
	r := &Rotator{Config: c, failing: map[string]Failure{},
		store: store{dir: c.Dir, node: c.Node, sealer: c.Sealer, write: c.WriteFile}}
	r.failures = newFailures(c.Registerer, r)
	return r, nil
}

// Run rotates keys until ctx is canceled. Jobs run independently, so a hanging secret store does not delay
// the rotation of other keys.
func (r *Rotator) Run(ctx context.Context) error {
	r.store.dropOthers(r.Jobs, r.Logger)
	var g errgroup.Group
	for _, j := range r.Jobs {
		g.Go(func() error {
			(&job{Job: j, r: r, logger: r.Logger.With("key_ref", j.Key, "secret_store", string(j.Kind))}).run(ctx)
			return nil
		})
	}
	g.Go(func() error { <-ctx.Done(); return nil }) // keep running even without jobs
	return g.Wait()
}

// job is the state of a running Job.
type job struct {
	Job
	r      *Rotator
	logger *slog.Logger
	// stored is the ID of the successor whose secret has been written to the secret store. After a restart, the
	// secret is written again, because the configured store may have changed.
	stored    string
	completed string // ID of a key whose completed rotation is not in the view yet
	epoch     uint64 // epoch of the view in which that rotation started
	said      string // the last idle state logged, to avoid repeating it
}

func (j *job) run(ctx context.Context) {
	failures, retry := 0, wait.Backoff{First: firstRetry, Max: lastRetry}
	var streak retrylog.Streak
	for ctx.Err() == nil {
		seen := j.mark()
		pause, err := j.step(ctx)
		if ctx.Err() != nil {
			return
		}

		j.r.note(j.Key, seen.id, err)
		if err == nil {
			failures = 0
			streak.Reset()
			retry.Reset()
		} else {
			pause = jitter(retry.Next())
			failures++
			if at, ok := errors.AsType[*stepError](err); ok {
				j.r.failures.WithLabelValues(string(j.Kind), at.step).Inc()
			}
			j.logger.Log(ctx, streak.Fail(time.Now()), "key rotation failed; trying again later", "error", err,
				"retry_in", pause.Round(time.Millisecond).String(), "attempts", failures)
		}

		j.await(ctx, seen, pause)
	}
}

// await blocks until wait has elapsed, or until the key's state in the view differs from seen.
func (j *job) await(ctx context.Context, seen mark, wait time.Duration) {
	timeout := time.After(wait)
	for {
		changed := j.r.Changed()
		if j.mark() != seen {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-timeout:
			return
		case <-changed:
		}
	}
}

// jitter returns d with a random deviation of up to 20% in either direction.
func jitter(d time.Duration) time.Duration {
	return d + time.Duration((rand.Float64()-0.5)*0.4*float64(d)) //nolint:gosec // jitter, no secret
}

// mark holds the parts of a key's record that trigger an immediate new attempt when they change.
type mark struct {
	found              bool
	id, rotator        string
	state              keyring.KeyState
	every              time.Duration
	requested, refused bool
	approved           bool
}

func (j *job) mark() mark {
	keys := j.r.Keyring()
	if keys == nil {
		return mark{}
	}
	k, err := current(keys, j.Key)
	if err != nil {
		return mark{}
	}
	m := mark{found: true, id: k.ID, rotator: k.Rotator, state: k.State, every: k.RotateEvery,
		requested: k.RotateRequested}
	for _, p := range keys.Keys {
		m.approved = m.approved || p.Predecessor == k.ID && p.Proposed() && !p.ApprovedAt.IsZero()
		m.refused = m.refused || p.Predecessor == k.ID && p.ProposedBy == j.r.Node && p.State == keyring.KeyRevoked
	}
	return m
}

// current returns the key that ref currently refers to, which is the last key in its chain of successors.
func current(keys *keyring.Snapshot, ref string) (*keyring.Key, error) {
	k, err := keys.FindKey(ref)
	for err == nil && k.Successor != "" && keys.Keys[k.Successor] != nil {
		// The chain cannot loop, because a key's ID is derived from its public key, which exists before its
		// successor's.
		k = keys.Keys[k.Successor]
	}
	return k, err
}

// stepError records the step in which a rotation failed.
type stepError struct {
	step string
	err  error
}

func (e *stepError) Error() string { return e.step + ": " + e.err.Error() }
func (e *stepError) Unwrap() error { return e.err }

// step advances the key's rotation as far as possible, and returns how long to wait before the next call.
func (j *job) step(ctx context.Context) (time.Duration, error) {
	r, keys := j.r, j.r.Keyring()
	if keys == nil {
		return lookEvery, nil
	}
	r.store.settle(j.Key, keys, j.logger)
	k, err := current(keys, j.Key)
	if err != nil {
		return 0, &stepError{"find", err}
	}

	if k.ID == j.completed && keys.Revision.Epoch == j.epoch {
		return lookEvery, nil // the view has not caught up yet
	}
	j.completed = "" // a restore can make that key current again

	if !k.Scheduled() || k.Rotator != r.Node {
		j.logIdle(k)
		return lookEvery, nil
	}

	p, err := r.store.load(k.ID)
	if errors.Is(err, fileformat.ErrNewer) {
		return 0, &stepError{"prepare", err}
	}
	if err != nil {
		j.logger.Warn("cannot read the secret of an unfinished rotation: starting the rotation again", "key", k.ID,
			"error", err)
		p = nil
	}

	now := r.Clock.Confirmed()
	if due := keyring.RotationDue(*k, now); !due && (p == nil || keys.Keys[p.secret.ID()] == nil) {
		j.logIdle(k)
		if next := keyring.NextRotation(*k).Sub(now); next > 0 {
			return min(lookEvery, next), nil
		}
		return lookEvery, nil // suspended or already replaced, so just wait for a change
	}

	if p == nil {
		if p, err = r.prepare(j.Key, k.ID, keys); err != nil {
			return 0, &stepError{"prepare", err}
		}
	}
	if err := j.handOver(ctx, k.ID, p); err != nil {
		return 0, err
	}

	j.completed, j.epoch = k.ID, keys.Revision.Epoch
	j.said = ""
	j.logger.Info("key rotated", "key", k.ID, "successor", p.secret.ID())
	if err := r.store.remove(k.ID); err != nil {
		j.logger.Warn("cannot delete the secret of a finished rotation", "key", k.ID, "error",
			err) // settle will retry
	}
	return lookEvery, nil
}

// prepare generates a successor's secret and saves it on disk.
func (r *Rotator) prepare(ref, predecessor string, keys *keyring.Snapshot) (*pending, error) {
	authority := keys.ActiveAuthority()
	if authority == nil {
		return nil, fault.New(fault.Unavailable, "this node's view has no CA that a new key could pin")
	}
	secret, err := keyring.GenerateKey(keyring.Pin(authority.Certificate), nil)
	if err != nil {
		return nil, err
	}
	if keys.Keys[predecessor].Token != nil { // the successor inherits the token rule
		secret = secret.AsPublic()
	}
	p := &pending{ref: ref, predecessor: predecessor, secret: secret}
	return p, r.store.save(p)
}

// handOver proposes a successor, writes its secret to the secret store, and completes the rotation. It is
// safe to retry, because the leader's operations are idempotent.
func (j *job) handOver(ctx context.Context, key string, p *pending) error {
	if err := j.call(ctx, "propose", func(ctx context.Context) error {
		return j.r.Leader.ProposeSuccessor(ctx, key, p.secret.PublicKey())
	}); err != nil {
		return err
	}
	if j.stored != p.secret.ID() {
		if err := j.SecretStore.Put(ctx, p.secret); err != nil {
			return &stepError{"store", err}
		}
		j.stored = p.secret.ID()
		j.logger.Info("the new key is in the secret store", "key", key, "successor", p.secret.ID())
	}
	return j.call(ctx, "complete", func(ctx context.Context) error {
		return j.r.Leader.CompleteRotation(ctx, key, p.secret.ID())
	})
}

func (j *job) call(ctx context.Context, step string, f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := f(ctx); err != nil {
		return &stepError{step, err}
	}
	return nil
}

// logIdle logs why the job has nothing to do, unless it has already logged the same state.
func (j *job) logIdle(k *keyring.Key) {
	line := fmt.Sprint(k.ID, k.Rotator, k.RotateEvery)
	if line == j.said {
		return
	}
	j.said = line
	if k.Rotator == j.r.Node {
		j.logger.Info("this node is now responsible for the scheduled rotation of a provisioning key",
			"key", k.ID, "next", keyring.NextRotation(*k))
		return
	}
	j.logger.Warn("this node is not the key's rotator: choose it with iapmesh schedule key", "key", k.ID,
		"rotator",
		k.Rotator)
}
