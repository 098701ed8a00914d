package control_test

import (
	"slices"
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

func TestLeadershipTransfersOnlyToLiveVoter(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	e := &fakeVoters{members: map[string]rollout.Voter{}}
	must.Do(t, e.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) { c.Voters, c.PromoteAfter = e, 100*time.Hour })
	w.start()

	transfer := func(to, from string) (*iapmeshv1.TransferLeadershipResponse, error) {
		return w.TransferLeadership(txn.WithCaller(t.Context(), "admin/ana"), &iapmeshv1.TransferLeadershipRequest{To: to, From: from})
	}
	_, err := transfer("", "")
	wantKind(t, "nobody else votes", err, fault.Conflict, "no other control node is a live voter")

	near, far := w.joined(w.boot, "near", "us-east", iapmeshv1.Role_ROLE_CONTROL), w.joined(w.boot, "far",
		"ap-south", iapmeshv1.Role_ROLE_CONTROL)
	w.joined(w.boot, "px", "eu-west")
	for _, j := range []*joiner{near, far} {
		waittest.Eventually(w.t, "the node is a Raft member", func() bool { member, _ := e.votes(j); return member })
	}
	_, err = transfer("near", "")
	wantKind(t, "who does not vote", err, fault.Conflict, "is not a voter")

	must.Do(t, e.set(near.id(), "127.0.0.1:9", true))
	must.Do(t, e.set(far.id(), "127.0.0.1:9", true))
	_, err = transfer("near", "")
	wantKind(t, "who is silent", err, fault.Conflict, "is not reporting")
	_, err = transfer("", "")
	wantKind(t, "all are silent", err, fault.Conflict, "is a live voter")
	_, err = transfer("px", "")
	wantKind(t, "a proxy", err, fault.Conflict, "is not a voter")
	_, err = transfer("nobody", "")
	wantKind(t, "nobody", err, fault.NotFound, "nobody")

	w.Reports.Set(far.id(), &iapmeshv1.NodeReport{Revision: &iapmeshv1.Revision{Epoch: 1, Index: 1}})
	w.Reports.Set(near.id(), &iapmeshv1.NodeReport{Revision: state.RevisionProto(w.view().Revision)})
	for name, tc := range map[string]struct{ to, from, leader string }{
		"it leads already":           {"founder", "", w.firstNode.id()},
		"another led, by the caller": {"", near.id(), w.firstNode.id()}, // a retry after the response to the first call was lost
	} {
		if resp, err := transfer(tc.to, tc.from); err != nil || resp.Leader != tc.leader {
			t.Errorf("%s: TransferLeadership = %v, %v; want the current leader", name, resp, err)
		}
	}
	if len(e.transfers) != 0 {
		t.Errorf("leadership was transferred to %v, want no transfer", e.transfers)
	}

	for _, to := range []string{"", "far"} {
		if _, err := transfer(to, w.firstNode.id()); err != nil {
			t.Errorf("transfer to %q failed: %v", to, err)
		}
	}
	if !slices.Equal(e.transfers, []string{near.id(), far.id()}) ||
		len(w.auditLog.with("admin", "action", "control.transfer")) != 2 {
		t.Errorf("leadership went to %v, want near (least behind) and then far; audit records = %v, want 2",
			e.transfers, w.auditLog.with("admin", "action", "control.transfer"))
	}

	w.clock.advance(keyring.LiveWithin + time.Second)
	_, err = transfer("far", "")
	wantKind(t, "who fell silent", err, fault.Conflict, "is not reporting")
}
