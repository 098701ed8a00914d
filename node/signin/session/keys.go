package session

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// Sealer encrypts data that is stored on this node's disk. The context is authenticated along with the
// plaintext, and Open must be given the same context.
type Sealer interface {
	Seal(plaintext, context []byte) ([]byte, error)
	Open(sealed, context []byte) ([]byte, error)
}

// Announcer publishes the node's next session key, through MeshService.AnnounceSigningKey or, on the leader,
// directly. Announcing a key is idempotent, and returns the revision at which the replicated state contains
// the key.
type Announcer interface {
	AnnounceSigningKey(ctx context.Context, kid string, pub ed25519.PublicKey,
		proof []byte) (revision.Revision, error)
}

// KeyViews provides the views that Keys watches. It is implemented by state.Source.
type KeyViews interface {
	Load() *state.View
	Changed() <-chan struct{}
}

// KeysConfig configures Keys. Node, Dir and Sealer are always required. Run also requires Announcer and
// Views.
type KeysConfig struct {
	Node       string // this node's ID
	Dir        string // <data>/session-keys; created if missing
	Sealer     Sealer
	Announcer  Announcer
	Views      KeyViews
	Logger     *slog.Logger
	Registerer prometheus.Registerer // if nil, no metrics are registered
	Now        func() time.Time      // defaults to time.Now
	Clock      *clock.Clock          // tracks how far Now can be trusted; if nil, a new clock is used
}

// Keys manages the node's own session keys. A private key is stored on disk, encrypted, before its public key
// is announced, and is deleted once it will never sign again.
type Keys struct {
	cfg      KeysConfig
	metrics  *keyMetrics
	mu       sync.Mutex
	own      map[string]*ownKey // by kid; guarded by mu
	retry    time.Duration      // backoff after a failed announcement; used only by Run
	retryAt  time.Time
	failures retrylog.Streak // used only by Run
}

// ownKey is one of this node's private keys. It is immutable except for announced.
type ownKey struct {
	kid       string
	private   ed25519.PrivateKey
	created   time.Time
	announced revision.Revision // zero until the key is announced
}

func (k *ownKey) public() ed25519.PublicKey { return k.private.Public().(ed25519.PublicKey) }

// signingKey is the currently active private key, together with its record.
type signingKey struct {
	private ed25519.PrivateKey
	record  *keyring.SigningKey
}

// Backoff limits for retrying a failed announcement.
const (
	minRetry = time.Second
	maxRetry = 30 * time.Second
)

// OpenKeys reads the keys on disk.
func OpenKeys(cfg KeysConfig) (*Keys, error) {
	if cfg.Node == "" || cfg.Dir == "" || cfg.Sealer == nil {
		return nil, fault.New(fault.Internal, "session keys: a node, a directory and a sealer are required")
	}
	fallback.Clock(&cfg.Now)
	cfg.Clock = clock.Or(cfg.Clock, cfg.Now)
	fallback.Logger(&cfg.Logger)
	own, err := readKeys(cfg.Dir, cfg.Node, cfg.Sealer)
	if err != nil {
		return nil, err
	}
	return &Keys{cfg: cfg, own: own, metrics: newKeyMetrics(cfg.Registerer)}, nil
}

// KIDOf returns the key ID of a session key's public key.
func KIDOf(pub ed25519.PublicKey) string { return keyring.SigningKID(keyring.SigningSession, pub) }

// Add stores the key with which the node joined, and which is in the replicated state as of revision at.
// Adding the same key again has no effect.
func (k *Keys) Add(private ed25519.PrivateKey, at revision.Revision) error {
	if len(private) != ed25519.PrivateKeySize {
		return fault.New(fault.Invalid, "session key: got %d bytes, expected %d", len(private),
			ed25519.PrivateKeySize)
	}
	key := &ownKey{private: slices.Clone(private), created: k.cfg.Now(), announced: at}
	key.kid = KIDOf(key.public())
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.own[key.kid] != nil {
		return nil
	}
	return k.save(key)
}

// save writes the key to disk and adds it to k.own. The caller must hold k.mu.
func (k *Keys) save(key *ownKey) error {
	if err := writeKey(k.cfg.Dir, k.cfg.Node, k.cfg.Sealer, key); err != nil {
		return err
	}
	k.own[key.kid] = key
	return nil
}

