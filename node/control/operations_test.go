package control_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const (
	cascadeKill       = iapmeshv1.Cascade_CASCADE_KILL
	cascadeQuarantine = iapmeshv1.Cascade_CASCADE_QUARANTINE
)

// interrupt runs call so that its first commit under prefix succeeds but is reported as failed, which stops
// the call there.
func (w *fixture) interrupt(prefix string, call func() error) {
	w.t.Helper()
	var hit atomic.Bool
	w.engine.setCommitHook(func(c store.Txn) (bool, error) {
		matches := slices.ContainsFunc(c.Puts, func(e store.Entry) bool { return strings.HasPrefix(e.Key, prefix) })
		if matches && hit.CompareAndSwap(false, true) {
			return true, fmt.Errorf("%w: the caller has gone", store.ErrInDoubt)
		}
		return false, nil
	})
	defer w.engine.setCommitHook(nil)

	if call() == nil {
		w.t.Fatal("the interrupted call returned nil, want an error")
	}
	must.Do(w.t, w.CatchUp(w.t.Context()))
}

func (w *fixture) operations() []store.Entry {
	w.t.Helper()
	entries, _, err := w.engine.List(w.t.Context(), state.PrefixOperation)
	must.Do(w.t, err)
	return entries
}

func (w *fixture) unfinishedWarnings() []*iapmeshv1.Warning {
	return slices.DeleteFunc(w.Warnings(w.t.Context(), w.view()),
		func(a *iapmeshv1.Warning) bool { return a.Kind != iapmeshv1.WarningKind_WARNING_KIND_UNFINISHED })
}

func (w *fixture) wantFinished() {
	w.t.Helper()
	if ops, warnings := w.operations(), w.unfinishedWarnings(); len(ops)+len(warnings) > 0 {
		w.t.Errorf("%d operations are still pending, with the warnings %v; want none", len(ops), warnings)
	}
}

func (w *fixture) wantUnfinished(command, text string) {
	w.t.Helper()
	if got := w.unfinishedWarnings(); len(got) != 1 || got[0].Command != command || !strings.Contains(got[0].Text, text) {
		w.t.Fatalf("the warnings are %v, want one with %q and the command %q", got, text, command)
	}
}

// failOver replaces the controller with a new one, which has only the stored state.
func (w *largeMesh) failOver() { w.failOverTo(func(*control.Config) {}) }

func (w *largeMesh) failOverTo(change func(*control.Config)) {
	term, _ := w.Leading()
	w.configure(change)
	w.Lead(term, func() {})
	w.next = w.Rounds()
}

// fleet is a mesh of 50 nodes under one key. Every fifth node is an aggregator and therefore has no session
// key. The leader's tasks run only when the test triggers them.
type fleet struct {
	*largeMesh
	keyID string
}

func newFleet(t *testing.T) *fleet {
	t.Helper()
	w := &fleet{largeMesh: newLargeMesh(t, 40, 1)}
	w.keyID = w.issue(nil).ID()

	var puts []store.Entry
	for i, j := range slices.Clone(w.proxies) {
		n := *w.node(j)
		n.ProvisioningKey, n.BoundKey = w.keyID, w.keyID
		puts = append(puts, state.PutNode(&n))
		if i%4 == 0 {
			other := &joiner{t: t, node: newKey(t)}
			n.ID, n.Name, n.PublicKey = other.id(), fmt.Sprint("agg-", i), public(other.node)
			n.Roles = []keyring.Role{keyring.RoleAggregator}
			w.proxies, puts = append(w.proxies, other), append(puts, state.PutNode(&n))
		}
	}
	w.write(puts...)
	w.clock.advance(time.Second)
	return w
}

