package txn

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/state"
)

// Every commit is sent to every node. In a large mesh, the routine changes that each node causes daily are
// therefore queued and committed in batches (docs/decisions/0081).

// LargeMesh is the number of trusted nodes at which the leader starts to spread its work over time.
const LargeMesh = 100

// maxBatches limits how many batches one run of a task commits from the queue, so that other tasks are not
// delayed for long.
const maxBatches = 5

// Routine is a small change that can be delayed by a few seconds and committed in a batch.
type Routine struct {
	// What names the change and its subject. Only one change with a given name is queued at a time.
	What string
	// Records is how many records Decide reads or writes.
	Records int
	// Decide makes the change, like the decide argument of Act. It shares its Tx with other changes, whose
	// writes are not visible in Tx.View.
	Decide func(*Tx) error
	// Urgent makes the change bypass the queue.
	Urgent bool
}

// queued is a change in the queue.
type queued struct {
	Routine
	gone <-chan struct{} // closed when the caller stops waiting; nil if there is no caller
	done chan struct{}   // closed once at and err are set
	at   store.Revision
	err  error
}

type queue struct {
	mu      sync.Mutex
	waiting []*queued          // oldest first; guarded by mu
	byName  map[string]*queued // changes that are queued or being committed; guarded by mu
}

// add queues a change. If a change with the same name is already queued, add returns that change and false.
func (q *queue) add(r Routine, gone <-chan struct{}) (in *queued, added bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if other := q.byName[r.What]; other != nil {
		return other, false
	}
	if q.byName == nil {
		q.byName = map[string]*queued{}
	}
	in = &queued{Routine: r, gone: gone, done: make(chan struct{})}
	q.waiting, q.byName[r.What] = append(q.waiting, in), in
	return in, true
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

func (q *queue) busy() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.waiting) > 0
}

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

// enqueue queues a change. It returns nil if the term has ended, because nothing would commit the change.
func (w *Writer) enqueue(r Routine, gone <-chan struct{}) (in *queued, added bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.term == 0 {
		return nil, false
	}
	return w.queue.add(r, gone)
}

func (w *Writer) shouldQueue(r Routine) bool {
	v := w.Source.Load()
	return !r.Urgent && v != nil && v.Keyring.CountTrusted() >= LargeMesh
}

// ActInBatch is like Act, for a routine change. In a large mesh, it queues the change and blocks until
// CommitBatches has committed it.
func (w *Writer) ActInBatch(ctx context.Context, r Routine) (store.Revision, error) {
	for w.shouldQueue(r) {
		in, added := w.enqueue(r, ctx.Done())
		if in == nil {
			break // Act returns the NotLeaderError
		}
		select {
		case <-in.done:
			if added {
				return in.at, in.err
			}
		case <-ctx.Done():
			return store.Revision{}, fmt.Errorf("%s: %w", r.What, fault.Wrap(fault.Unavailable, context.Cause(ctx)))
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
		if w.shouldQueue(r) {
			w.enqueue(r, nil)
		} else {
			now.add(r, nil)
		}
	}
	var errs []error
	for batch := now.take(false); len(batch) > 0; batch = now.take(false) {
		errs = append(errs, w.commitBatch(ctx, &now, batch))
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
		errs = append(errs, w.commitBatch(ctx, &w.queue, batch))
	}
	return errors.Join(errs...)
}

// commitBatch commits changes together, and returns the errors of the changes that have no waiting caller. A
// refused change does not affect the others.
func (w *Writer) commitBatch(ctx context.Context, q *queue, batch []*queued) error {
	refused := make([]error, len(batch))
	s := w.Series()
	at, err := s.Act(ctx, "commit routine changes", func(t *Tx) error {
		for i, c := range batch {
			select {
			case <-c.gone:
				refused[i] = fault.New(fault.Unavailable, "the caller is no longer waiting")
			default:
				refused[i] = t.try(c.Decide)
			}
		}
		return nil
	})

	// For the shared queue, leave the pending records to WritePending, which deletes them in bulk.
	s.end(ctx, q != &w.queue)

	var errs []error
	for i, c := range batch {
		switch {
		// Retry each change separately, because only one of them may have been refused.
		case err != nil && len(batch) > 1 && !fault.Is(err, fault.Unavailable):
			errs = append(errs, w.commitBatch(ctx, q, []*queued{c}))
			continue
		case err != nil:
			q.finish(c, store.Revision{}, err)
		case refused[i] != nil:
			q.finish(c, store.Revision{}, fmt.Errorf("%s: %w", c.What, refused[i]))
		default:
			q.finish(c, at, nil)
		}

		if c.gone == nil && !fault.Is(c.err, fault.Conflict) {
			errs = append(errs, c.err)
		}
	}
	return errors.Join(errs...)
}

// try runs decide, and rolls back its writes if it fails. As in Act, each decision must declare its own
// action, and cannot rely on the action of another decision in the batch.
func (t *Tx) try(decide func(*Tx) error) error {
	puts, deletes, actions, upkeep := maps.Clone(t.puts), maps.Clone(t.deletes), len(t.actions), t.upkeep
	t.upkeep = 0
	err := decide(t)
	if err == nil && t.upkeep == 0 && len(t.actions) == actions && t.Writes() > len(puts)+len(deletes) {
		err = errNoAction()
	}
	if err != nil {
		t.puts, t.deletes, t.actions = puts, deletes, t.actions[:actions]
	}
	t.upkeep = max(t.upkeep, upkeep)
	return err
}
