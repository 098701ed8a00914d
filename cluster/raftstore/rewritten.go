package raftstore

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// ErrRewritten is returned by Run if the leader's log is missing commits that this member has applied. This
// happens when other members lose those commits to a disk rollback or replacement and continue without them.
// Run moves the data directory aside (see Lost). The next Open starts with an empty directory, and the leader
// sends the current state.
var ErrRewritten = fault.Wrap(fault.Internal,
	errors.New("the leader's log lacks commits that this node has applied: other control nodes have lost "+
		"them"))

// A data directory is moved aside by appending one of these suffixes to its name.
const (
	lostSuffix     = ".lost-" // used after ErrRewritten; followed by a timestamp
	outdatedSuffix = ".outdated"
)

// Lost returns the copies of dir that were moved aside after ErrRewritten, oldest first. Each copy is a
// complete data directory, from which Open can read the last state.
func Lost(dir string) ([]string, error) { return filepath.Glob(dir + lostSuffix + "*") }

// Overwritten reports whether the commit at the given revision was lost, because this member applied another
// leader's entry at the same index. If so, shared is the last entry that the two histories can have in
// common. Overwritten reports false if it cannot tell: when the revision has no term, belongs to another
// epoch, or has been compacted into a snapshot.
func (s *Store) Overwritten(at store.Revision) (shared store.Revision, lost bool) {
	if at.Term == 0 || at.Epoch != s.fsm.state.Current().Revision().Epoch || at.Index > s.fsm.applied.Load() {
		return store.Revision{}, false
	}
	var entry raft.Log
	if s.log.GetLog(at.Index, &entry) != nil || entry.Term == at.Term {
		return store.Revision{}, false
	}
	index := at.Index - 1
	for s.log.GetLog(index, &entry) == nil && entry.Term > at.Term {
		index--
	}
	return store.Revision{Epoch: at.Epoch, Index: index}, true
}

// setAside renames the closed data directory if Run failed with ErrRewritten or ErrOutdated. Only the newest
// outdated directory is kept, and only until the member has state again, because the other members have all
// of its data.
func (s *Store) setAside(runErr error) error {
	newDir := s.cfg.Dir + outdatedSuffix
	switch {
	case errors.Is(runErr, ErrRewritten):
		newDir = s.cfg.Dir + lostSuffix + time.Now().UTC().Format("20060102T150405.000Z")
	case !errors.Is(runErr, ErrOutdated):
		return nil
	}
	if err := errors.Join(os.RemoveAll(newDir), os.Rename(s.cfg.Dir, newDir)); err != nil {
		return fmt.Errorf("move the old state aside: %w", err)
	}
	s.cfg.Logger.Error(
		"this control node's Raft state was moved aside; restart the node to receive the current state from "+
			"the leader", "aside", newDir, "because", runErr)
	return nil
}

// endRewritten makes Run return ErrRewritten. If a snapshot from the leader revealed the loss, endRewritten
// deletes that snapshot, so that the directory moved aside contains only this member's own state.
func (s *Store) endRewritten(snapshot io.Reader) {
	if wrapped, ok := snapshot.(raft.ReadCloserWrapper); ok {
		snapshot = wrapped.WrappedReadCloser()
	}
	if r, ok := snapshot.(*openingReader); ok {
		if err := os.RemoveAll(filepath.Join(s.snaps.dir, r.id)); err != nil {
			s.cfg.Logger.Error("cannot delete the snapshot that was received from the leader",
				"snapshot", r.id, "error", err)
		}
	}
	wait.Signal(s.rewritten) // if the channel is full, Run has already been signaled
}

// DeleteRange implements raft.LogStore. Raft deletes the start of the log once a snapshot covers it, and the
// end of the log where it conflicts with the leader's log. A conflict includes applied entries only if other
// members lost them, in which case DeleteRange returns ErrRewritten.
func (s *logStore) DeleteRange(from, to uint64) error {
	first, err := s.FirstIndex()
	if err != nil {
		return err
	}
	snapshot, err := s.snaps.latest()
	if err != nil {
		return err
	}
	if compaction := from == first && from <= snapshot.Index; !compaction && from <= s.fsm.applied.Load() {
		s.fsm.onRewritten(nil)
		return fmt.Errorf("truncate the log from entry %d: %w", from, ErrRewritten)
	}
	return s.LogStore.DeleteRange(from, to)
}

// extends reports whether the state sent by the leader can be a descendant of the local state, which includes
// all commits up to the applied index. Every sent entry that was written at or before that index must have
// the same revision in the local state.
func extends(sent, present *statemap.State, applied uint64) bool {
	for e := range sent.All() {
		if have, _ := present.Get(e.Key); e.Revision.Index <= applied && !e.Revision.Same(have.Revision) {
			return false
		}
	}
	return true
}