func (w *fleet) revoke(ctx context.Context, c iapmeshv1.Cascade) error {
	return errOf4(w.Provision.RevokeKey(ctx, "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: w.keyID, Cascade: c, Reason: "leaked"}))
}

// beginCascade starts a cascade and interrupts it after its first commit.
func (w *fleet) beginCascade(ctx context.Context, c iapmeshv1.Cascade) {
	w.t.Helper()
	w.interrupt(state.PrefixOperation, func() error { return w.revoke(ctx, c) })
	if left := len(w.trusted()); left != 30 {
		w.t.Fatalf("%d nodes are trusted after the first commit, want 30", left)
	}
	w.clock.advance(time.Second)
}

// forgetOperations deletes the operation records, which leaves the state that an interrupted leader of
// release 0.6 would leave.
func (w *fleet) forgetOperations() {
	w.t.Helper()
	for _, e := range w.operations() {
		must.Do(w.t, errOf2(w.engine.Commit(w.t.Context(), store.Txn{Deletes: []string{e.Key}})))
	}
}

func (w *fleet) trusted() (ids []string) {
	for _, j := range w.proxies {
		if w.node(j).Trusted() {
			ids = append(ids, j.id())
		}
	}
	return slices.Sorted(slices.Values(ids))
}

func (w *fleet) wantTrusted(want ...string) {
	w.t.Helper()
	if got := w.trusted(); !slices.Equal(got, slices.Sorted(slices.Values(want))) {
		w.t.Errorf("the trusted nodes are %v, want %v", got, want)
	}
}

// releaseSome quarantines and then releases the first and the last node of each role, so that the cascade
// has reached some of them and not others. These calls write the same records as in release 0.6.
func (w *fleet) releaseSome() (released []string) {
	w.t.Helper()
	for _, role := range []keyring.Role{keyring.RoleProxy, keyring.RoleAggregator} {
		var ids []string
		for _, j := range w.proxies {
			if n := w.node(j); n.HasRole(role) && n.State != keyring.NodeRevoked {
				ids = append(ids, n.ID)
			}
		}
		if len(ids) > 0 {
			released = append(released, slices.Compact([]string{slices.Min(ids), slices.Max(ids)})...)
		}
	}

	for _, id := range released {
		must.Do(w.t, errOf2(w.Provision.QuarantineNode(w.t.Context(), &iapmeshv1.QuarantineNodeRequest{Node: id})))
		must.Do(w.t, errOf2(w.Provision.ReleaseNode(w.t.Context(), &iapmeshv1.ReleaseNodeRequest{Node: id})))
	}
	w.clock.advance(time.Second)
	return released
}

// edit changes the record of a node.
func (w *fixture) edit(id string, change func(*keyring.Node)) {
	n := *w.view().Keyring.Nodes[id]
	change(&n)
	w.write(state.PutNode(&n))
}

func TestNextLeaderFinishesCascadeAndSkipsReleasedNodes(t *testing.T) {
	t.Parallel()
	for _, cascade := range []iapmeshv1.Cascade{cascadeKill, cascadeQuarantine} {
		t.Run(cascade.String(), func(t *testing.T) {
			t.Parallel()
			w := newFleet(t)
			features := w.view().FeaturesInUse()
			w.beginCascade(t.Context(), cascade)
			if got := w.unfinishedWarnings(); len(got) > 0 {
				t.Errorf("warnings during a cascade that is making progress = %v, want none", got)
			}
			released := w.releaseSome()

			w.failOver()
			w.settle()
			w.wantTrusted(released...)
			w.wantFinished()
			if got := w.view().FeaturesInUse(); !slices.Equal(got, features) {
				t.Errorf("features in use after the revocation = %v, want %v", got, features)
			}

			recorded, continued := map[string]bool{}, false
			for _, r := range w.auditLog.with(audit.KindRevocation, "action", "key.revoke") {
				continued = continued || r.Detail["continued_by"] == "leader"
				if r.Actor.Subject != "admin/ana" || r.Detail["reason"] != "leaked" {
					t.Errorf("key.revoke audit record has actor %q and details %v, want admin/ana and the reason \"leaked\"",
						r.Actor.Subject, r.Detail)
				}
				for id := range strings.FieldsSeq(r.Detail["nodes"]) {
					recorded[id] = true
				}
			}
			for _, j := range w.proxies {
				if !w.node(j).Trusted() && !recorded[j.id()] || !continued {
					t.Fatalf("want an audit record that names node %s, and one with continued_by=leader; at least one is missing",
						j.id())
				}
			}
		})
	}
}

// A commit is limited in the number of records that it reads, as well as in the number that it writes.
func TestCascadeRevokesNodesWithManyRevokedSessionKeys(t *testing.T) {
	t.Parallel()
	for _, cascade := range []iapmeshv1.Cascade{cascadeKill, cascadeQuarantine} {
		t.Run(cascade.String(), func(t *testing.T) {
			t.Parallel()
			w := newFleet(t)
			w.addRevokedSessionKeys(w.proxies[0], 2*store.MaxOps)
			for _, j := range w.proxies[1:40] {
				w.addRevokedSessionKeys(j, 6)
			}

			must.Do(t, w.revoke(t.Context(), cascade))
			w.wantTrusted()
			for _, k := range w.view().Keyring.VerifyingKeys(keyring.SigningSession) {
				if k.Node != w.firstNode.id() {
					t.Errorf("session key %s of node %s still verifies, want it revoked", k.KID, k.Node)
				}
			}
		})
	}
}

func (w *fleet) addRevokedSessionKeys(j *joiner, count int) {
	w.t.Helper()
	var puts []store.Entry
	for range count {
		past := w.clock.now().Add(-time.Hour)
		k := must.Get(keyring.AnnounceSessionKey(*w.node(j), public(newKey(w.t)), nil, past))
		k = must.Get(keyring.RevokeSigningKey(k, "an earlier quarantine", past))
		puts = append(puts, state.PutSigningKey(&k))
	}

	for batch := range slices.Chunk(puts, store.MaxOps) {
		w.write(batch...)
	}
}

// A node's state also changes when it confirms its join or expires. The cascade must not mistake that for a
// release.
func TestCascadeDoesNotMistakeNodeStateChangeForQuarantineRelease(t *testing.T) {
	t.Parallel()
	w := newFleet(t)
	for _, j := range w.proxies {
		w.edit(j.id(), func(n *keyring.Node) { n.State = keyring.NodeEnrolled })
	}
	w.beginCascade(t.Context(), cascadeQuarantine)
	for i, id := range w.trusted() {
		w.edit(id, func(n *keyring.Node) {
			n.State, n.StateSince = keyring.NodeActive, w.clock.now()
			if i%2 == 0 {
				n.State, n.Reason = keyring.NodeExpired, keyring.ReasonSilent
			}
		})
	}

	w.round(true)
	w.wantTrusted()
}

func TestRepeatedRevocationResumesUnfinishedCascadeOrStartsNewOne(t *testing.T) {
	t.Parallel()
	w := newFleet(t)
	w.beginCascade(t.Context(), cascadeQuarantine)
	released := w.releaseSome()

	must.Do(t, w.revoke(t.Context(), cascadeQuarantine))
	w.wantTrusted(released...)
	w.wantFinished()

	must.Do(t, w.revoke(t.Context(), cascadeQuarantine))
	w.wantTrusted()
}

func TestRetryOfFinishedCascadeChangesNothing(t *testing.T) {
	t.Parallel()
	w := newFleet(t)
	attempt := func() context.Context {
		call := must.Get(receipt.New(receipt.Request{ID: "0123456789abcdef", Caller: "admin/ana",
			Method: iapmeshv1.KeyService_RevokeKey_FullMethodName}))
		must.Do(t, errOf2(call.Load(t.Context(), w.engine)))
		return receipt.WithCall(t.Context(), call)
	}
	w.beginCascade(attempt(), cascadeQuarantine)
	w.round(true)
	released := w.releaseSome()

	must.Do(t, w.revoke(attempt(), cascadeQuarantine))
	w.wantTrusted(released...)
}

func TestCascadeDoesNotRevokeCurrentLeader(t *testing.T) {
	t.Parallel()
	w := newFleet(t)
	w.beginCascade(t.Context(), cascadeKill)

	// After a failover, the leader can be one of the nodes that the cascade has not reached.
	leader := w.firstNode.id()
	w.edit(leader, func(n *keyring.Node) { n.BoundKey = w.keyID })
	w.failOver()
	w.settle()

	w.wantTrusted()
	w.wantUnfinished("iapmesh revoke key "+w.keyID+" --cascade kill", "is stuck: revoke key: node "+leader+" leads")

	err := w.revoke(t.Context(), cascadeKill)
	if !fault.Is(err, fault.Denied) || strings.Contains(err.Error(), "cascade keep") || !w.node(w.firstNode).Trusted() {
		t.Errorf("repeated revocation: got error %v and leader state %s, want Denied without the \"cascade keep\" hint, and the leader still trusted",
			err, w.node(w.firstNode).State)
	}

	w.edit(leader, func(n *keyring.Node) { n.BoundKey = w.boot.ID() })
	w.round(true)
	w.wantFinished()
}

// fixedVoters is a Raft configuration whose server list the leader cannot change.
type fixedVoters struct {
	*fakeVoters
	servers []rollout.Voter
}

func (e *fixedVoters) Servers(context.Context) ([]rollout.Voter, error) { return e.servers, nil }

func TestCascadePausesWhileRevokingNodeWouldBreakQuorum(t *testing.T) {
	t.Parallel()
	w := newFleet(t)
	w.beginCascade(t.Context(), cascadeKill)

	// The cascade has yet to reach one of three voters, and another voter is lost.
	needed := w.trusted()[0]
	w.edit(needed, func(n *keyring.Node) { n.Roles = []keyring.Role{keyring.RoleControl} })
	voters := &fixedVoters{&fakeVoters{members: map[string]rollout.Voter{}},
		[]rollout.Voter{{ID: w.firstNode.id(), Voter: true}, {ID: needed, Voter: true}, {ID: "n-lost", Voter: true}}}
	w.failOverTo(func(c *control.Config) { c.Voters = voters })
	wantKind(t, "the leader's task", w.Provision.FinishOperations(t.Context(), w.view()), fault.Unavailable,
		"two voters")
	w.wantTrusted(needed)
	w.wantUnfinished("iapmesh revoke key "+w.keyID+" --cascade kill", "two voters until one is demoted")

	voters.servers = voters.servers[:1]
	must.Do(t, w.Provision.FinishOperations(t.Context(), w.view()))
	w.wantTrusted()
	w.wantFinished()
}

func TestCascadeOfOlderReleaseIsReportedAndCompleted(t *testing.T) {
	t.Parallel()
	for name, cascade := range map[string]iapmeshv1.Cascade{"kill": cascadeKill, "quarantine": cascadeQuarantine} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newFleet(t)
			must.Do(t, w.revoke(t.Context(), iapmeshv1.Cascade_CASCADE_KEEP))
			w.wantFinished()
			w.clock.advance(time.Second)
			w.releaseSome() // releases from before the cascade do not exempt a node

			w.beginCascade(t.Context(), cascade)
			w.forgetOperations()
			released := w.releaseSome()
			before := w.trusted()
			w.settle()
			w.wantTrusted(before...)
			w.wantUnfinished("iapmesh revoke key "+w.keyID+" --cascade "+name,
				fmt.Sprintf("missed %d nodes", len(before)-len(released)))

			must.Do(t, w.revoke(t.Context(), cascade))
			w.wantTrusted(released...)
			w.wantFinished()

			// The cascade stays finished regardless of later state changes of the released nodes.
			for _, later := range []keyring.NodeState{keyring.NodeExpired, keyring.NodeActive, keyring.NodeLeft} {
				w.clock.advance(time.Second)
				for _, id := range released {
					w.edit(id, func(n *keyring.Node) { n.State, n.Reason, n.StateSince = later, "later", w.clock.now() })
				}
				w.wantFinished()
			}
		})
	}
}

