package raftstore

import (
	"fmt"
	"io"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// firstEpoch is the epoch of a mesh that has never been restored or recovered.
const firstEpoch = 1

// fsm is the replicated state machine. Raft calls ApplyBatch, Restore and Snapshot from a single goroutine,
// and all other goroutines only read.
//
// The fsm skips entries that it has already applied, because a restarted member replays its committed log
// before raft starts (see Open), and raft then replays the same entries again.
type fsm struct {
	state   *statemap.Map
	records *recordState
	applied atomic.Uint64 // index of the last log entry applied

	// onCommitted is called with the last index of each batch from raft, before readers see the batch.
	onCommitted func(commitNotice) error
	// onRewritten is called if the leader's log or snapshot lacks entries that this member has already applied.
	onRewritten func(snapshot io.Reader)

	// halted is the first error that onCommitted returned. That batch was skipped, so no later batch can be
	// applied.
	halted error
}

func newFSM(historyLimit int) *fsm {
	return &fsm{state: statemap.New(store.Revision{Epoch: firstEpoch}, historyLimit), records: newRecordState()}
}

// outcome is the result that ApplyBatch returns for a commit: its revision, or the error that rejected it.
type outcome struct {
	revision store.Revision
	err      error
}

// Apply implements raft.FSM.
func (f *fsm) Apply(log *raft.Log) any { return f.ApplyBatch([]*raft.Log{log})[0] }

// ApplyBatch implements raft.BatchingFSM. Readers see the batch atomically, while watchers receive each
// commit separately.
func (f *fsm) ApplyBatch(logs []*raft.Log) []any {
	answers := make([]any, len(logs))
	if f.halted == nil && f.onCommitted != nil && len(logs) > 0 {
		last := logs[len(logs)-1]
		f.halted = f.onCommitted(commitNotice{last.Index, last.Term})
	}

	if f.halted != nil {
		for i := range answers {
			answers[i] = outcome{err: fmt.Errorf("%w: %w", store.ErrInDoubt, f.halted)}
		}
		return answers
	}

	f.applyAll(logs, answers)
	return answers
}

func (f *fsm) applyAll(logs []*raft.Log, answers []any) {
	before := f.state.Current()
	at := before.Revision()
	txn := before.Edit()
	var changes []store.Change
	var index uint64

	for i, log := range logs {
		if log.Index <= f.applied.Load() || log.Index <= index {
			continue
		}
		index = log.Index
		if log.Type != raft.LogCommand {
			continue
		}

		c, err := decodeCommand(log.Data)
		switch {
		case err != nil:
			answers[i] = outcome{err: err}
		case c.epoch != 0:
			if c.epoch <= at.Epoch {
				answers[i] = outcome{err: fault.New(fault.Conflict, "epoch %d is not after the current epoch %d",
					c.epoch, at.Epoch)}
				continue
			}
			at = store.Revision{Epoch: c.epoch, Term: log.Term, Index: log.Index}
			answers[i] = outcome{revision: at}
			changes = nil // no watch can resume in the previous epoch, so drop its changes
		case c.records:
			answers[i] = outcome{err: checkTerm(c.txn.Term, log.Term)}
			if c.txn.Term == store.Term(log.Term) {
				f.records.write(c.txn)
			}
		default:
			revision := store.Revision{Epoch: at.Epoch, Term: log.Term, Index: log.Index}
			entries, err := applyTxn(txn, c.txn, revision, log.Term)
			if err != nil {
				answers[i] = outcome{err: err}
				continue
			}
			at = revision
			answers[i] = outcome{revision: revision}
			changes = append(changes, store.Change{Revision: revision, Entries: entries})
		}
	}

	if at != before.Revision() {
		f.state.Publish(txn.Commit(at), changes)
	}
	f.records.flush()
	if index > 0 {
		f.applied.Store(index)
	}
}

// applyTxn applies t and returns the changed entries in key order. If the term or a guard does not match, it
// writes nothing and returns Conflict.
func applyTxn(entries *statemap.Txn, t store.Txn, at store.Revision, term uint64) ([]store.Entry, error) {
	if err := checkTerm(t.Term, term); err != nil {
		return nil, err
	}
	for _, g := range t.Guards {
		e, _ := entries.Get(g.Key)        // the zero Entry if the key does not exist
		if !e.Revision.Same(g.Revision) { // Same ignores the term, which guards do not carry
			return nil, fault.New(fault.Conflict, "commit: key %q was last written at %s, not %s",
				g.Key, describeRevision(e.Revision), describeRevision(g.Revision))
		}
	}
	return entries.Write(t.Puts, t.Deletes, at), nil
}

// checkTerm returns Conflict if a transaction is fenced to a term other than the current one. This rejects
// writes from a deposed leader.
func checkTerm(wanted store.Term, term uint64) error {
	if wanted != 0 && uint64(wanted) != term {
		return fault.New(fault.Conflict, "commit under term %d: term %d has begun", wanted, term)
	}
	return nil
}

func describeRevision(r store.Revision) string {
	if r.IsZero() {
		return "no revision (absent)"
	}
	return r.String()
}

// Snapshot implements raft.FSM.
func (f *fsm) Snapshot() (raft.FSMSnapshot, error) {
	if f.halted != nil { // a snapshot would let raft discard the skipped entries from the log
		return nil, f.halted
	}
	return &fsmSnapshot{state: f.state.Current(), records: f.records.load(), applied: f.applied.Load()}, nil
}

// Restore implements raft.FSM.
func (f *fsm) Restore(r io.ReadCloser) error {
	s, err := decodeSnapshot(r)
	if err != nil {
		return fmt.Errorf("restore snapshot: %w", err)
	}
	if have := f.applied.Load(); s.applied < have || !extends(s.state, f.state.Current(), have) {
		f.onRewritten(r)
		return fmt.Errorf("restore snapshot of index %d, where %d is applied: %w", s.applied, have, ErrRewritten)
	}
	f.state.Publish(s.state, nil)
	f.records.replace(s.records)
	f.applied.Store(s.applied)
	return nil
}
