package raftstore

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// Answer is what another control node says to a member that starts.
type Answer struct {
	Reached uint64 // up to which index it knows the log of the member that asks to have reached; 0: not known
	Leader  Server // whom it takes for the leader; zero: nobody
	Leads   bool   // it leads itself, and Barrier has returned since the question
}

// ErrOutdated ends Run: this member's log ends before an entry that it had stored, because its disk was put
// back to an earlier state. The data directory is set aside. The next Open begins an empty one, to which a
// leader sends the present state.
var ErrOutdated = fault.Wrap(fault.Internal,
	errors.New("this node's disk was restored to an earlier state: previously stored entries are missing "+
		"from its log"))

// How often a member that starts asks each of the others.
const (
	askFirst = 20 * time.Millisecond
	askEvery = time.Second
)

// consult returns nil once this member may take part, and vote.
//
// Until then it answers no other member, and no quorum counts on it. So a leader that commits an entry
// meanwhile has everything that was ever committed, and a quorum without this member stores it: whatever this
// member has forgotten, no later leader lacks it. Where nobody leads, it goes by its own log, if that is as
// long as the others know it. They then begin in a term that nobody has used: a log that was forgotten may
// have entries of every earlier one.
//
// senders are the members that call this one meanwhile. They may have moved while it was down.
func (s *Store) consult(ctx context.Context, senders <-chan Server) error {
	last, err := s.lastIndex()
	if err != nil {
		return err
	}
	if s.cfg.Ask == nil || last == 0 && s.cfg.Bootstrap {
		return nil
	}
	if s.catchUp.partial {
		last = 0 // the beginning of a log counts as none: it may name voters of long ago
	}
	voters, needed := s.otherVoters()
	if last > 0 && needed == 0 {
		return s.beginTerm()
	}
	s.waiting.Store(last == 0)
	defer s.waiting.Store(false)

	type heard struct {
		id     string
		silent bool
		Answer
	}
	answers := make(chan heard)
	var wg sync.WaitGroup
	ctx, stop := context.WithCancel(ctx)
	defer wg.Wait()
	defer stop()
	asked := map[string]*atomic.Pointer[Server]{} // by id: where each is asked
	ask := func(who Server) {
		if who.ID == "" || who.ID == s.cfg.NodeID || asked[who.ID] != nil {
			return
		}
		at := new(atomic.Pointer[Server])
		at.Store(&who)
		asked[who.ID] = at
		wg.Go(func() {
			for retry := (wait.Backoff{First: askFirst, Max: askEvery}); ctx.Err() == nil; {
				a, err := s.cfg.Ask(ctx, *at.Load(), last)
				select {
				case answers <- heard{who.ID, err != nil, a}:
				case <-ctx.Done():
				}
				_ = wait.Sleep(ctx, retry.Next())
			}
		})
	}
	for _, who := range voters {
		ask(who)
	}
	for _, who := range s.cfg.Known {
		ask(who)
	}
	leaderless := map[string]bool{} // of the voters that answer: whether they know no leader
	late := time.After(10 * askEvery)
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-late:
			s.cfg.Logger.Warn(
				"this control node does not vote yet: too few of the others answer, or it has no state and there is "+
					"no leader; start the control nodes that are down",
				"last_index", last, "voters_heard", len(leaderless), "voters_needed", needed)
		case who := <-senders:
			ask(who)
			if at := asked[who.ID]; at != nil {
				at.Store(&who)
			}
		case a := <-answers:
			if a.silent { // the leader that it knew may have ended with it
				delete(leaderless, a.id)
				continue
			}
			if last > 0 && a.Reached > last {
				s.cfg.Logger.Error("this control node's disk was restored to an earlier state", "last_index", last,
					"had_reached", a.Reached, "says", a.id)
				return ErrOutdated
			}
			if a.Leads {
				return nil
			}
			ask(a.Leader)
			none := a.Leader.ID == "" || a.Leader.ID == s.cfg.NodeID // which has ended, if it led
			for _, v := range voters {
				if v.ID == a.id {
					leaderless[a.id] = none
				}
			}
			knowsLeader := slices.Contains(slices.Collect(maps.Values(leaderless)), false)
			if last > 0 && len(leaderless) >= needed && !knowsLeader {
				return s.beginTerm()
			}
		}
	}
}

// Started reports whether this member takes part in elections.
func (s *Store) Started() bool { return s.raft.Load() != nil }

// Waiting reports whether this member has no state, and waits for a leader that sends it.
func (s *Store) Waiting() bool { return s.waiting.Load() }

// lastIndex is where the log ends, or the snapshot that has replaced it.
func (s *Store) lastIndex() (uint64, error) {
	last, err := s.log.LastIndex()
	if err != nil {
		return 0, err
	}
	snapshot, err := s.snaps.latest()
	return max(last, snapshot.Index), err
}

// otherVoters are those that the log names, without this member, and how many of them it needs for a
// majority.
func (s *Store) otherVoters() (others []Server, needed int) {
	votes := 0
	for _, m := range s.log.members.Servers {
		switch {
		case m.Suffrage != raft.Voter:
		case string(m.ID) == s.cfg.NodeID:
			votes = 1
		default:
			others = append(others, Server{ID: string(m.ID), Addr: string(m.Address), Voter: true})
		}
	}
	return others, (len(others)+votes)/2 + 1 - votes
}

// beginTerm makes the next term later than any before. Terms follow the clock, in seconds: how many terms
// were used in a log that was forgotten, nobody knows.
func (s *Store) beginTerm() error {
	current := []byte("CurrentTerm") // raft's name for it
	term, err := s.wal.GetUint64(current)
	if err != nil {
		return err
	}
	return s.wal.SetUint64(current, max(term+1, uint64(time.Now().Unix())))
}

// reach is what Reached last said.
type reach struct {
	mu     sync.Mutex
	opened uint64 // where the log ended at Open
	index  uint64
	since  time.Time
}

// Reached is an index that the log has reached since this member started, for the others to remember: so they
// know it when its disk is put back. It changes every 10 minutes, so that there is little to write. 0: not
// known yet.
func (s *Store) Reached() uint64 {
	r, err := s.running()
	if err != nil {
		return 0
	}
	s.reach.mu.Lock()
	defer s.reach.mu.Unlock()
	if at := r.AppliedIndex(); at > max(s.reach.opened, s.reach.index) &&
		time.Since(s.reach.since) >= 10*time.Minute {
		s.reach.index, s.reach.since = at, time.Now()
	}
	return s.reach.index
}
