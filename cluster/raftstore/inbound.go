package raftstore

import (
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// mainLoopWait is how long a heartbeat waits for raft's main loop before inbound responds to it directly.
const mainLoopWait = 20 * time.Millisecond

// inbound routes all requests from other members through raft's main loop. It works around three bugs in raft
// 1.8 (docs/decisions/0032).
type inbound struct {
	raft     *atomic.Pointer[raft.Raft]
	requests chan raft.RPC // consumed by raft's main loop
	ending   <-chan struct{}
}

func (in *inbound) pass(rpc raft.RPC) {
	in.rewriteVote(rpc)
	select {
	case in.requests <- rpc:
	case <-in.ending:
	}
}

// rewriteVote modifies a vote or pre-vote request to bypass two checks that make raft refuse a vote even
// though the term and log allow it. Either check can prevent two connected members from ever electing a
// leader. Raft refuses the vote if:
//
//   - The candidate is not in this member's configuration. The candidate may have been added by an entry that
//     this member does not have yet.
//   - This member is itself a candidate and has recorded a leader. Raft remembers that leader for as long as
//     the member is a candidate, even if the leader is gone.
func (in *inbound) rewriteVote(rpc raft.RPC) {
	r := in.raft.Load()
	if r == nil {
		return
	}

	var noted raft.ServerAddress
	if r.State() == raft.Candidate {
		noted, _ = r.LeaderWithID()
	}

	switch req := rpc.Command.(type) {
	case *raft.RequestPreVoteRequest: // raft uses ID and Addr only for the two checks being bypassed
		for _, m := range r.GetConfiguration().Configuration().Servers {
			if m.Suffrage == raft.Voter {
				req.ID = []byte(m.ID)
			}
		}
		if noted != "" {
			req.Addr = []byte(noted)
		}
	case *raft.RequestVoteRequest:
		req.ID = nil // raft skips the membership check without an ID, which older versions did not send
		req.LeadershipTransfer = req.LeadershipTransfer || noted != ""
	}
}

// heartbeat passes a heartbeat to raft's main loop. Raft's own heartbeat handler changes the term, role and
// leader concurrently with the main loop, without a lock. A member could then revert to an old term after
// voting in the next, and acknowledge entries that the new leader does not have.
//
// The main loop also writes to disk, and a slow disk should not cost the leader its lease. If the main loop
// is busy, heartbeat therefore responds directly. This is safe because a member that is still in the leader's
// term has not voted in a later term.
func (in *inbound) heartbeat(rpc raft.RPC) {
	select {
	case in.requests <- rpc:
		return
	default:
	}

	wait := time.NewTimer(mainLoopWait)
	defer wait.Stop()
	select {
	case in.requests <- rpc:
		return
	case <-in.ending:
		return
	case <-wait.C:
	}

	req, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if r := in.raft.Load(); ok && r != nil && r.CurrentTerm() == req.Term {
		rpc.Respond(&raft.AppendEntriesResponse{Term: req.Term, LastLog: r.LastIndex(), Success: true}, nil)
		return
	}
	in.pass(rpc)
}
