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
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// Answer is another control node's response to the query that a member sends at startup (see Config.Ask).
type Answer struct {
	Reached uint64 // highest index the querying member's log is known to have reached; 0 if unknown
	Leader  Server // the leader known to the responder; zero if there is none
	Leads   bool   // true if the responder is the leader and completed a Barrier after the query
}

// ErrOutdated is returned by Run if this member's log is missing entries that it once stored, because its
// disk was rolled back. Run moves the data directory aside. The next Open starts with an empty directory, and
// a leader sends the current state.
var ErrOutdated = fault.Wrap(fault.Internal,
	errors.New("this node's disk was restored to an earlier state: previously stored entries are missing "+
		"from its log"))

// A starting member queries each peer repeatedly, with a backoff between these bounds.
const (
	askMinBackoff = 20 * time.Millisecond
	askMaxBackoff = time.Second
)

// checkWithPeers queries the other control nodes at startup, and returns nil once it is safe for this member
// to join the cluster and vote.
//
// Until then the member responds to no raft request and is part of no quorum. A leader that commits an entry
// during this time therefore has every committed entry, and a quorum without this member stores them. No
// later leader can lack those entries, whatever this member has lost.
//
// If there is no leader, the member trusts its own log, provided that the log is as long as the peers
// remember. The members then start in a term that was never used, because a lost log may contain entries from
// any earlier term.
//
// senders delivers the members that contact this member during the check. Their addresses may have changed
// while this member was down.
func (s *Store) checkWithPeers(ctx context.Context, senders <-chan Server) error {
	last, err := s.lastIndex()
	if err != nil {
		return err
	}

	if s.cfg.Ask == nil || last == 0 && s.cfg.Bootstrap {
		return nil
	}
	if s.catchUp.partial {
		last = 0 // treat a partial log as empty, because its list of voters may be long outdated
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

	asked := map[string]*atomic.Pointer[Server]{} // current address of each peer being queried, by ID
	ask := func(who Server) {
		if who.ID == "" || who.ID == s.cfg.NodeID || asked[who.ID] != nil {
			return
		}
		at := new(atomic.Pointer[Server])
		at.Store(&who)
		asked[who.ID] = at
		wg.Go(func() {
			for retry := (wait.Backoff{First: askMinBackoff, Max: askMaxBackoff}); ctx.Err() == nil; {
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

	leaderless := map[string]bool{} // for each responding voter, true if it knows of no leader
	late := time.After(retrylog.Grace)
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
			if a.silent { // forget the peer's last response: the leader it reported may be down too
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
			// This member has restarted, so it cannot be the leader.
			none := a.Leader.ID == "" || a.Leader.ID == s.cfg.NodeID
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

// Started reports whether raft has started, so that this member participates in elections.
func (s *Store) Started() bool { return s.raft.Load() != nil }

// Waiting reports whether this member has no state and is waiting to receive it from a leader.
func (s *Store) Waiting() bool { return s.waiting.Load() }

// lastIndex returns the last index in the log or in the latest snapshot, whichever is higher.
func (s *Store) lastIndex() (uint64, error) {
	last, err := s.log.LastIndex()
	if err != nil {
		return 0, err
	}
	snapshot, err := s.snaps.latest()
	return max(last, snapshot.Index), err
}

// otherVoters returns the other voters in the stored raft configuration, and how many of them this member
// needs to form a majority.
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

// beginTerm advances the stored term beyond any term used so far. It derives the term from the Unix time in
// seconds, because there is no way to know which terms a lost log contained.
func (s *Store) beginTerm() error {
	current := []byte("CurrentTerm") // the key under which raft stores its term
	term, err := s.wal.GetUint64(current)
	if err != nil {
		return err
	}
	return s.wal.SetUint64(current, max(term+1, uint64(time.Now().Unix())))
}

// logProgress caches the index that Reached last returned.
type logProgress struct {
	mu     sync.Mutex
	opened uint64 // last log index at Open
	index  uint64
	since  time.Time
}

// Reached returns an index that this member's log has reached since startup, or 0 if none is known yet. Peers
// remember the index so that they can detect a rollback of this member's disk. To limit their writes, the
// value changes at most every 10 minutes.
func (s *Store) Reached() uint64 {
	r, err := s.running()
	if err != nil {
		return 0
	}
	s.progress.mu.Lock()
	defer s.progress.mu.Unlock()
	if at := r.AppliedIndex(); at > max(s.progress.opened, s.progress.index) &&
		time.Since(s.progress.since) >= 10*time.Minute {
		s.progress.index, s.progress.since = at, time.Now()
	}
	return s.progress.index
}