func TestNextLeaderFinishesInterruptedRestoreConfirmation(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, 3, 1)
	must.Do(t, errOf3(w.Restores.Restore(t.Context(), "admin/ana", w.signed(w.saved()))))
	digest := restore.Status(w.view()).ListDigest
	confirm := func(except ...string) error {
		return errOf2(w.Restores.ConfirmRestoration(t.Context(), "admin/ana", digest, except, true))
	}
	wantRefusals := func() {
		t.Helper()
		for _, except := range [][]string{nil, {"px-1"}, {"px-0", "px-1"}} {
			wantKind(t, fmt.Sprint("a repeat except ", except), confirm(except...), fault.Conflict, "different exceptions")
		}
	}

	w.interrupt(state.PrefixNode, func() error { return confirm("px-0") })
	if got := w.Restores.Restoration(w.view()).ListDigest; !slices.Equal(got, digest) || w.view().Keyring.Closed() == nil {
		t.Errorf("list digest after the interruption = %x, want %x, and the mesh still closed", got, digest)
	}

	command := fmt.Sprintf("iapmesh confirm --list %x --except %s", digest, w.proxies[0].id())
	if got := w.warningsWithCode("restoration"); len(got) != 1 || got[0].Command != command {
		t.Errorf("the warnings are %v, want one with %q", got, command)
	}
	wantRefusals()

	w.failOver()
	w.round(true)
	must.Do(t, w.view().Keyring.Closed())
	w.wantNodes(keyring.NodeQuarantined, w.proxies[0])
	w.wantNodes(keyring.NodeActive, w.proxies[1:]...)

	if got := w.auditLog.with(audit.KindAdmin, "open", "yes"); len(got) != 1 || got[0].Actor.Subject != "admin/ana" {
		t.Errorf("audit records of reopening the mesh = %v, want one by admin/ana", got)
	}
	must.Do(t, confirm(w.proxies[0].id()))
	wantRefusals()
}

