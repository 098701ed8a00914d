package raftstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// NotLeaderError reports that this member is not the leader, and that nothing was written. It names the last
// known leader, so that the caller can retry there. ID and Addr are empty if no leader is known. The error
// kind is Unavailable.
type NotLeaderError struct {
	ID, Addr string
}

func (e *NotLeaderError) Error() string {
	if e.ID == "" {
		return "no leader is known: an election is in progress, or there is no quorum"
	}
	return fmt.Sprintf("this node is not the leader; the leader is %s at %s", e.ID, e.Addr)
}

func notLeader(r *raft.Raft) error {
	id, addr := leaderOf(r)
	return fault.Wrap(fault.Unavailable, &NotLeaderError{ID: id, Addr: addr})
}

// Commit implements store.Store. It returns a NotLeaderError if this member is not the leader.
func (s *Store) Commit(ctx context.Context, t store.Txn) (store.Revision, error) {
	if err := t.Validate(); err != nil {
		return store.Revision{}, err
	}
	return s.apply(ctx, encodeCommit(t))
}

// WriteRecords implements store.Records.
func (s *Store) WriteRecords(ctx context.Context, t store.Txn) error {
	if err := t.ValidateRecords(); err != nil {
		return err
	}
	_, err := s.apply(ctx, encodeRecords(t))
	return err
}

// AdvanceEpoch starts a new epoch, which resets every watch. It is used after a restore, a recovery or a
// change of storage engine. It returns Conflict if epoch is not greater than the current epoch.
func (s *Store) AdvanceEpoch(ctx context.Context, epoch uint64) (store.Revision, error) {
	if epoch == 0 {
		return store.Revision{}, fault.New(fault.Invalid, "epoch 0 is not valid: the first one is %d", firstEpoch)
	}
	return s.apply(ctx, encodeEpoch(epoch))
}

func (s *Store) apply(ctx context.Context, cmd []byte) (store.Revision, error) {
	r, err := s.raftIfLeader(ctx)
	if err != nil {
		return store.Revision{}, err // nothing was proposed yet, so the outcome is not in doubt
	}

	start := time.Now()
	var future raft.ApplyFuture
	// Apply blocks while the leader's disk is busy, so it must run on another goroutine. That goroutine always
	// exits: when the entry commits, leadership is lost or raft shuts down.
	err = await(ctx, func() error {
		f := r.Apply(cmd, 0)
		if err := f.Error(); err != nil {
			return err
		}
		future = f
		return nil
	})
	switch {
	case err == nil:
	case ctx.Err() != nil && errors.Is(err, ctx.Err()):
		return store.Revision{}, fmt.Errorf("%w: %w", store.ErrInDoubt, err)
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return store.Revision{}, notLeader(r)
	default: // lost leadership, shutdown or disk failure: the entry may already be in a member's log
		return store.Revision{}, fmt.Errorf("%w: %w", store.ErrInDoubt, err)
	}

	o, ok := future.Response().(outcome)
	if !ok {
		return store.Revision{}, fault.New(fault.Internal, "the state machine returned %T", future.Response())
	}
	if o.err == nil {
		s.commitSeconds.Observe(time.Since(start).Seconds())
	}
	return o.revision, o.err
}

// await runs f in a new goroutine and returns its error. If ctx is canceled first, await returns ctx.Err().
func await(ctx context.Context, f func() error) error {
	done := make(chan error, 1)
	go func() { done <- f() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Sync implements store.Store. It costs one quorum round, which concurrent callers share. It returns a
// NotLeaderError if this member is not the leader.
func (s *Store) Sync(ctx context.Context) (store.Revision, error) {
	if err := s.QuorumRound(ctx); err != nil {
		return store.Revision{}, err
	}
	return s.fsm.state.Revision(), nil
}

// QuorumRound blocks until a quorum confirms that this member is the leader and that its state includes every
// commit acknowledged before the call. The confirming round always starts after the call, so on return the
// leader's view is at least as fresh as the start of the call.
//
// Callers that arrive while a round is in progress share the next round.
func (s *Store) QuorumRound(ctx context.Context) error {
	r, err := s.raftIfLeader(ctx)
	if err != nil {
		return err
	}
	pending := s.rounds.join(func() error {
		// A failed marker write leaves the state missing commits, so it fails the round too.
		return quorumError(r, cmp.Or(s.confirm(r), s.markerWrites.failure()))
	})
	select {
	case <-pending.done:
		return pending.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Barrier appends an entry to the log and waits for it to commit, which proves that a quorum stores all
// earlier entries of this leader's log. This guarantee is stronger than QuorumRound's, and makes it safe for
// a member that may have lost data to vote (docs/decisions/0030).
func (s *Store) Barrier(ctx context.Context) error {
	r, err := s.raftIfLeader(ctx)
	if err != nil {
		return err
	}
	return await(ctx, func() error { return quorumError(r, r.Barrier(0).Error()) })
}

// raftIfLeader returns the raft instance, or an error if this member does not consider itself the leader.
func (s *Store) raftIfLeader(ctx context.Context) (*raft.Raft, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	r, err := s.running()
	if err != nil {
		return nil, err
	}
	if r.State() != raft.Leader {
		return nil, notLeader(r)
	}
	return r, nil
}

// quorumError converts the error from a quorum round to a NotLeaderError or another Unavailable error. It
// returns nil if err is nil.
func quorumError(r *raft.Raft, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipLost), errors.Is(err,
		raft.ErrLeadershipTransferInProgress):
		return notLeader(r)
	}
	return fault.New(fault.Unavailable, "quorum round: %w", err)
}

// rounds batches quorum rounds, so that at most one round is running and at most one is queued.
type rounds struct {
	mu      sync.Mutex
	running bool
	next    *round
}

type round struct {
	done chan struct{}
	err  error // valid once done is closed
}

// join returns the next round, which is guaranteed to start after the call.
func (b *rounds) join(run func() error) *round {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.next == nil {
		b.next = &round{done: make(chan struct{})}
	}
	if !b.running {
		b.running = true
		go b.loop(run) // exits when no round is queued; raft's shutdown ends a running round
	}
	return b.next
}

func (b *rounds) loop(run func() error) {
	for {
		b.mu.Lock()
		r := b.next
		b.next = nil
		if r == nil {
			b.running = false
			b.mu.Unlock()
			return
		}
		b.mu.Unlock()
		r.err = run()
		close(r.done)
	}
}
