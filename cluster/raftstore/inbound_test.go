package raftstore_test

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// The third member is added while the second is cut off, and then the leader fails. The second member must
// vote for a candidate that it does not know yet.
func TestMemberVotesForCandidateMissingFromItsConfiguration(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 2, nil)
	first, second := g.members[0], g.members[1]
	txntest.Wait(t, second, txntest.Commit(t, first, txntest.Put("k", "v")))

	g.net.Cut(second.addr)
	cfg := first.cfg
	cfg.Dir, cfg.NodeID, cfg.Bootstrap = t.TempDir(), "node-2", false
	third := g.start(cfg, "")
	g.members = append(g.members, third)
	if err := first.AddVoter(t.Context(), "node-2", third.addr); err != nil {
		t.Fatal(err)
	}

	g.net.Cut(first.addr)
	g.net.Heal(second.addr)
	g.elect(third)
}

// If two of three members withheld their votes because of a leader that is gone, no election could ever
// succeed.
func TestCandidateGrantsPreVoteDespiteEarlierLeaderHeartbeat(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) {
		c.Heartbeat, c.Election = 100*time.Millisecond, time.Hour // becomes a candidate quickly, and stays one
	})
	m := g.leader()
	if err := m.AddVoter(t.Context(), "node-b", "node-b:7443"); err != nil { // this host does not exist
		t.Fatal(err)
	}

	waittest.Eventually(t, "the member is a candidate", func() bool { return m.State().Role == "candidate" })
	g.startElection(m) // from now on, a heartbeat in its own term leaves it a candidate
	out, addr, term := g.rawTransport(patience), raft.ServerAddress(m.addr), m.State().Term
	heartbeat := &raft.AppendEntriesRequest{RPCHeader: rpcHeader("node-c"), Term: term}
	if err := out.AppendEntries("", addr, heartbeat, &raft.AppendEntriesResponse{}); err != nil {
		t.Fatal(err)
	}
	if id, _ := m.Leader(); m.State().Role != "candidate" || id != "" {
		t.Errorf("after a heartbeat: role = %s, leader = %q; want a candidate without a leader", m.State().Role, id)
	}

	for _, candidate := range []string{"node-b", "node-that-it-does-not-know"} {
		term++
		var preVote raft.RequestPreVoteResponse
		if err := out.RequestPreVote("", addr, &raft.RequestPreVoteRequest{RPCHeader: rpcHeader(candidate), Term: term,
			LastLogIndex: 1000, LastLogTerm: term}, &preVote); err != nil || !preVote.Granted {
			t.Errorf("pre-vote for %s = %+v, %v; want it granted", candidate, preVote, err)
		}
		var vote raft.RequestVoteResponse
		if err := out.RequestVote("", addr, &raft.RequestVoteRequest{RPCHeader: rpcHeader(candidate), Term: term,
			LastLogIndex: 1000, LastLogTerm: term}, &vote); err != nil || !vote.Granted {
			t.Errorf("vote for %s = %+v, %v; want it granted", candidate, vote, err)
		}
	}
}

func TestBusyDiskDelaysOnlyHeartbeatsOfNewTerm(t *testing.T) {
	t.Parallel()
	disk := newFaultyDisk()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { *c = raftstore.WithDisk(*c, disk.wrap) })
	m := g.leader()

	disk.stalls.Store(true)
	go m.Commit(t.Context(), txntest.Put("k", "v"))
	<-disk.stalled

	term := m.State().Term
	heartbeat := func(term uint64, timeout time.Duration) (success bool, err error) {
		var resp raft.AppendEntriesResponse
		err = g.rawTransport(timeout).AppendEntries("", raft.ServerAddress(m.addr),
			&raft.AppendEntriesRequest{RPCHeader: rpcHeader("node-b"), Term: term}, &resp)
		return resp.Success, err
	}

	if success, err := heartbeat(term, patience); !success || err != nil {
		t.Errorf("heartbeat in the current term: success = %v, error %v; want success, or a slow disk would cost the leader its lease",
			success, err)
	}
	if _, err := heartbeat(term+1, time.Second); err == nil || m.State().Term != term {
		t.Errorf("a heartbeat of the next term was handled during a pending write: term was %d and is %d, want a timeout and no change",
			term, m.State().Term)
	}

	disk.stalls.Store(false)
	close(disk.gate)
	if success, err := heartbeat(term+1, patience); !success || err != nil {
		t.Errorf("heartbeat of the next term after the write: success = %v, error %v; want success", success, err)
	}
}
