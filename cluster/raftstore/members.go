package raftstore

import (
	"context"
	"errors"
	"math"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Server is one member of the raft group.
type Server struct {
	ID, Addr string
	Voter    bool
}

// Servers returns the members in the latest raft configuration known to this member.
func (s *Store) Servers() ([]Server, error) {
	r, err := s.running()
	if err != nil {
		return nil, err
	}
	f := r.GetConfiguration()
	if err := f.Error(); err != nil {
		return nil, fault.New(fault.Unavailable, "list members: %w", err)
	}
	var servers []Server
	for _, m := range f.Configuration().Servers {
		servers = append(servers, Server{ID: string(m.ID), Addr: string(m.Address),
			Voter: m.Suffrage == raft.Voter})
	}
	return servers, nil
}

// Silence returns how long ago the member with the given ID last responded to this member, which must be the
// leader. A member may be able to reach the leader while the leader cannot reach it. Such a member receives
// no commits and does not count toward a quorum.
func (s *Store) Silence(id string) time.Duration {
	if id == s.cfg.NodeID {
		return 0
	}
	last, _ := s.stream.responses.Load(raft.ServerID(id))
	if a, answered := last.(peerResponse); answered {
		return time.Since(a.at)
	}
	return math.MaxInt64
}

// Leader returns the ID and address of the leader known to this member, or empty strings if there is none.
func (s *Store) Leader() (id, addr string) {
	r, err := s.running()
	if err != nil {
		return "", ""
	}
	return leaderOf(r)
}

// leaderOf returns the leader known to raft. It reports no leader while this member is a candidate, even
// though raft may still remember one (see inbound.rewriteVote).
func leaderOf(r *raft.Raft) (id, addr string) {
	if r.State() == raft.Candidate {
		return "", ""
	}
	a, i := r.LeaderWithID()
	return string(i), string(a)
}

// AddVoter adds a voting member, promotes a non-voter, or updates an existing member's address. It can only
// be called on the leader, and returns once the change is committed. After any error other than
// NotLeaderError, the change may or may not have been committed.
func (s *Store) AddVoter(ctx context.Context, id, addr string) error {
	return s.change(ctx, "add voter "+id, func(r *raft.Raft) raft.Future {
		return r.AddVoter(raft.ServerID(id), raft.ServerAddress(addr), 0, 0)
	})
}

// AddNonvoter adds a member that receives the log but does not count toward a quorum. It fails in the same
// ways as AddVoter.
func (s *Store) AddNonvoter(ctx context.Context, id, addr string) error {
	return s.change(ctx, "add non-voter "+id, func(r *raft.Raft) raft.Future {
		return r.AddNonvoter(raft.ServerID(id), raft.ServerAddress(addr), 0, 0)
	})
}

// DemoteVoter turns a voter into a non-voter, which still receives the log. It fails in the same ways as
// AddVoter.
func (s *Store) DemoteVoter(ctx context.Context, id string) error {
	return s.change(ctx, "demote voter "+id, func(r *raft.Raft) raft.Future {
		return r.DemoteVoter(raft.ServerID(id), 0, 0)
	})
}

// RemoveServer removes a member, and does nothing if there is no such member. It fails in the same ways as
// AddVoter.
func (s *Store) RemoveServer(ctx context.Context, id string) error {
	return s.change(ctx, "remove member "+id, func(r *raft.Raft) raft.Future {
		return r.RemoveServer(raft.ServerID(id), 0, 0)
	})
}

func (s *Store) change(ctx context.Context, what string, start func(*raft.Raft) raft.Future) error {
	r, err := s.running()
	if err != nil {
		return err
	}
	if r.State() != raft.Leader {
		return notLeader(r)
	}
	err = await(ctx, func() error { return start(r).Error() })
	switch {
	case err == nil:
		return nil
	case errors.Is(err, raft.ErrNotLeader):
		return notLeader(r)
	}
	return fault.New(fault.Unavailable, "%s: %w", what, err)
}

// State describes this member's raft role and progress, for status reports.
type State struct {
	Role         string // "follower", "candidate", "leader" or "shutdown"
	Term         uint64
	AppliedIndex uint64
	LastContact  time.Duration // time since contact with the leader; 0 on the leader, negative if never
}

// State returns this member's current raft role and progress.
func (s *Store) State() State {
	st := State{Role: "shutdown", AppliedIndex: s.fsm.applied.Load(), LastContact: -1}
	r, err := s.running()
	if err != nil {
		return st
	}

	st.Term = r.CurrentTerm()
	st.AppliedIndex = max(st.AppliedIndex, r.AppliedIndex())
	switch r.State() {
	case raft.Follower:
		st.Role = "follower"
	case raft.Candidate:
		st.Role = "candidate"
	case raft.Leader:
		st.Role, st.LastContact = "leader", 0
		return st
	case raft.Shutdown:
		return st
	}

	if last := r.LastContact(); !last.IsZero() {
		st.LastContact = time.Since(last)
	}
	return st
}
