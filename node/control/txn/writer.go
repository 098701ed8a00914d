// Package txn is the only way to write the replicated state. Writer.Act runs a decision on fresh reads, and
// commits its writes if nothing that it read has changed. Only the leader writes, fenced by its term, and
// never while its clock is wrong. Each commit carries its own audit record, which is then moved to the audit
// log.
//
// The rules for what may be written are in package keyring. This package enforces three rules that apply to
// every commit:
//   - While a restore awaits confirmation, no denied access is reinstated.
//   - An engine that the mesh has migrated away from accepts no more changes.
//   - No feature is used that a trusted node lacks.
//
// While the leader cannot write its audit spool, actions that grant access or reveal secrets are refused.
// Removing access still works, including an apply that only adds to deny or removes from allow. So does
// recovery: renewals, internal key rotation, transferring leadership, recovering an owner and adding an
// aggregator. The record of a saved snapshot has no commit, so it starts out only in the spool.
package txn

import (
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// Config configures a Writer. Source, Logger and Now are always required. A node that can never be the leader
// has no Store or AuditLog.
type Config struct {
	NodeID      string
	Store       store.Store
	Source      *state.Source
	AuditLog    AuditLog
	Logger      *slog.Logger
	Now         func() time.Time
	Leader      func() (id, address string) // returns the leader known to the engine; may be nil
	OtherClocks func() []*Clock             // returns the reported clocks of other control nodes; may be nil
	Features    feature.Table               // defaults to the features of this binary
	// EtcdHealth returns an error if this node cannot use etcd. The field is nil with Raft.
	EtcdHealth func() error
	// Clock tracks how far Now can be trusted. If nil, a new clock is created. The leader uses Clock.Confirmed
	// to decide when scheduled work is due.
	Clock *clock.Clock
}

// Writer writes the replicated state while its node is the leader. On other nodes, writes fail with a
// NotLeaderError.
type Writer struct {
	Config
	Changes recentChanges // this leader's recent commits

	writing chan struct{} // semaphore that serializes updates

	mu       sync.Mutex
	term     store.Term // 0 if not the leader; guarded by mu
	giveUp   func()     // ends this term; guarded by mu
	since    time.Time  // when the term was won; guarded by mu
	began    Inherited  // state at the start of the term; guarded by mu
	caughtUp store.Term // term in which reads and the view are known to be current; guarded by mu
	written  time.Time  // the latest timestamp used in a commit; guarded by mu
	// behindSince is when the clock fell far behind written, or zero if it is not behind. Guarded by mu.
	behindSince time.Time

	lostLogs lostLogNodes // control nodes that have lost their log
	pending  pendingKeys
	queue    queue // routine changes
	together queue // calls of ActTogether
}

// New returns a Writer.
func New(cfg Config) *Writer {
	if cfg.Features == nil {
		cfg.Features = feature.All()
	}
	cfg.Clock = clock.Or(cfg.Clock, cfg.Now)
	return &Writer{Config: cfg, writing: make(chan struct{}, 1)}
}

type callerKey struct{}

// WithCaller returns a context that carries the caller's name for the audit log, such as "admin/ana".
func WithCaller(ctx context.Context, by string) context.Context {
	return WithActor(ctx, audit.Actor{Subject: by})
}

// WithActor is like WithCaller, but carries a full audit.Actor instead of only a name.
func WithActor(ctx context.Context, by audit.Actor) context.Context {
	return context.WithValue(ctx, callerKey{}, by)
}

// Actor returns the caller that WithActor stored in ctx.
func Actor(ctx context.Context) audit.Actor {
	by, _ := ctx.Value(callerKey{}).(audit.Actor)
	return by
}

// Caller returns the caller's name as it appears in keys and revocations, such as "admin/ana", or
// "ana@example.com (okta/00u1x2)" for a console user. It returns "" if ctx carries no caller.
func Caller(ctx context.Context) string {
	by := Actor(ctx)
	if name := by.Email + " (" + by.Subject + ")"; by.Email != "" && len(name) <= keyring.MaxBy {
		return name
	}
	return by.Subject
}

// YesNo formats a boolean as "yes" or "no" for the details of an audit record.
func YesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// AuditLog records the leader's actions.
type AuditLog interface {
	// Record appends a record and waits until it is durable.
	Record(ctx context.Context, r *audit.Record) error
	// Admits returns an error if the log has no room for the record.
	Admits(r *audit.Record) error
	// Gap counts a record that could not be written.
	Gap(reason string)
	// CountRefusal counts a refusal that is too frequent to record individually.
	CountRefusal(source netip.Addr, r *audit.Record)

	// Ship sends the pending records immediately. The returned function reports whether an aggregator has
	// stored them.
	Ship() (stored func() bool)
	// Lag returns how long records have been waiting without an aggregator accepting any.
	Lag() time.Duration
}

// WriteTime returns the timestamp to use in a commit. It is never earlier than a previously written time,
// unless that time is far in the future and known to be wrong. A written time is considered wrong if this
// node's clock has since been corrected, if the other control nodes agree with this clock, or if this clock
// has stayed behind that time for clock.Hold.
func (w *Writer) WriteTime() time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()

	read := w.Clock.Read()
	now := read.Now.Truncate(time.Millisecond)
	if w.written.Sub(now) <= keyring.Skew {
		w.behindSince = time.Time{}
		if now.After(w.written) {
			w.written = now
		}
		return w.written
	}

	if w.behindSince.IsZero() {
		w.behindSince = w.Now()
	}

	_, agreed, _ := w.CompareClocks()
	if agreed || read.Misdated(w.written) || w.Now().Sub(w.behindSince) >= clock.Hold {
		w.written = now
	}
	return w.written
}

// AsConfirmed converts an earlier reading of Now so that it can be compared with Clock.Confirmed. The
// difference between the two is then the time that has actually elapsed on this node.
func (w *Writer) AsConfirmed(read time.Time) time.Time {
	elapsed := w.Now().Sub(read)
	return w.Clock.Confirmed().Add(-elapsed)
}

// View returns the latest view. It returns Unavailable if this node has no view yet.
func (w *Writer) View() (*state.View, error) {
	v := w.Source.Load()
	if v == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	return v, nil
}
