package txn

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/state"
)

// Every commit is sent to every node. In a large mesh, the routine changes that each node causes daily are
// therefore queued and committed in batches (docs/decisions/0081). Joins are batched too, but they wait in a
// queue of their own, which is committed as soon as possible.

// LargeMesh is the number of trusted nodes at which the leader starts to spread its work over time.
const LargeMesh = 100

// maxBatches limits how many batches one run of a task commits from the queue, so that other tasks are not
// delayed for long.
const maxBatches = 5

// Routine is a small change that can be committed in a batch.
type Routine struct {
	// What names the change and its subject. ActInBatch and ActSoon queue only one change with a given name at
	// a time.
	What string
	// Records is how many records Decide usually reads or writes.
	Records int
	// Decide makes the change, like the decide argument of Act. It shares its Tx with other changes, whose
	// writes are visible in Tx.View only after Tx.IncludeWritesInView.
	Decide func(*Tx) error
	// Urgent makes ActInBatch and ActSoon bypass the queue.
	Urgent bool
}

// queued is a change in the queue.
type queued struct {
	Routine
	caller context.Context // nil if no caller waits for the change
	done   chan struct{}   // closed once at and err are set
	at     store.Revision
	err    error
}

// await waits for the outcome of a change, or until ctx is done.
func (c *queued) await(ctx context.Context) (store.Revision, error) {
	select {
	case <-c.done:
		return c.at, c.err
	case <-ctx.Done():
		return store.Revision{}, fmt.Errorf("%s: %w", c.What, fault.Wrap(fault.Unavailable, context.Cause(ctx)))
	}
}

type queue struct {
	mu      sync.Mutex
	waiting []*queued          // oldest first; guarded by mu
	byName  map[string]*queued // changes that are queued or being committed; guarded by mu
	// draining is true while a batch of ActTogether is being gathered or committed. Guarded by mu.
	draining bool
}

// add queues a change and returns it. If a change with the same name is already queued, add returns that
// change instead.
func (q *queue) add(in *queued) *queued {
	q.mu.Lock()
	defer q.mu.Unlock()
	if other := q.byName[in.What]; other != nil {
		return other
	}
	if q.byName == nil {
		q.byName = map[string]*queued{}
	}
	q.waiting, q.byName[in.What] = append(q.waiting, in), in
	return in
}

// take removes and returns the oldest changes that fit in one commit. If full is true, it returns nil unless
// they fill a commit.
func (q *queue) take(full bool) []*queued {
	q.mu.Lock()
	defer q.mu.Unlock()
	n, records := 0, 0
	for ; n < len(q.waiting) && (n == 0 || records+q.waiting[n].Records <= batchOps); n++ {
		records += q.waiting[n].Records
	}
	if full && n == len(q.waiting) {
		return nil
	}
	batch := slices.Clone(q.waiting[:n])
	q.waiting = slices.Delete(q.waiting, 0, n)
	return batch
}

// putBack returns changes that did not fit in a commit to the front of the queue.
func (q *queue) putBack(changes []*queued) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.waiting = slices.Insert(q.waiting, 0, changes...)
}

func (q *queue) length() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.waiting)
}

// Queued returns the number of changes that are waiting for a batch.
func (w *Writer) Queued() int { return w.queue.length() + w.together.length() }

func (q *queue) finish(c *queued, at store.Revision, err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	delete(q.byName, c.What)
	c.at, c.err = at, err
	close(c.done)
}

// refuseAll fails all queued changes with NotLeaderError, so that their callers retry with the next leader.
func (q *queue) refuseAll() {
	for batch := q.take(false); len(batch) > 0; batch = q.take(false) {
		for _, c := range batch {
			q.finish(c, store.Revision{}, &NotLeaderError{})
		}
	}
}

// enqueue is like queue.add, but returns nil if the term has ended, because nothing would commit the change.
func (w *Writer) enqueue(in *queued) *queued {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.term == 0 {
		return nil
	}
	return w.queue.add(in)
}

func (w *Writer) shouldQueue(r Routine) bool {
	v := w.Source.Load()
	return !r.Urgent && v != nil && v.Keyring.CountTrusted() >= LargeMesh
}

// ActInBatch is like Act, for a routine change. In a large mesh, it queues the change and blocks until
// CommitBatches has committed it.
func (w *Writer) ActInBatch(ctx context.Context, r Routine) (store.Revision, error) {
	for w.shouldQueue(r) {
		own := &queued{Routine: r, caller: ctx, done: make(chan struct{})}
		in := w.enqueue(own)
		if in == nil {
			break // Act returns the NotLeaderError
		}
		if in == own {
			return own.await(ctx)
		}
		if err := wait.For(ctx, in.done); err != nil {
			return store.Revision{}, fmt.Errorf("%s: %w", r.What, fault.Wrap(fault.Unavailable, err))
		}
	}
	return w.Act(ctx, r.What, r.Decide)
}

// ActSoon is like ActInBatch, but does not wait for queued changes to be committed. It is meant for leader
// tasks. If a queued change fails, CommitBatches returns the error, and the task resubmits the change on its
// next run.
func (w *Writer) ActSoon(ctx context.Context, changes []Routine) error {
	var now queue
	for _, r := range changes {
		in := &queued{Routine: r, done: make(chan struct{})}
		if w.shouldQueue(r) {
			w.enqueue(in)
		} else {
			now.add(in)
		}
	}
	var errs []error
	for batch := now.take(false); len(batch) > 0; batch = now.take(false) {
		errs = append(errs, w.commitBatch(ctx, &now, batch, func() {}))
	}
	return errors.Join(errs...)
}

// CommitFullBatches is a leader task that commits queued changes, but only in full batches.
func (w *Writer) CommitFullBatches(ctx context.Context, _ *state.View) error {
	return w.commitBatches(ctx, true)
}

// CommitBatches is a leader task that commits queued changes.
func (w *Writer) CommitBatches(ctx context.Context, _ *state.View) error {
	return w.commitBatches(ctx, false)
}

func (w *Writer) commitBatches(ctx context.Context, full bool) error {
	var errs []error
	for i := range maxBatches {
		batch := w.queue.take(full || i > 0)
		if len(batch) == 0 {
			break
		}
		errs = append(errs, w.commitBatch(ctx, &w.queue, batch, func() {}))
	}
	return errors.Join(errs...)
}
