package txn

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/state"
)

// During a burst, ActTogether lets a batch fill before committing it. A commit costs more the more nodes
// receive it, so the pause grows with the mesh.
const (
	minBurst      = 3 // changes in the last batch and in the queue, together
	gatherPerNode = 200 * time.Microsecond
	maxGather     = 400 * time.Millisecond
)

// ActTogether is like Act, but calls that arrive during a commit share the next commit. A call that finds no
// other call in progress is committed immediately. r.Decide may still be running when ActTogether returns
// because ctx is done.
func (w *Writer) ActTogether(ctx context.Context, r Routine) (store.Revision, error) {
	q, in := &w.together, &queued{Routine: r, caller: ctx, done: make(chan struct{})}
	q.mu.Lock()
	q.waiting = append(q.waiting, in)
	if !q.draining {
		q.draining = true
		go w.commitTogether(0)
	}
	q.mu.Unlock()
	return in.await(ctx)
}

// commitTogether commits the next batch of ActTogether after the given pause, which a full batch skips. The
// batch has its own goroutine, so that no single caller can abort it. It is aborted when all its callers are
// gone.
func (w *Writer) commitTogether(pause time.Duration) {
	q := &w.together
	batch := q.take(pause > 0)
	if len(batch) == 0 {
		<-time.After(pause)
		batch = q.take(false)
	}

	ctx := context.Background()
	if len(batch) == 1 { // the commit belongs to one call, as in Act
		ctx = batch[0].caller
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		defer cancel()
		for _, c := range batch {
			_ = wait.For(ctx, c.caller.Done()) // fails only after the batch has ended
		}
	}()

	// Each caller receives its own error.
	_ = w.commitBatch(ctx, q, batch, sync.OnceFunc(func() { w.startNextBatch(len(batch)) }))
}

// startNextBatch starts the next batch of ActTogether, if any change is waiting. last is the size of the
// batch that was just committed.
func (w *Writer) startNextBatch(last int) {
	q := &w.together
	q.mu.Lock()
	defer q.mu.Unlock()
	q.draining = len(q.waiting) > 0
	if !q.draining {
		return
	}

	var pause time.Duration
	if v := w.Source.Load(); v != nil && last+len(q.waiting) >= minBurst {
		pause = min(time.Duration(v.Keyring.CountTrusted())*gatherPerNode, maxGather)
	}
	go w.commitTogether(pause)
}

// commitBatch commits changes together, and returns the errors of the changes that have no waiting caller. A
// refused change does not affect the others, and changes that do not fit go back to q. It calls committed
// after each commit that settles a change, before it waits for the audit log.
func (w *Writer) commitBatch(ctx context.Context, q *queue, batch []*queued, committed func()) error {
	what := "commit a batch of changes"
	if len(batch) == 1 {
		what = batch[0].What
	}

	var refused []error
	s := w.Series()
	at, err := s.Act(ctx, what, func(t *Tx) error {
		refused = t.decideAll(batch)
		return nil
	})

	var errs []error
	if err != nil && len(batch) > 1 && !fault.Is(err, fault.Unavailable) {
		// Retry each change separately, because only one of them may have been refused.
		s.end(ctx, false)
		for _, c := range batch {
			errs = append(errs, w.commitBatch(ctx, q, []*queued{c}, committed))
		}
		return errors.Join(errs...)
	}

	if err == nil {
		q.putBack(batch[len(refused):])
		batch = batch[:len(refused)]
	}
	committed()

	// For the routine queue, leave the pending records to WritePending, which deletes them in bulk.
	s.end(ctx, q != &w.queue)

	for i, c := range batch {
		switch {
		case err != nil: // a refusal does not count either, because it may rest on a write that failed
			q.finish(c, store.Revision{}, err)
		case refused[i] != nil:
			q.finish(c, store.Revision{}, fmt.Errorf("%s: %w", c.What, refused[i]))
		default:
			q.finish(c, at, nil)
		}

		if c.caller == nil && !fault.Is(c.err, fault.Conflict) {
			errs = append(errs, c.err)
		}
	}
	return errors.Join(errs...)
}

// decideAll runs the decisions in order until the commit is full. It returns the result of each decision that
// is part of the commit, which the first decision always is.
func (t *Tx) decideAll(batch []*queued) (refused []error) {
	t.batched = len(batch) > 1
	for i, c := range batch {
		before := t.clone()
		err := t.try(c)
		if err != nil {
			read := t.guards // the refusal depends on these records
			*t = before
			t.guards = read
		}
		if i > 0 && !t.HasRoom(0, 0) {
			*t = before
			break
		}
		refused = append(refused, err)
	}
	return refused
}

func (t *Tx) clone() Tx {
	c := *t
	c.guards, c.puts, c.deletes = maps.Clone(t.guards), maps.Clone(t.puts), maps.Clone(t.deletes)
	return c
}

// try runs one decision of a batch, with its own caller's context. As in Act, each decision must declare its
// own action, and cannot rely on the action of another decision in the batch.
func (t *Tx) try(c *queued) error {
	before := *t
	defer func() { t.Ctx, t.View, t.upkeep = before.Ctx, before.View, max(t.upkeep, before.upkeep) }()
	if c.caller != nil {
		if c.caller.Err() != nil {
			return fault.New(fault.Unavailable, "the caller is no longer waiting")
		}
		t.Ctx = c.caller
	}

	writes := t.Writes()
	t.upkeep = 0
	err := c.Decide(t)
	if err == nil && t.upkeep == 0 && len(t.actions) == len(before.actions) && t.Writes() > writes {
		return errNoAction()
	}
	return err
}

// IncludeWritesInView makes View show the nodes and keys that earlier decisions of the batch have written,
// for the rest of the current decision. A decision in a batch must call it first if it enforces a rule across
// many records, such as the uniqueness of names.
func (t *Tx) IncludeWritesInView() { t.View = t.viewWithWrites() }

func (t *Tx) viewWithWrites() *state.View {
	entries := slices.Collect(maps.Values(t.puts))
	for key := range t.deletes {
		entries = append(entries, store.Entry{Key: key, Deleted: true})
	}
	return t.View.WithNodesAndKeys(entries)
}
