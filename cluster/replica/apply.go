package replica

import (
	"time"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// step is a state to publish, together with the commits that produced it from the previous state. A reset has
// no commits.
type step struct {
	state   *statemap.State
	changes []store.Change
	scope   string // set only for a reset
}

// plan computes the steps that result from applying updates to the given state. If an update is invalid, plan
// returns an error along with the steps for the preceding updates.
func plan(now *statemap.State, updates []update) ([]step, error) {
	var steps []step
	var txn *statemap.Txn // accumulates the last step's commits; nil after a reset
	at := now.Revision()
	finish := func() {
		if txn != nil {
			last := &steps[len(steps)-1]
			last.state = txn.Commit(at)
			now, txn = last.state, nil
		}
	}

	for _, u := range updates {
		switch {
		case u.Revision.Before(at), !u.Reset && u.Revision == at:
			finish()
			return steps, fault.New(fault.Unavailable, "the control node is behind: it sent revision %v, this "+
				"node has %v", u.Revision, at)
		case !u.Reset && u.Revision.Epoch != at.Epoch:
			finish()
			return steps, fault.New(fault.Invalid, "change %v cannot follow revision %v without a reset", u.Revision,
				at)
		case u.Reset:
			finish()
			whole := statemap.NewTxn()
			whole.Apply(u.Entries)
			now = whole.Commit(u.Revision)
			steps = append(steps, step{state: now, scope: u.scope})
		default:
			if txn == nil {
				txn = now.Edit()
				steps = append(steps, step{})
			}
			txn.Apply(u.Entries)
			last := &steps[len(steps)-1]
			last.changes = append(last.changes, u.Change)
		}
		at = u.Revision
	}

	finish()
	return steps, nil
}

// publish makes the steps visible to readers, in order.
func (r *Replica) publish(steps []step) {
	for _, s := range steps {
		if s.changes == nil {
			r.scope = s.scope
			if prev, next := r.Revision(), s.state.Revision(); prev.Epoch == next.Epoch && prev.Term < next.Term {
				r.replaced.Store(&prev)
			}
		}
		r.state.Publish(s.state, s.changes)
	}
}

// diskRetryDelay is how long to wait after a failed disk write before trying again.
const diskRetryDelay = time.Second

// apply persists updates, then publishes them.
func (r *Replica) apply(updates []update) error {
	steps, err := plan(r.state.Current(), updates)
	if len(steps) == 0 {
		return err
	}
	r.persist(updates, steps)
	r.publish(steps)
	return err
}

// persist writes the steps to disk. It rewrites the file after a reset or when the appended changes exceed
// CompactBytes, and appends to the file otherwise.
func (r *Replica) persist(updates []update, steps []step) {
	if r.cfg.Now().Before(r.retryAt) {
		return
	}
	if r.cfg.Writing != nil {
		defer r.cfg.Writing()()
	}

	last, scope, reset, commits := steps[len(steps)-1].state, r.scope, false, 0
	for _, s := range steps {
		if s.changes == nil {
			scope, reset = s.scope, true
		}
		commits += len(s.changes)
	}

	var err error
	if reset || r.disk.tail > r.cfg.CompactBytes || !r.disk.writable() {
		err = r.disk.rewrite(last, scope)
	} else {
		err = r.disk.append(updates[:commits])
	}
	if err != nil {
		r.retryAt = r.cfg.Now().Add(diskRetryDelay)
		r.cfg.Logger.Error("cannot write the state replica to disk; this node continues from memory", "revision",
			last.Revision().String(),
			"error", err)
		return
	}

	stored := last.Revision()
	r.stored.Store(&stored)
}

// retryPersist rewrites the current state to disk if an earlier write failed.
func (r *Replica) retryPersist() {
	now := r.state.Current()
	if r.disk.writable() || now.Revision().IsZero() || r.cfg.Now().Before(r.retryAt) {
		return
	}
	r.persist(nil, []step{{state: now, scope: r.scope}})
}