// signer returns this node's newest key that is active in the view. It returns Unavailable if there is none,
// or if this node may not mint sessions.
func (k *Keys) signer(view *state.View) (signingKey, *keyring.Node, error) {
	node := view.Keyring.Nodes[k.cfg.Node]
	if node == nil || !node.Trusted() || !node.HasRole(keyring.RoleProxy) {
		return signingKey{}, nil, fault.New(fault.Unavailable, "this node may not create sessions")
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	key, record := k.active(view)
	if key == nil {
		return signingKey{}, nil, fault.New(fault.Unavailable, "this node has no active session key yet")
	}
	return signingKey{key.private, record}, node, nil
}

// active returns this node's newest key that is active in the view, or nil. The caller must hold k.mu.
func (k *Keys) active(view *state.View) (*ownKey, *keyring.SigningKey) {
	var best *ownKey
	var record *keyring.SigningKey
	for kid, key := range k.own {
		r := view.Keyring.SigningKeys[kid]
		if r == nil || r.State != keyring.SigningActive || r.Node != k.cfg.Node ||
			!key.public().Equal(ed25519.PublicKey(r.PublicKey)) {
			continue
		}
		if best == nil || cmp.Or(record.ActiveAt.Compare(r.ActiveAt), record.Revision.Compare(r.Revision)) < 0 {
			best, record = key, r
		}
	}
	return best, record
}

// Run rotates the node's session keys until ctx is canceled. It generates and announces a successor when one
// is due, and deletes private keys that will never sign again. The leader decides when a successor starts
// signing.
func (k *Keys) Run(ctx context.Context) error {
	if k.cfg.Views == nil || k.cfg.Announcer == nil {
		return fault.New(fault.Internal, "session keys: views and an announcer are required")
	}

	for {
		changed := k.cfg.Views.Changed()
		wait := maxRetry
		if view := k.cfg.Views.Load(); view != nil {
			var err error
			if wait, err = k.step(ctx, view); err != nil && ctx.Err() == nil {
				k.logFailure(ctx, err, wait)
			}
		}

		timer := time.NewTimer(wait)
		select {
		case <-ctx.Done():
			timer.Stop()
			return nil
		case <-changed:
			timer.Stop()
		case <-timer.C:
		}
	}
}

// logFailure logs a failed step. A failure that persists is an error, because the old key stays in use.
func (k *Keys) logFailure(ctx context.Context, err error, retryIn time.Duration) {
	level := k.failures.Fail(k.cfg.Now())
	if level == slog.LevelWarn {
		level = slog.LevelError
	}
	k.cfg.Logger.Log(ctx, level, "cannot rotate the session key; trying again", "error", err,
		"retry_in", retryIn.String())
}

// step does the rotation work that view requires, and returns how long to wait before the next call if the
// view does not change.
func (k *Keys) step(ctx context.Context, view *state.View) (time.Duration, error) {
	if err := k.forget(view); err != nil {
		return maxRetry, err
	}

	now := k.cfg.Now()
	if now.Before(k.retryAt) {
		return k.retryAt.Sub(now), nil
	}
	node := view.Keyring.Nodes[k.cfg.Node]
	if node == nil || !node.Trusted() || !node.HasRole(keyring.RoleProxy) {
		return maxRetry, nil
	}

	next, due, err := k.successor(view, now)
	if err == nil && next != nil {
		err = k.announce(ctx, next)
	}
	if err != nil {
		k.retry = min(max(2*k.retry, minRetry), maxRetry)
		k.retryAt = now.Add(k.retry)
		return k.retry, err
	}
	k.retry = 0
	k.failures.Reset()
	return due, nil
}

// successor returns the key to announce, generating and saving it if necessary. If no key is due, it returns
// nil and how long to wait before checking again.
func (k *Keys) successor(view *state.View, now time.Time) (*ownKey, time.Duration, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for kid, key := range k.own {
		record := view.Keyring.SigningKeys[kid]
		switch {
		case record == nil && key.announced.IsZero():
			return key, 0, nil // generated before a crash, or an announcement failed
		case record == nil, record.State == keyring.SigningAnnounced:
			return nil, maxRetry, nil // a successor is already announced
		}
	}

	rotation := resource.DefaultKeyRotation
	if s := view.Config.Settings; s != nil && s.SessionKeyRotation > 0 {
		rotation = time.Duration(s.SessionKeyRotation)
	}
	if _, record := k.active(view); record != nil && !record.RotateRequested {
		// Rotating early creates more keys, so do it only while the node is well below its key limit. A node with
		// a short rotation interval could otherwise reach the limit.
		if len(k.own) < keyring.MaxSessionKeys/2 {
			rotation -= earlyBy(record.KID, rotation)
		}
		if wait := record.ActiveAt.Add(rotation).Sub(k.cfg.Clock.Confirmed()); wait > 0 {
			return nil, min(wait, maxRetry), nil // cap the wait, because timers stop while the machine sleeps
		}
	}

	_, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, 0, fmt.Errorf("generate a session key: %w", err)
	}
	key := &ownKey{private: private, created: now}
	key.kid = KIDOf(key.public())
	return key, 0, k.save(key)
}

// earlyBy returns how long before the end of the rotation interval a key's successor is announced: 1% to 10%
// of the interval. This spreads out keys that became active together, such as after a mass join or "iapmesh
// rotate session-keys", and gives the successor time to reach all nodes. The result depends only on the key,
// so a restart does not change it.
func earlyBy(kid string, rotation time.Duration) time.Duration {
	sum := sha256.Sum256([]byte(kid))
	fraction := float64(binary.BigEndian.Uint32(sum[:])) / math.MaxUint32
	return time.Duration((0.01 + 0.09*fraction) * float64(rotation))
}

func (k *Keys) announce(ctx context.Context, key *ownKey) error {
	proof := ed25519.Sign(key.private, keyring.AnnouncementMessage(k.cfg.Node))
	at, err := k.cfg.Announcer.AnnounceSigningKey(ctx, key.kid, key.public(), proof)
	if err != nil {
		k.metrics.announce.WithLabelValues("failed").Inc()
		return fmt.Errorf("announce session key %s: %w", key.kid, err)
	}
	k.metrics.announce.WithLabelValues("ok").Inc()
	k.cfg.Logger.Info("published a new session signing key", "kid", key.kid, "revision", at.String())
	known := *key
	known.announced = at
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.save(&known)
}

// forget deletes the private keys that will never sign again: keys that are retired, destroyed or revoked,
// and keys whose record is missing from a view recent enough to contain it.
func (k *Keys) forget(view *state.View) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	for kid, key := range k.own {
		record := view.Keyring.SigningKeys[kid]
		gone := record == nil && !key.announced.IsZero() && !view.Revision.Before(key.announced)
		if !gone && (record == nil || record.Verifies()) {
			continue
		}
		if err := removeKey(k.cfg.Dir, kid); err != nil {
			return err
		}
		delete(k.own, kid)
		k.cfg.Logger.Info("session key deleted", "kid", kid)
	}
	return nil
}
