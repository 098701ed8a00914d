package control_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// After a restore of etcd, the leader's view has the lost denials, but the store does not.
func TestHandInCommitsRevocationsMissingFromRestoredStore(t *testing.T) {
	t.Parallel()
	w := start(t)
	ctx := t.Context()
	stolen := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "stolen" })
	suspect := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "suspect" })
	bob := must.Get(w.Provision.IssueAdmin(ctx, adminRequest(t, "bob")))
	node := func(name string, is keyring.NodeState) keyring.Denial {
		id := w.joined(w.boot, name, "eu-west").id()
		return keyring.Denial{Kind: keyring.DenyNode, Value: id, State: string(is)}
	}

	denials := []keyring.Denial{
		{Kind: keyring.DenySubject, Value: "dev/eve", Block: true},
		{Kind: keyring.DenySubject, Value: "dev/ana"},
		{Kind: keyring.DenySession, Value: strings.Repeat("ab", 16)},
		{Kind: keyring.DenyKey, Value: stolen.ID()},
		{Kind: keyring.DenyKey, Value: suspect.ID(), State: string(keyring.KeySuspended)},
		{Kind: keyring.DenyAdmin, Value: bob.Admin.Id},
		node("thief", keyring.NodeRevoked), node("odd", keyring.NodeQuarantined), node("old", keyring.NodeLeft),
	}
	for i := range denials {
		denials[i].At = w.clock.now()
	}

	release := w.source.Retain(denials)
	w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "next-view" })
	if w.view().Keyring.BlockOf(withSubject("dev/eve")) == nil {
		t.Fatal("the view lacks a retained block")
	}

	must.Get(w.HandIn(ctx, w.firstNode.id(), handInRequest(&control.Forgotten{Denials: denials})))
	release()

	for _, d := range denials {
		if !w.view().Keyring.Refuses(&d) {
			t.Errorf("denial of %s %s (state %q) is not in force after HandIn, want it committed", d.Kind, d.Value, d.State)
		}
	}
}

func TestLostCommitsReportWhetherDenialIsInForce(t *testing.T) {
	t.Parallel()
	w := start(t)
	ctx := t.Context()
	check := func(when string, want bool) {
		t.Helper()
		lost := must.Get(w.GetLostCommits(ctx, &iapmeshv1.GetLostCommitsRequest{})).Lost
		listed := lost.Denials[0].Problem == ""
		warned := slices.ContainsFunc(must.Get(w.Status(ctx)).Warnings, func(w *iapmeshv1.Warning) bool {
			return strings.Contains(w.Text, "in force again")
		})
		if listed != want || warned != want {
			t.Errorf("%s: in force according to GetLostCommits = %v and according to the status warning = %v, want %v",
				when, listed, warned, want)
		}
	}

	must.Get(w.HandIn(ctx, w.firstNode.id(), handInRequest(&control.Forgotten{
		Until:   store.Revision{Epoch: 1, Index: 1},
		Denials: []keyring.Denial{{Kind: keyring.DenySubject, Value: "dev/eve", Block: true, At: w.clock.now()}},
	})))
	check("after the recovery", true)

	must.Get(w.engine.Commit(ctx,
		store.Txn{Deletes: []string{state.RevocationPath(keyring.RevokeSubject, "dev/eve")}}))
	check("without the block", false)
}
