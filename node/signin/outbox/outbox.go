// Package outbox is a proxy's durable queue of requests for the leader: sign-ins, sign-outs, MCP token
// revocations, and logout requests, deactivations and signals from identity providers. It retries each
// request until the leader accepts it.
//
// Each entry is an encrypted file, written before the first attempt. Delivery is at least once and unordered,
// so the leader must handle duplicates and a sign-in that arrives after its sign-out (see
// node/signin/signins). While a sign-out is pending, Check rejects its sessions on this node.
//
// See docs/decisions/0097.
//
// Pending sign-outs are enforced outside the view, because a leader in the same process would otherwise
// mistake them for committed changes.
package outbox

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/retrylog"
)

const (
	// The outbox is full, and rejects sign-ins, once its verified entries reach either of these limits.
	fullEntries = 10_000
	fullBytes   = 64 << 20

	maxSignOuts  = 100_000 // accepted even while the outbox is full
	maxEntrySize = 1 << 20

	// Anyone can create entries that only the leader can verify, such as a sign-out with only a renewal secret.
	// Each kind of unverified entry has its own small limit, and these entries never make the outbox full.
	maxUnverified     = 1000
	maxUnverifiedSize = 32 << 10
)

// ErrFull is returned when the outbox has no room for an entry.
var ErrFull = fault.New(fault.Unavailable, "the outbox is full: too many requests are waiting for the leader")

// ErrNotStored is returned by Config.Leader or Config.Consents if the leader has committed a revocation that
// this node could not write to disk. The request counts as delivered, but its entry is kept and retried.
var ErrNotStored = fault.New(fault.Internal, "the revocation is committed, but this node cannot save it")

// Result indicates how far a request has progressed. Greater values are better.
type Result int

// The possible values of Result.
const (
	Unsaved   Result = iota // neither accepted nor on disk, so it may be lost
	Queued                  // on disk, and retried until the leader accepts it
	Delivered               // accepted by the leader
)

// sealer encrypts files with the data directory's key. It is implemented by seal.Sealer.
type sealer interface {
	Seal(plaintext, context []byte) ([]byte, error)
	Open(sealed, context []byte) ([]byte, error)
}

// Config configures an Outbox. Only Leader is required.
type Config struct {
	Leader   leader
	Consents consents // required for EndConsent

	Dir    string // if empty, entries are kept only in memory
	Sealer sealer // required with Dir

	Logger     *slog.Logger
	Registerer prometheus.Registerer
	Now        func() time.Time
	Clock      *clock.Clock // expiry uses its confirmed time, so a clock jump drops no entries
}

// Outbox is the queue of requests for the leader. It is safe for concurrent use.
type Outbox struct {
	cfg     Config
	dropped *prometheus.CounterVec
	quiet   *slog.Logger // limits repeated failures
	// refused counts the pending entries for each header.Refuses value. It is written under mu, and read
	// without locking on every request.
	refused sync.Map
	emptied chan struct{} // signaled when the last entry is removed

	mu     sync.Mutex
	queues map[kind]*queue // the map itself never changes
}

// queue holds the entries of one kind. Each kind has its own workers, so that a backlog of sign-ins does not
// delay a sign-out.
type queue struct {
	entries map[string]*entry // by key
	bytes   int
	due     []*entry // waiting for a worker
	wake    chan struct{}
}

// Open returns an Outbox with the entries that an earlier process left on disk. Call Run to deliver them.
func Open(cfg Config) (*Outbox, error) {
	fallback.Logger(&cfg.Logger)
	fallback.Clock(&cfg.Now)
	cfg.Clock = clock.Or(cfg.Clock, cfg.Now)

	o := &Outbox{cfg: cfg, queues: map[kind]*queue{}, emptied: make(chan struct{}, 1),
		quiet: retrylog.Limit(cfg.Logger)}
	for _, k := range kinds() {
		o.queues[k] = &queue{entries: map[string]*entry{}, wake: make(chan struct{}, 1)}
	}
	o.registerMetrics()

	if err := o.load(); err != nil {
		return nil, fault.New(fault.Internal, "open the outbox: %w", err)
	}
	return o, nil
}

// Full reports whether the outbox refuses sign-ins.
func (o *Outbox) Full() bool { return o.fullness() >= 1 }

func (o *Outbox) fullness() float64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.fullnessLocked()
}

func (o *Outbox) fullnessLocked() float64 {
	var entries, bytes int
	for k, q := range o.queues {
		if k.verified() {
			entries += len(q.entries)
			bytes += q.bytes
		}
	}
	return max(float64(entries)/fullEntries, float64(bytes)/fullBytes)
}

func (o *Outbox) hasRoomLocked(e *entry) bool {
	pending := len(o.queues[e.Kind].entries)
	switch {
	case e.Kind == kindProviderReport: // has its own limits, so that a provider cannot block sign-ins
		return pending < maxSignOuts && len(e.payload) <= maxEntrySize && o.queues[e.Kind].bytes < fullBytes
	case !e.Kind.verified():
		return pending < maxUnverified && len(e.payload) <= maxUnverifiedSize
	case len(e.payload) > maxEntrySize:
		return false
	case e.Kind == kindSignIn:
		return o.fullnessLocked() < 1
	}
	return pending < maxSignOuts
}

// admit adds an entry in memory and returns it. If the same request is pending, admit returns that entry
// instead. It returns nil if there is no room.
func (o *Outbox) admit(e *entry) *entry {
	o.mu.Lock()
	defer o.mu.Unlock()

	if pending := o.queues[e.Kind].entries[e.Key]; pending != nil {
		return pending
	}
	if !o.hasRoomLocked(e) {
		o.dropped.WithLabelValues("full").Inc()
		return nil
	}

	o.insertLocked(e)
	return e
}

func (o *Outbox) insertLocked(e *entry) {
	q := o.queues[e.Kind]
	q.entries[e.Key] = e
	q.bytes += len(e.payload)
	o.countRefusalLocked(e.Refuses, 1)
}

func (o *Outbox) countRefusalLocked(name string, delta int) {
	if name == "" {
		return
	}

	stored, _ := o.refused.Load(name)
	count, _ := stored.(int)
	if count+delta == 0 {
		o.refused.Delete(name)
		return
	}
	o.refused.Store(name, count+delta)
}

// send stores an entry and, unless ctx is done, makes the first delivery attempt synchronously. An entry that
// cannot be written to disk is still retried from memory.
func (o *Outbox) send(ctx context.Context, e *entry) Result {
	pending := o.admit(e)
	saved := pending != nil && o.save(pending) == nil

	err := ctx.Err()
	if err == nil {
		err = o.deliver(ctx, e)
	}
	if err == nil {
		if pending != nil {
			o.remove(pending)
		}
		return Delivered
	}

	if pending == e {
		o.schedule(e)
	}
	if errors.Is(err, ErrNotStored) {
		return Delivered
	}
	if saved {
		return Queued
	}
	return Unsaved
}

// post is like send, but leaves the first attempt to the workers.
func (o *Outbox) post(ctx context.Context, e *entry) Result {
	ctx, cancel := context.WithCancel(ctx)
	cancel()
	return o.send(ctx, e)
}
