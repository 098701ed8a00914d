package control_test

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func (w *fixture) entries() []store.Entry {
	w.t.Helper()
	entries, _, err := w.engine.List(w.t.Context(), "")
	must.Do(w.t, err)
	return entries
}

// forget rolls the store back to earlier entries, as if the control nodes had lost the later commits. It
// returns what a node that still has those commits would hand in. Records that the leader maintains itself,
// such as recipient groups, are not rolled back.
func (w *fixture) forget(earlier []store.Entry) *control.Forgotten {
	w.t.Helper()
	rolledBackByKey := func(entries []store.Entry) map[string]store.Entry {
		out := map[string]store.Entry{}
		for _, e := range entries {
			for _, prefix := range []string{state.PrefixKey, state.PrefixNode, state.PrefixFormer, state.PrefixAdmin,
				state.PrefixRevocation, state.PathManifest, state.PrefixBlob} {
				if strings.HasPrefix(e.Key, prefix) {
					out[e.Key] = e
				}
			}
		}
		return out
	}

	lost, was := rolledBackByKey(w.entries()), rolledBackByKey(earlier)
	for key, e := range lost {
		if before, there := was[key]; !there {
			at, err := w.engine.Commit(w.t.Context(), store.Txn{Deletes: []string{key}})
			must.Do(w.t, err)
			must.Do(w.t, errOf2(w.source.WaitRevision(w.t.Context(), at)))
		} else if !bytes.Equal(before.Value, e.Value) {
			w.write(before)
		}
	}
	for key, e := range was {
		if _, there := lost[key]; !there {
			w.write(e)
		}
	}

	return control.FindForgotten(slices.Collect(maps.Values(lost)),
		slices.Collect(maps.Values(rolledBackByKey(w.entries()))))
}

func handInRequest(f *control.Forgotten) *iapmeshv1.HandInRequest {
	return &iapmeshv1.HandInRequest{
		After: state.RevisionProto(f.After), Until: state.RevisionProto(f.Until),
		Denials: state.DenialsProto(f.Denials),
	}
}

func (w *fixture) lostDenials() map[string]string {
	w.t.Helper()
	lost, err := w.LostCommits(w.t.Context())
	must.Do(w.t, err)
	out := map[string]string{}
	for _, d := range lost.GetDenials() {
		rollout := d.Problem
		if rollout == "" {
			rollout = "in force"
		}
		out[d.Kind+" "+d.Value] = rollout
	}
	return out
}