func TestLeaderFinishesRotationOfSessionKeys(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, txn.FullBatch+5, 1)
	w.interrupt(state.PrefixOperation, func() error {
		return errOf3(w.Secrets.RotateSigningKeys(t.Context(), "admin/ana",
			&iapmeshv1.RotateSigningKeysRequest{Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION}))
	})
	w.clock.advance(time.Minute)
	w.wantUnfinished("iapmesh rotate session-keys --kind session", "still in progress")

	w.failOver()
	w.round(true)
	w.wantFinished()
	for _, j := range w.proxies {
		if !w.view().Keyring.ActiveSessionKey(j.id()).RotateRequested {
			t.Errorf("node %s was not asked for a new key", j.id())
		}
	}
}

// dueContext reports the current time as its deadline, but is never cancelled.
type dueContext struct{ context.Context }

func (dueContext) Deadline() (time.Time, bool) { return time.Now(), true }

func TestSlowKeyRotationReturnsByDeadlineAndFinishesInBackground(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, txn.FullBatch+5, 1)
	notAsked := func() (count int) {
		for _, j := range w.proxies {
			if !w.view().Keyring.ActiveSessionKey(j.id()).RotateRequested {
				count++
			}
		}
		return count
	}

	kids, _, err := w.Secrets.RotateSigningKeys(dueContext{t.Context()}, "admin/ana",
		&iapmeshv1.RotateSigningKeysRequest{Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION})
	if err != nil || len(kids) < len(w.proxies) {
		t.Fatalf("RotateSigningKeys returned %d keys for %d proxies (error %v), want a key for every proxy",
			len(kids), len(w.proxies), err)
	}
	if notAsked() == 0 {
		t.Error("the call requested all rotations itself, want it to return early at its deadline")
	}

	w.round(true)
	w.wantFinished()
	if n := notAsked(); n > 0 {
		t.Errorf("%d nodes were not asked for a new key", n)
	}
}

