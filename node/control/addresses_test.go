package control_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// reportFrom delivers a report in which the node advertises the given addresses.
func (w *fixture) reportFrom(j *joiner, a keyring.Addresses) {
	w.Reports.Set(j.id(), &iapmeshv1.NodeReport{Revision: state.RevisionProto(w.view().Revision),
		Addresses: state.AddressesProto(a)})
}

func (e *fakeVoters) get(id string) rollout.Voter {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.members[id]
}

func (e *fakeVoters) silence(id string, d time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	v := e.members[id]
	v.Silence = d
	e.members[id] = v
}

func TestLeaderStoresReportedAddressChangesWithRateLimit(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	e := &fakeVoters{members: map[string]rollout.Voter{}}
	must.Do(t, e.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) { c.Voters, c.PromoteAfter = e, 100*time.Hour })
	w.start()

	voterNode, nonVoterNode := w.joined(w.boot, "votes", "us-east", iapmeshv1.Role_ROLE_CONTROL), w.joined(w.boot,
		"follows", "ap-south", iapmeshv1.Role_ROLE_CONTROL)
	proxy, other := w.joined(w.boot, "proxy", "eu-west"), w.joined(w.boot, "other", "eu-west")
	for _, j := range []*joiner{voterNode, nonVoterNode} {
		waittest.Eventually(w.t, "the control node is a Raft member", func() bool { member, _ := e.votes(j); return member })
	}
	must.Do(t, e.set(voterNode.id(), "127.0.0.1:9", true))
	before := w.node(other).Addresses

	for i, j := range []*joiner{voterNode, nonVoterNode, proxy} {
		to := keyring.Addresses{Mesh: fmt.Sprintf("10.0.0.%d:7443", i), Gossip: fmt.Sprintf("10.0.0.%d:7444", i),
			Proxy: "login.example.com:443"}
		w.reportFrom(j, to)
		waittest.Eventually(w.t, "the node's record has the reported addresses", func() bool { return w.node(j).Addresses == to })
	}

	waittest.Eventually(w.t, "the Raft configuration has the new addresses", func() bool {
		a, b := e.get(voterNode.id()), e.get(nonVoterNode.id())
		return a.Address == "10.0.0.0:7443" && a.Voter && b.Address == "10.0.0.1:7443" && !b.Voter
	})
	if got := w.node(other).Addresses; got != before {
		t.Errorf("addresses of a node that did not move = %v, want %v", got, before)
	}
	waittest.Eventually(w.t, "the audit log records all three moves",
		func() bool { return len(w.auditLog.with("admin", "action", "node.move")) == 3 })

	// A node that keeps reporting new addresses causes only a few commits, and its record is correct in the
	// end.
	written, last := 0, keyring.Addresses{}
	for i := range 50 {
		last = keyring.Addresses{Mesh: fmt.Sprintf("10.1.0.%d:7443", i)}
		w.reportFrom(proxy, last)
		was := w.node(proxy).Addresses
		w.settled()
		if w.node(proxy).Addresses != was {
			written++
		}
	}
	if written == 0 || written > 10 {
		t.Errorf("%d of 50 address changes were written, want 1 to 10", written)
	}

	w.clock.advance(time.Minute)
	w.reportFrom(proxy, last)
	waittest.Eventually(w.t, "the node's record has the last reported addresses", func() bool { return w.node(proxy).Addresses == last })
}

func TestInvalidReportedAddressesAreIgnored(t *testing.T) {
	t.Parallel()
	w := start(t)
	j := w.joined(w.boot, "n", "eu-west")
	was := w.node(j).Addresses

	for name, a := range map[string]keyring.Addresses{
		"none":    {Gossip: "10.0.0.1:7444"},
		"long":    {Mesh: strings.Repeat("a", 300) + ":1"},
		"unclean": {Mesh: "10.0.0.1:7443\nnode: n-other"},
	} {
		if _, err := keyring.MoveNode(*w.node(j), a); !fault.Is(err, fault.Invalid) {
			t.Errorf("%s: MoveNode returned error %v, want Invalid", name, err)
		}
		w.reportFrom(j, a)
		w.settled()
		if got := w.node(j).Addresses; got != was {
			t.Errorf("%s: the node's addresses = %v, want them unchanged: %v", name, got, was)
		}
	}
}

// A voter may report to the leader although the leader cannot reach it. Such a voter does not count toward
// quorum.
func TestUnreachableVoterDoesNotCountTowardQuorum(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	e := &fakeVoters{members: map[string]rollout.Voter{}}
	must.Do(t, e.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) { c.Voters, c.PromoteAfter = e, 100*time.Hour })
	w.start()

	a, b := w.joined(w.boot, "near", "us-east", iapmeshv1.Role_ROLE_CONTROL), w.joined(w.boot, "out", "ap-south",
		iapmeshv1.Role_ROLE_CONTROL)
	for _, j := range []*joiner{a, b} {
		waittest.Eventually(w.t, "the control node is a Raft member", func() bool { member, _ := e.votes(j); return member })
		must.Do(t, e.set(j.id(), "127.0.0.1:9", true))
	}

	e.silence(b.id(), time.Hour)
	w.clock.advance(keyring.LiveWithin + time.Second)
	w.allNodesReport()

	status, err := w.Status(t.Context())
	must.Do(t, err)
	for _, n := range status.Nodes {
		if n.Unreached != (n.Node.Id == b.id()) {
			t.Errorf("node %s: Unreached = %v, want true only for the node named out", n.Node.Name, n.Unreached)
		}
	}

	wantKind(t, "take the other vote", errOf2(w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: "near", Reason: "odd"})),
		fault.Denied, "leave 1 live, but quorum requires 2")
	_, err = w.TransferLeadership(txn.WithCaller(t.Context(), "admin/ana"), &iapmeshv1.TransferLeadershipRequest{To: "out"})
	wantKind(t, "transfer leadership to it", err, fault.Conflict, "cannot reach")
}
