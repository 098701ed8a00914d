// Package txn is the only way to write the replicated state: Writer.Act runs a decision on fresh reads,
// and commits what it decided if all that was read still holds. Only the leader writes, fenced by its term,
// and never by a wrong clock. Each commit carries its own audit record, which then moves to the audit log.
//
// What may be written is decided elsewhere, by the rules of package keyring. Three rules are checked here,
// because they hold for every commit: while a restored mesh awaits its confirmation, nothing that was
// refused is accepted again; an engine that the mesh has left takes no more changes; and no feature is used
// that a trusted node lacks.
//
// While the leader cannot write its audit spool, actions that grant access or reveal secrets are refused.
// Removing access still works, including an apply that only adds to deny or removes from allow. So does
// recovery: renewals, internal key rotation, transferring leadership, recovering an owner and adding an
// aggregator. The record of a saved snapshot has no commit, so it starts out only in the spool.
package txn

import (
	"context"
	"log/slog"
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

// Config is what a Writer needs. Source, Logger and Now are required everywhere; a node that never leads
// has no store and no audit log.
type Config struct {
	NodeID      string
	Store       store.Store
	Source      *state.Source
	AuditLog    AuditLog
	Logger      *slog.Logger
	Now         func() time.Time
	Leader      func() (id, address string) // who leads, as far as the engine knows; nil: unknown
	OtherClocks func() []*Clock             // those of the other control nodes that report; nil: none
	Features    feature.Table               // nil: those of this program
	// EtcdHealth returns why this node cannot use etcd. It is nil with Raft.
	EtcdHealth func() error
	// Clock says how far Now can be relied on; nil: one that begins now. What the leader does by itself when
	// the time has come, it decides by Clock.Confirmed.
	Clock *clock.Clock
}

// Writer writes the state while its node leads; on other nodes it refuses with a NotLeaderError.
type Writer struct {
	Config
	Changes recentChanges // what was committed lately

	writing chan struct{} // held by the one update that runs

	mu       sync.Mutex
	term     store.Term // 0: not leading; guarded by mu
	giveUp   func()     // ends this term; guarded by mu
	since    time.Time  // when the term was won; guarded by mu
	began    Inherited  // what this node began to lead with; guarded by mu
	caughtUp store.Term // in which reads and view are known to hold all that was committed; guarded by mu
	written  time.Time  // the latest time written; guarded by mu
	// Since when the clock is far behind written; zero: it is not. Guarded by mu.
	behindSince time.Time

	forgetful forgetful // control nodes that have lost their log
	pending   pendingKeys
	queue     queue
}

// New makes a Writer.
func New(cfg Config) *Writer {
	if cfg.Features == nil {
		cfg.Features = feature.All()
	}
	cfg.Clock = clock.Or(cfg.Clock, cfg.Now)
	return &Writer{Config: cfg, writing: make(chan struct{}, 1)}
}

type callerKey struct{}

// WithCaller notes who asks, for the audit log: for example "admin/ana".
func WithCaller(ctx context.Context, by string) context.Context {
	return WithActor(ctx, audit.Actor{Subject: by})
}

// WithActor is WithCaller for somebody of whom more is known than the name.
func WithActor(ctx context.Context, by audit.Actor) context.Context {
	return context.WithValue(ctx, callerKey{}, by)
}

// Actor is who asks, as WithActor has noted it.
func Actor(ctx context.Context) audit.Actor {
	by, _ := ctx.Value(callerKey{}).(audit.Actor)
	return by
}

// Caller is who asks, as keys and revocations name them: "admin/ana", or "ana@example.com (okta/00u1x2)" at
// the console. It is empty if that was not noted.
func Caller(ctx context.Context) string {
	by := Actor(ctx)
	if name := by.Email + " (" + by.Subject + ")"; by.Email != "" && len(name) <= keyring.MaxBy {
		return name
	}
	return by.Subject
}

// YesNo is how the detail of a record says it.
func YesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// AuditLog is where what the leader does is recorded.
type AuditLog interface {
	Record(ctx context.Context, r *audit.Record) error
}

// WriteTime is the time to write: never earlier than a time that was written before, unless that one lies
// far ahead and was wrong. It was if this clock has taken it back, if the other control nodes agree with this
// clock, or if this clock has stayed behind it for clock.Hold.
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

// AsConfirmed converts an earlier reading of Now, so that it can be compared with Clock.Confirmed: the
// difference is the time for which this node has run since.
func (w *Writer) AsConfirmed(read time.Time) time.Time {
	ran := w.Now().Sub(read)
	return w.Clock.Confirmed().Add(-ran)
}

// View is the newest view; a node that has none cannot decide.
func (w *Writer) View() (*state.View, error) {
	v := w.Source.Load()
	if v == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	return v, nil
}

// Record writes to the audit log what a program has committed by Update. If that fails, it counts a gap.
//
// Deprecated: Call Tx.Record within Act. A crash between Update and Record loses the record.
func (w *Writer) Record(ctx context.Context, kind audit.Kind, by string, detail map[string]string) {
	w.note(ctx, audit.Record{Kind: kind, Actor: actorNamed(ctx, by), Detail: detail})
}
