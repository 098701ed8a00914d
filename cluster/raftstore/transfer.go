package raftstore

import (
	"context"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const successorPoll = 2 * time.Millisecond

// TransferLeadership transfers leadership to the voter that responds first.
func (s *Store) TransferLeadership(ctx context.Context) error {
	r, err := s.running()
	if err != nil {
		return err
	}

	members := slices.Clone(r.GetConfiguration().Configuration().Servers)
	others := slices.DeleteFunc(members, func(m raft.Server) bool {
		return m.Suffrage != raft.Voter || string(m.ID) == s.cfg.NodeID
	})
	return s.transfer(ctx, "transfer leadership", others)
}

// TransferLeadershipTo transfers leadership to the given voter.
func (s *Store) TransferLeadershipTo(ctx context.Context, id, addr string) error {
	return s.transfer(ctx, "transfer leadership to "+id,
		[]raft.Server{{ID: raft.ServerID(id), Address: raft.ServerAddress(addr)}})
}

// transfer hands leadership to the first candidate that responds to a new heartbeat.
//
// Raft refuses all commits during a transfer, and cannot abandon a second transfer to a member whose
// replication is waiting in awaitMember. A transfer to an absent member must therefore never start.
func (s *Store) transfer(ctx context.Context, what string, candidates []raft.Server) error {
	r, err := s.running()
	if err != nil {
		return err
	}

	to, found := s.firstToRespond(ctx, r, candidates)
	switch {
	case r.State() != raft.Leader:
		return notLeader(r)
	case !found:
		return fault.New(fault.Unavailable, "%s: no successor is responding", what)
	}
	return s.change(ctx, what, func(r *raft.Raft) raft.Future {
		return r.LeadershipTransferToServer(to.ID, to.Address)
	})
}

func (s *Store) firstToRespond(
	ctx context.Context, r *raft.Raft, candidates []raft.Server,
) (raft.Server, bool) {
	ctx, cancel := context.WithTimeout(ctx, r.ReloadableConfig().ElectionTimeout)
	defer cancel()
	began := time.Now()
	go func() { _ = s.QuorumRound(ctx) }() // only to send heartbeats now

	for range wait.NowAndTicks(ctx, successorPoll) {
		if len(candidates) == 0 || r.State() != raft.Leader {
			break
		}
		for _, m := range candidates {
			last, _ := s.stream.responses.Load(m.ID)
			if response, ok := last.(peerResponse); ok && !response.at.Before(began) {
				return m, true
			}
		}
	}
	return raft.Server{}, false
}
