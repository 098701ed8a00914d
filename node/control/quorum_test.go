package control_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// A dead voter keeps its node record for a day. During that time it must not count towards the quorum that
// would remain if another voter were removed.
func TestSilentVoterDoesNotCountTowardsRemainingQuorum(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	e := &fakeVoters{members: map[string]rollout.Voter{}}
	must.Do(t, e.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) { c.Voters, c.PromoteAfter = e, 100*time.Hour })
	w.start()

	key := w.issue(
		func(r *iapmeshv1.IssueKeyRequest) { r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL} })
	lives, dies := w.joined(key, "lives", "us-east", iapmeshv1.Role_ROLE_CONTROL), w.joined(w.boot, "dies",
		"ap-south", iapmeshv1.Role_ROLE_CONTROL)
	for _, j := range []*joiner{lives, dies} {
		waittest.Eventually(w.t, "the node is a Raft member", func() bool { member, _ := e.votes(j); return member })
		must.Do(t, e.set(j.id(), "127.0.0.1:9", true))
	}

	attempts := map[string]func() error{
		"revoke": func() error { _, err := w.revoke(onNode, "lives", false); return err },
		"revoke its key": func() error {
			return errOf4(w.Provision.RevokeKey(t.Context(), "admin/ana",
				&iapmeshv1.RevokeKeyRequest{Key: key.ID(), Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE}))
		},
		"quarantine": func() error {
			return errOf2(w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
				&iapmeshv1.QuarantineNodeRequest{Node: "lives", Reason: "odd"}))
		},
		"remove": func() error {
			return errOf2(w.Provision.RemoveNode(txn.WithCaller(t.Context(), "admin/ana"),
				&iapmeshv1.RemoveNodeRequest{Node: "lives"}))
		},
		"leave": func() error { return errOf2(w.Provision.Leave(t.Context(), lives.id())) },
	}

	for what, attempt := range attempts {
		wantKind(t, what+", before this leader has heard anybody", attempt(), fault.Unavailable, "cannot tell yet")
	}

	w.allNodesReport()
	if blast, err := w.blastRadius("lives"); err != nil || blast.Refusal != "" {
		t.Errorf("preview after all voters have reported = %v, %v; want no refusal", blast, err)
	}

	w.clock.advance(keyring.LiveWithin + time.Second)
	w.allNodesReport(dies)
	const says = "leave 1 live, but quorum requires 2; dies ("
	for what, attempt := range attempts {
		wantKind(t, what, attempt(), fault.Denied, says)
	}

	blast, err := w.blastRadius("lives")
	must.Do(t, err)
	_, ofKey, err := w.Provision.PreviewKeyRevocation(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: key.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KILL})
	must.Do(t, err)
	for what, refusal := range map[string]string{"node": blast.Refusal, "key": ofKey.Refusal} {
		wantKind(t, "the dry run of the "+what, fault.New(fault.Denied, "%s", refusal), fault.Denied, says)
	}

	// To recover, remove the silent voter, or bring a voter back.
	_, err = w.Provision.RemoveNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RemoveNodeRequest{Node: "dies", Reason: "scrapped"})
	must.Do(t, err)
	waittest.Eventually(w.t, "the silent voter is removed from Raft", func() bool { member, _ := e.votes(dies); return !member })
	wantKind(t, "one of two", attempts["revoke"](), fault.Unavailable, "two voters until one is demoted")

	back := w.joined(w.boot, "back", "ap-south", iapmeshv1.Role_ROLE_CONTROL)
	waittest.Eventually(w.t, "the replacement node is a Raft member", func() bool { member, _ := e.votes(back); return member })
	must.Do(t, e.set(back.id(), "127.0.0.1:9", true))
	w.allNodesReport()
	must.Do(t, attempts["revoke"]())
	waittest.Eventually(w.t, "the revoked node is removed from Raft", func() bool { member, _ := e.votes(lives); return !member })
}
