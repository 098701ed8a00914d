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

// ErrRewritten ends Run: the leader's log lacks commits that this member has applied. Other members forgot
// them, because a disk was put back or replaced, and went on without them. The data directory is set aside
// (see Lost). The next Open begins an empty one, to which the leader sends the present state.
var ErrRewritten = fault.Wrap(fault.Internal,
	errors.New("the leader's log lacks commits that this node has applied: other control nodes have lost "+
		"them"))

// What is set aside lies beside the data directory, under its name and a suffix.
const (
	lostSuffix     = ".lost-" // ‖ time: the history was rewritten
	outdatedSuffix = ".outdated"
)

// Lost returns the directories that were set aside for dir, oldest first. Each is a whole data directory:
// Open reads its last state.
func Lost(dir string) ([]string, error) { return filepath.Glob(dir + lostSuffix + "*") }

// Overwritten reports whether this member has applied another leader's entry in the place of a commit, which
// is therefore lost. shared is the last entry that the two histories can have in common. It reports false
// where it cannot tell: without a term, in another epoch, and where only a snapshot is left of the log.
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

// setAside moves the closed data directory away, if Run ended because the mesh cannot go on with it. Of
// outdated ones the newest is kept, until there is a state again: the others have all that is in it.
func (s *Store) setAside(ended error) error {
	aside := s.cfg.Dir + outdatedSuffix
	switch {
	case errors.Is(ended, ErrRewritten):
		aside = s.cfg.Dir + lostSuffix + time.Now().UTC().Format("20060102T150405.000Z")
	case !errors.Is(ended, ErrOutdated):
		return nil
	}
	if err := errors.Join(os.RemoveAll(aside), os.Rename(s.cfg.Dir, aside)); err != nil {
		return fmt.Errorf("move the old state aside: %w", err)
	}
	s.cfg.Logger.Error(
		"this control node's state was moved away; start the node again, and the leader sends it the current "+
			"state", "aside", aside, "because", ended)
	return nil
}

// endRewritten has Run end. The snapshot of the leader that showed the loss is removed, if there is one: what
// is set aside holds this member's own state alone.
func (s *Store) endRewritten(snapshot io.Reader) {
	if wrapped, ok := snapshot.(raft.ReadCloserWrapper); ok {
		snapshot = wrapped.WrappedReadCloser()
	}
	if r, ok := snapshot.(*openingReader); ok {
		if err := os.RemoveAll(filepath.Join(s.snaps.dir, r.id)); err != nil {
			s.cfg.Logger.Error("cannot move the leader's snapshot away", "snapshot", r.id, "error", err)
		}
	}
	wait.Signal(s.rewritten) // if the channel is full, Run ends already
}

// DeleteRange implements raft.LogStore. Raft cuts off the end of the log where the leader's differs: never
// what was applied, unless members forgot it. It cuts off the beginning once a snapshot holds that.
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

// extends reports whether a state that was sent can have come from the present one, of which all commits up
// to an index are applied: then it holds whatever it has from before that index as the present one does.
func extends(sent, present *statemap.State, applied uint64) bool {
	for e := range sent.All() {
		if have, _ := present.Get(e.Key); e.Revision.Index <= applied && !e.Revision.Same(have.Revision) {
			return false
		}
	}
	return true
}