// Revocations in lost commits are applied again. Grants in lost commits are not.
func TestLostCommitRecoveryReappliesRevocationsButNotGrants(t *testing.T) {
	t.Parallel()
	w := start(t)
	ctx := t.Context()
	stolen, doubtful := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "stolen" }), w.issue(
		func(r *iapmeshv1.IssueKeyRequest) { r.Name = "doubtful" })
	thief, odd, old := w.joined(w.boot, "thief", "eu-west"), w.joined(w.boot, "odd",
		"eu-west"), w.joined(w.boot, "old", "eu-west")
	proxy, idle := w.joined(w.boot, "px",
		"eu-west"), w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "idle" })
	must.Do(t, errOf3(w.Provision.SuspendKey(ctx, "admin/ana", idle.ID(), "")))
	bob, err := w.Provision.IssueAdmin(txn.WithCaller(ctx, "admin/ana"), adminRequest(t, "bob"))
	must.Do(t, err)

	revoke := func(target iapmeshv1.RevokeTarget, value string, block bool) {
		t.Helper()
		must.Do(t, errOf3(w.Provision.Revoke(ctx, "admin/ana",
			&iapmeshv1.RevokeRequest{Target: target, Value: value, Block: block})))
	}
	const onUser, onSession = iapmeshv1.RevokeTarget_REVOKE_TARGET_USER,
		iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION
	revoke(onUser, "dev/before", true)
	w.settled()
	earlier := w.entries()

	revoke(onUser, "dev/eve", true)
	revoke(onUser, "dev/lent", false)
	session := strings.Repeat("ab", 16)
	revoke(onSession, session, false)
	must.Do(t, errOf4(w.Provision.RevokeKey(ctx, "admin/ana", &iapmeshv1.RevokeKeyRequest{Key: stolen.ID()})))
	must.Do(t, errOf3(w.Provision.SuspendKey(ctx, "admin/ana", doubtful.ID(), "")))
	must.Do(t, errOf3(w.Provision.ResumeKey(ctx, "admin/ana", idle.ID())))
	revoke(onNode, thief.id(), false)
	must.Do(t, errOf2(w.Provision.QuarantineNode(txn.WithCaller(ctx, "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: odd.id(), Reason: "odd"})))
	must.Do(t, errOf2(w.Provision.RemoveNode(txn.WithCaller(ctx, "admin/ana"),
		&iapmeshv1.RemoveNodeRequest{Node: old.id(), Reason: "scrapped"})))
	must.Do(t, errOf2(w.Provision.RevokeAdmin(txn.WithCaller(ctx, "admin/ana"),
		&iapmeshv1.RevokeAdminRequest{Admin: "bob", Reason: "left"})))
	must.Do(t, errOf2(w.Provision.IssueAdmin(txn.WithCaller(ctx, "admin/ana"), adminRequest(t, "carol"))))
	w.joined(w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "fresh" }), "late", "eu-west")
	must.Do(t, errOf2(w.Apply(ctx, "admin/ana", apply(t, restoredYAML))))

	forgotten := w.forget(earlier)
	if k := w.view().Keyring; k.BlockOf(withSubject("dev/eve")) != nil || !k.Nodes[thief.id()].Trusted() {
		t.Fatal("after the rollback, eve is still blocked or the thief is still untrusted, want both revocations lost")
	}

	wantKind(t, "on a proxy's word", errOf2(w.HandIn(ctx, proxy.id(), handInRequest(forgotten))), fault.Denied,
		"not a control node")
	if w.view().Keyring.BlockOf(withSubject("dev/eve")) != nil {
		t.Fatal("eve is blocked after a proxy's hand-in, want the hand-in rejected")
	}

	must.Do(t, errOf2(w.HandIn(ctx, w.firstNode.id(), handInRequest(forgotten))))
	k := w.view().Keyring
	got := map[string]any{
		"eve": k.BlockOf(withSubject("dev/eve")) != nil, "before": k.BlockOf(withSubject("dev/before")) != nil,
		"lent":    k.Revocations[keyring.RevokeSubject]["dev/lent"] != nil,
		"session": k.Revocations[keyring.RevokeSession][session] != nil,
		"stolen":  k.Keys[stolen.ID()].State, "doubtful": k.Keys[doubtful.ID()].State,
		"idle":  k.Keys[idle.ID()].State,
		"thief": k.Nodes[thief.id()].State, "odd": k.Nodes[odd.id()].State, "old": k.Nodes[old.id()].State,
		"px": k.Nodes[proxy.id()].State,
	}
	want := map[string]any{
		"eve": true, "before": true, "lent": true, "session": true,
		"stolen": keyring.KeyRevoked, "doubtful": keyring.KeySuspended, "idle": keyring.KeySuspended,
		"thief": keyring.NodeRevoked, "odd": keyring.NodeQuarantined, "old": keyring.NodeLeft,
		"px": keyring.NodeActive,
	}

	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("state after the hand-in (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff(map[string]string{
		"user dev/eve": "in force", "user dev/lent": "in force",
		"key " + stolen.ID(): "in force", "key " + doubtful.ID(): "in force",
		"node " + thief.id(): "in force", "node " + odd.id(): "in force", "node " + old.id(): "in force",
		"admin " + bob.Admin.Id: "in force",
	}, w.lostDenials()); diff != "" {
		t.Errorf("lost denials shown to the administrator (-want +got):\n%s", diff)
	}

	at := w.written(state.RevocationPath(keyring.RevokeSubject, "dev/eve"))
	must.Do(t, errOf2(w.HandIn(ctx, w.firstNode.id(), handInRequest(forgotten))))
	if again := w.written(state.RevocationPath(keyring.RevokeSubject, "dev/eve")); again != at ||
		len(w.lostDenials()) != 8 {
		t.Errorf("after a repeated hand-in: eve's block was written at %v, want it unchanged at %v; %d denials are listed, want 8",
			again, at, len(w.lostDenials()))
	}

	status, err := w.Status(ctx)
	must.Do(t, err)
	if len(status.Warnings) != 2 || !strings.Contains(status.Warnings[0].Text, "the control plane lost commits") ||
		!strings.Contains(status.Warnings[1].Text, "node odd in eu-west is quarantined") {
		t.Errorf("status warnings = %v, want one about lost commits and one about the quarantined node", status.Warnings)
	}

	must.Do(t, errOf2(w.SettleLostCommits(txn.WithCaller(ctx, "admin/ana"), &iapmeshv1.SettleLostCommitsRequest{})))
	if len(w.lostDenials()) != 0 {
		t.Error("lost denials are still listed after SettleLostCommits, want none")
	}
	if got := w.auditLog.with(audit.KindAdmin, "action", "history.settle"); len(got) != 1 || got[0].Detail["after"] == "" {
		t.Errorf("history.settle audit records = %+v, want one that says which commits were found", got)
	}
	wantKind(t, "settled twice", errOf2(w.SettleLostCommits(txn.WithCaller(ctx, "admin/ana"),
		&iapmeshv1.SettleLostCommitsRequest{})), fault.NotFound, "")
}

