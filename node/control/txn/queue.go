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

// Each commit goes to every node. So in a large mesh, the changes that each node causes every day wait in a
// queue, and share commits (docs/decisions/0081).

// LargeMesh is the number of trusted nodes from which the leader spreads its work over time.
const LargeMesh = 100

// maxBatches is how many commits one task makes of the queue, so that the other tasks do not wait for long.
const maxBatches = 5

// Routine is a small change that may wait for some seconds.
type Routine struct {
	// What names the change and its subject. Only one change of this name waits at a time.
	What string
	// Records is how many records Decide reads or writes.
	Records int
	// Decide is as for Act. It shares its Tx with other changes, which Tx.View does not show.
	Decide func(*Tx) error
	// Urgent changes do not wait.
	Urgent bool
}

// queued is a change that waits.
type queued struct {
	Routine
	gone <-chan struct{} // closed when its caller no longer waits; nil: it has none
	done chan struct{}   // closed once at and err are set
	at   store.Revision
	err  error
}

type queue struct {
	mu      sync.Mutex
	waiting []*queued          // the oldest first; guarded by mu
	byName  map[string]*queued // those that wait, or are being committed; guarded by mu
}

// add returns the change of the same name instead, if there is one.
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

// take returns the oldest changes that fit one commit; with full, nothing unless they fill it.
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

// refuseAll ends the wait of all changes: their callers ask the next leader.
func (q *queue) refuseAll() {
	for batch := q.take(false); len(batch) > 0; batch = q.take(false) {
		for _, c := range batch {
			q.finish(c, store.Revision{}, &NotLeaderError{})
		}
	}
}

// enqueue adds a change unless the term has ended, after which nothing would take it.
func (w *Writer) enqueue(r Routine, gone <-chan struct{}) (in *queued, added bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.term == 0 {
		return nil, false
	}
	return w.queue.add(r, gone)
}

func (w *Writer) waits(r Routine) bool {
	v := w.Source.Load()
	return !r.Urgent && v != nil && v.Keyring.CountTrusted() >= LargeMesh
}

// ActInBatch is Act for a routine change. In a large mesh it waits until CommitBatches has committed it.
func (w *Writer) ActInBatch(ctx context.Context, r Routine) (store.Revision, error) {
	for w.waits(r) {
		in, added := w.enqueue(r, ctx.Done())
		if in == nil {
			break // Act says who leads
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

// ActSoon is ActInBatch for a task of the leader: it does not wait for the queue. A change that fails there
// is an error of CommitBatches, and the task finds it due again.
func (w *Writer) ActSoon(ctx context.Context, changes []Routine) error {
	var now queue
	for _, r := range changes {
		if w.waits(r) {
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

// CommitFullBatches is the leader's task to commit the changes that wait, as far as they fill commits.
func (w *Writer) CommitFullBatches(ctx context.Context, _ *state.View) error {
	return w.commitBatches(ctx, true)
}

// CommitBatches is the leader's task to commit the changes that wait.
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

// commitBatch commits changes together, and returns the errors that no caller waits for. A change that is
// refused does not stop the others.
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
	s.end(ctx, q != &w.queue) // else WritePending deletes the records of many commits with one
	var errs []error
	for i, c := range batch {
		switch {
		case err != nil && len(batch) > 1 && !fault.Is(err, fault.Unavailable): // a gate may refuse only one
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

// try runs decide, and takes back what it has written if it fails. It holds each decision to the rule of Act:
// another one's action does not explain its change.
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