func TestLeaderFinishesForcedRotationOfSSHCAs(t *testing.T) {
	t.Parallel()
	w := startSSH(t).withRoutes()
	old := w.view().Keyring.VerifyingKeys(keyring.SigningSSH)
	w.interrupt(state.PrefixOperation, func() error {
		return errOf2(w.ssh.RotateSSHCA(txn.WithCaller(t.Context(), "admin/ana"),
			&iapmeshv1.RotateSSHCARequest{Force: true}))
	})

	waittest.Eventually(w.t, "all old SSH CAs are revoked", func() bool {
		return !slices.ContainsFunc(old, func(k *keyring.SigningKey) bool {
			return w.view().Keyring.SigningKeys[k.KID].Verifies()
		})
	})
	w.wantFinished()
	revoked := 0
	for _, k := range w.view().Keyring.SigningKeys {
		if k.Kind == keyring.SigningSSH && k.State == keyring.SigningRevoked {
			revoked++
		}
	}
	if revoked != len(old) || len(old) < 2 {
		t.Errorf("%d CAs were revoked, want each of the %d old CAs once", revoked, len(old))
	}
}

func TestLeaderFinishesInterruptedKeySuspendButNotResume(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, 0, 1)
	keys := []keyring.ProvisioningSecret{w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "edge" })}
	for range 24 {
		keys = append(keys, w.successor("edge", time.Hour))
	}
	suspend := func() error { return errOf3(w.Provision.SuspendKey(t.Context(), "admin/ana", "edge", "odd")) }
	resume := func() error { return errOf3(w.Provision.ResumeKey(t.Context(), "admin/ana", "edge")) }
	wantSuspended := func(want int) {
		t.Helper()
		w.round(true)
		got := 0
		for _, k := range keys {
			if w.key(k.ID()).State == keyring.KeySuspended {
				got++
			}
		}
		if got != want {
			t.Fatalf("%d keys are suspended, want %d", got, want)
		}
	}

	w.interrupt(state.PrefixOperation, suspend)
	w.failOver()
	wantSuspended(25)
	w.wantFinished()

	// The leader does not continue an interrupted resume, because it never restores access on its own.
	w.interrupt(state.PrefixOperation, resume)
	wantSuspended(5)
	w.wantUnfinished("iapmesh suspend key edge --undo", "still suspended")
	must.Do(t, resume())
	wantSuspended(0)
	w.wantFinished()

	// A suspension that was undone is not continued.
	w.interrupt(state.PrefixOperation, suspend)
	must.Do(t, resume())
	wantSuspended(0)
	w.wantFinished()
}

func TestLeaderEndsMembershipsOfRevokedApprover(t *testing.T) {
	t.Parallel()
	w := startRequests(t)
	w.run(w.service.Run)
	id := w.asks("root", time.Hour)
	must.Do(t, w.answer("bob", id, approve))
	other := must.Get(w.ask("fay", "root", "why not", time.Hour))
	must.Do(t, w.answer("cem", other, approve))

	w.interrupt(state.PrefixOperation, func() error {
		return errOf3(w.Provision.Revoke(t.Context(), "admin/ana", &iapmeshv1.RevokeRequest{
			Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: "okta/bob", EndApproved: true}))
	})
	waittest.Eventually(w.t, "the audit log records that the membership was withdrawn", func() bool {
		return slices.Contains(w.steps(id), "access.withdraw admin/ana one of its approvers, okta/bob, was revoked")
	})
	w.wantMemberFor("after the revocation of her approver", 0)
	w.wantFinished()
	if !state.IsInForce(w.view().AccessRequest(other), w.clock.now()) {
		t.Error("a membership that another approver granted has ended, want it still in force")
	}
}
