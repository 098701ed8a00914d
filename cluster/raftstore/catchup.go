package raftstore

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	catchUpFile = "catch-up" // holds the target index in decimal; exists only during catch-up
	catchUpPoll = 10 * time.Millisecond
)

// catchUp hides the state of a member that started with an empty log until the member has caught up.
//
// The leader sends such a member either the log from the first entry, or an old snapshot and the entries
// after it. The member therefore passes through historical states, in which users who are blocked today were
// still allowed. Reads are refused until the member has applied the target index: everything the leader had
// committed when it first contacted the member.
type catchUp struct {
	path    string
	partial bool          // true if, at Open, the log was empty or only a prefix of a leader's log
	done    chan struct{} // closed once the state is visible to readers

	mu     sync.Mutex
	target uint64 // log index to apply before serving reads; 0 until a leader reports it
	term   uint64 // term of the leader that reported the target
}

// open determines whether the member must catch up, either because it has no state or because it was stopped
// during an earlier catch-up. last is the last index in the member's log.
func (c *catchUp) open(cfg *Config, applied, last uint64) error {
	c.path, c.done = filepath.Join(cfg.Dir, catchUpFile), make(chan struct{})
	text, err := os.ReadFile(c.path)
	if err == nil {
		c.target, err = strconv.ParseUint(string(text), 10, 64)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fault.New(fault.Invalid, "read %s: %w", c.path, err)
	}
	if standalone := cfg.Ask == nil || cfg.Bootstrap; standalone || applied > 0 && applied >= c.target {
		close(c.done)
		return nil
	}
	if c.partial = last == 0 || c.target > 0; !c.partial {
		c.target = last // the log is intact but the marker was lost, so raft reapplies the whole log
	}
	return nil
}

// CatchUpFile returns the path of the file in dir that marks an unfinished catch-up, or "" if there is no
// such file. While the file exists, [Read] returns an outdated state.
func CatchUpFile(dir string) string {
	path := filepath.Join(dir, catchUpFile)
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

// behind reports whether the member is still catching up, and so hides its state from readers.
func (c *catchUp) behind() bool {
	select {
	case <-c.done:
		return false
	default:
		return true
	}
}

// updateTarget sets the catch-up target from a leader's request, before raft handles the request. Only the
// first commit index from each leader is used, because a member might never reach a target that moves with
// every commit.
func (c *catchUp) updateTarget(request any) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.behind() {
		return nil
	}

	switch req := request.(type) {
	case *raft.AppendEntriesRequest:
		switch {
		case req.LeaderCommitIndex > 0 && req.Term > c.term:
			c.target, c.term = req.LeaderCommitIndex, req.Term
		case c.term == 0 && len(req.Entries) > 0: // a new leader does not know its commit index yet
			c.target = req.Entries[len(req.Entries)-1].Index + 1
		default:
			return nil
		}
	case *raft.InstallSnapshotRequest:
		if c.term != 0 {
			return nil
		}
		c.target = req.LastLogIndex + 1 // provisional, until the next request reports the commit index
	default:
		return nil
	}

	if !c.partial {
		return nil
	}
	return atomicfile.Write(c.path, strconv.AppendUint(nil, c.target, 10), 0o600)
}

// finishCatchUp polls until the target index is applied and then makes the state visible to readers. It
// returns early if stop is closed.
func (s *Store) finishCatchUp(r *raft.Raft, stop <-chan struct{}) {
	tick := time.NewTicker(catchUpPoll)
	defer tick.Stop()
	for s.catchUp.behind() {
		select {
		case <-stop:
			return
		case <-tick.C:
		}
		if err := s.tryFinishCatchUp(r); err != nil {
			s.cfg.Logger.Error("cannot save the marker that this control node has caught up", "error", err)
		}
	}
}

func (s *Store) tryFinishCatchUp(r *raft.Raft) error {
	c := &s.catchUp
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.target == 0 || !s.hasApplied(r, c.target) {
		return nil
	}
	defer close(c.done)
	if !c.partial {
		return nil
	}
	return s.removeCatchUpFile()
}

func (s *Store) removeCatchUpFile() error {
	return errors.Join(os.Remove(s.catchUp.path), atomicfile.SyncDir(s.cfg.Dir))
}

// hasApplied reports whether the state includes all log entries up to index. It checks both raft's applied
// index and the state machine's, because raft counts entries that are only queued for the state machine, and
// the state machine never sees barrier entries.
func (s *Store) hasApplied(r *raft.Raft, index uint64) bool {
	if r.AppliedIndex() < index {
		return false
	}
	for ; index > s.fsm.applied.Load(); index-- {
		var l raft.Log
		if err := s.log.GetLog(index, &l); err != nil {
			return errors.Is(err, raft.ErrLogNotFound) // the entry was compacted into a snapshot
		}
		if l.Type == raft.LogCommand {
			return false
		}
	}
	return true
}

// readable returns Unavailable while the member is catching up.
func (s *Store) readable() error {
	if s.catchUp.behind() {
		return fault.New(fault.Unavailable, "this control node has not received the full state yet")
	}
	return nil
}

// awaitReadable blocks until the member has caught up, the store is closed or ctx is canceled.
func (s *Store) awaitReadable(ctx context.Context) error {
	if !s.catchUp.behind() {
		return nil
	}
	select {
	case <-s.catchUp.done:
		return nil
	case <-s.closed:
		return errClosed()
	case <-ctx.Done():
		return fmt.Errorf("wait for the full state: %w", ctx.Err())
	}
}