// A lost revocation applies to the last owner, whose profile may have leaked, but never removes the quorum.
func TestRecoveredRevocationsApplyToLastOwnerButKeepQuorum(t *testing.T) {
	t.Parallel()
	w := start(t)
	_, err := w.HandIn(t.Context(), w.firstNode.id(),
		&iapmeshv1.HandInRequest{Until: &iapmeshv1.Revision{Epoch: 1, Index: 1}, Denials: state.DenialsProto([]keyring.Denial{
			{Kind: keyring.DenyAdmin, Value: keyring.AdminID(public(w.admin)),
				At: w.clock.now()}, {Kind: keyring.DenyNode, Value: w.firstNode.id(), At: w.clock.now()},
			{Kind: keyring.DenySubject, Value: "no provider", At: w.clock.now()}, {Kind: "nonsense",
				Value: "x"}, {Kind: keyring.DenySubject, Value: "dev/eve", Block: true, At: w.clock.now()},
		})})
	must.Do(t, err)

	k := w.view().Keyring
	if k.Admins[keyring.AdminID(public(w.admin))].Check(w.clock.now()) == nil ||
		!k.Nodes[w.firstNode.id()].Trusted() || k.BlockOf(withSubject("dev/eve")) == nil {
		t.Error("want the owner revoked, the only control node still trusted, and eve blocked; at least one of these does not hold")
	}

	for what, says := range map[string]string{
		"admin " + keyring.AdminID(public(w.admin)): "in force",
		"node " + w.firstNode.id():                  "control nodes",
		"user no provider":                          "", "nonsense x": "expected session",
		"user dev/eve": "in force",
	} {
		if rollout, listed := w.lostDenials()[what]; !listed || !strings.Contains(rollout, says) {
			t.Errorf("status of the lost denial %s = %q, want it to contain %q", what, rollout, says)
		}
	}

	many := make([]*iapmeshv1.Denial, control.MaxHandIn+1)
	wantKind(t, "too much", errOf2(w.HandIn(t.Context(), w.firstNode.id(),
		&iapmeshv1.HandInRequest{Denials: many})), fault.Invalid, fmt.Sprint(control.MaxHandIn))
}

// The two histories start with the same commits. Later changes that the mesh made to those records, such as
// lifting a block, are deliberate and must not be undone.
func TestFindForgottenReturnsOnlyDenialsAfterHistoriesDiverge(t *testing.T) {
	t.Parallel()
	at := time.Unix(1_700_000_000, 0).UTC()
	block := func(user string, term, index uint64) store.Entry {
		e := state.PutRevocation(&keyring.Revocation{Kind: keyring.RevokeSubject, Value: "dev/" + user,
			Block: true, At: at})
		e.Revision = store.Revision{Epoch: 1, Term: term, Index: index}
		return e
	}

	shared := block("shared", 3, 20)
	f := control.FindForgotten(
		[]store.Entry{block("lifted-since", 3, 10), shared, block("forgotten", 3, 22), block("again", 4, 25)},
		[]store.Entry{shared, block("again", 7, 22), block("new", 7, 30)})

	var denied []string
	for _, d := range f.Denials {
		denied = append(denied, d.Value)
	}
	if diff := cmp.Diff([]string{"dev/again", "dev/forgotten"}, denied); diff != "" {
		t.Errorf("forgotten denials (-want +got):\n%s", diff)
	}
	if f.After != shared.Revision || f.Until != (store.Revision{Epoch: 1, Term: 4, Index: 25}) {
		t.Errorf("forgotten range is after %v until %v, want after the shared commit until term 4, index 25",
			f.After, f.Until)
	}
}
