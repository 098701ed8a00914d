package txn

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/state"
)

// OldestPending is the age of the oldest change that some node lacks; zero on a node that does not lead.
func (w *Writer) OldestPending() time.Duration {
	w.Changes.mu.Lock()
	defer w.Changes.mu.Unlock()
	if len(w.Changes.commits) == 0 {
		return 0
	}
	return w.Now().Sub(w.Changes.commits[0].Time)
}

// recentChanges is what the leader knows of its own commits, to say since when a node is behind. It is not
// stored which node has which change: each node reports the revision that it serves, and a new leader hears
// that within a second.
type recentChanges struct {
	mu      sync.Mutex
	commits []change // that not every node has, oldest first; guarded by mu
	pending []change // to be recorded once they are in force on every node, oldest first; guarded by mu
}

type change struct {
	Revision revision.Revision
	Time     time.Time
	Kind     audit.Kind // of the record of the change
	Action   string
}

const maxChanges = 4096 // that are remembered, of each list

func (c *recentChanges) reset() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.commits, c.pending = nil, nil
}

func (c *recentChanges) committed(at revision.Revision, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := c.after(at) // commits may return in any order
	c.commits = slices.Insert(c.commits, i, change{Revision: at, Time: now})
	if len(c.commits) > maxChanges {
		c.commits = slices.Delete(c.commits, 1, 2) // not the first: it tells since when the last node is behind
	}
}

// after is the index of the first commit after a revision; mu is held.
func (c *recentChanges) after(at revision.Revision) int {
	i, _ := slices.BinarySearchFunc(c.commits, at, func(ch change, at revision.Revision) int {
		if at.Before(ch.Revision) {
			return 1
		}
		return -1
	})
	return i
}

func (c *recentChanges) recordLater(ch change) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pending = append(c.pending, ch); len(c.pending) > maxChanges {
		c.pending = slices.Delete(c.pending, 0, 1)
	}
}

// Settled reports whether Settle has nothing to forget.
func (c *recentChanges) Settled() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.commits)+len(c.pending) == 0
}

// Settle forgets what every node has, and returns the changes that are to be recorded.
func (c *recentChanges) Settle(everywhere revision.Revision) (inForce []change) {
	c.mu.Lock()
	defer c.mu.Unlock()
	had := func(ch change) bool { return !everywhere.Before(ch.Revision) }
	c.commits = slices.DeleteFunc(c.commits, had)
	c.pending = slices.DeleteFunc(c.pending, func(ch change) bool {
		if had(ch) {
			inForce = append(inForce, ch)
		}
		return had(ch)
	})
	return inForce
}

// Behind says how many changes a node lacks that serves this revision, and since when. The time is zero if
// it lacks none.
func (w *Writer) Behind(v *state.View, served revision.Revision) (lacks int, since time.Time) {
	if !served.Before(v.Revision) {
		return 0, time.Time{}
	}
	w.mu.Lock()
	leading, inherited := w.since, w.began
	w.mu.Unlock()
	w.Changes.mu.Lock()
	defer w.Changes.mu.Unlock()
	commits := w.Changes.commits[w.Changes.after(served):]
	switch {
	case served.Before(inherited.Revision): // it lacks changes of an earlier leader, too
		return len(commits) + 1, leading
	case len(commits) == 0: // the change was made this moment, and is not noted yet
		return 1, w.Now()
	}
	return len(commits), commits[0].Time
}

// RecordChange is Record for a change that every node has to take. A second record follows when every node
// has it, unless another node becomes the leader before.
//
// Deprecated: Call Tx.Record within Act. A crash between Update and RecordChange loses the record.
func (w *Writer) RecordChange(
	ctx context.Context, kind audit.Kind, by string, at revision.Revision, detail map[string]string,
) {
	detail["revision"] = at.String()
	w.Record(ctx, kind, by, detail)
	w.Changes.recordLater(change{Revision: at, Time: w.Now(), Kind: kind, Action: detail["action"]})
}

// Includes returns an error if the state lacks a revision. A leader has all commits of earlier ones, except
// those that control nodes lost.
func (w *Writer) Includes(v *state.View, at revision.Revision) error {
	w.mu.Lock()
	began := w.began
	w.mu.Unlock()
	switch {
	case v.Revision.Before(at):
		return fault.New(fault.NotFound, "no revision %s: the newest is %s", at, v.Revision)
	case at.Epoch == began.Revision.Epoch && at.Term != 0 && at.Term < uint64(began.Term) &&
		at.Index > began.Revision.Index:
		return fault.New(fault.Conflict, "the control plane lost revision %s: make the change again", at)
	}
	return nil
}
