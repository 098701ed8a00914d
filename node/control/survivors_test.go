package control_test

import (
	"crypto/ed25519"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// addControl joins a control node with a key of its own.
func (w *fixture) addControl(name string) *joiner {
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL}
	})
	return w.joined(key, name, "us-east", iapmeshv1.Role_ROLE_CONTROL)
}

func (w *fixture) mustRestore(in restore.Input) *iapmeshv1.RestorationStatus {
	w.t.Helper()
	status, _, err := w.Restores.Restore(w.t.Context(), "admin/ana", w.signed(in))
	must.Do(w.t, err)
	return status
}

// replaceRecord replaces the record with the same key in a snapshot.
func replaceRecord(in *restore.Input, e store.Entry) {
	i := slices.IndexFunc(in.Entries, func(have store.Entry) bool { return have.Key == e.Key })
	in.Entries[i].Value = e.Value
}

// startWithOneVoter starts a mesh on Raft in which only the leader votes.
func startWithOneVoter(t *testing.T) (*fixture, *fakeVoters) {
	w := newFixture(t)
	e := &fakeVoters{members: map[string]rollout.Voter{}}
	must.Do(t, e.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) { c.Voters, c.PromoteAfter = e, 100*time.Hour })
	return w.start(), e
}

func TestRestoreKeepsControlNodesTrustedInSnapshotAndCurrentState(t *testing.T) {
	t.Parallel()
	type edit func(w *fixture, j *joiner) store.Entry
	node := func(change func(*keyring.Node)) edit {
		return func(w *fixture, j *joiner) store.Entry {
			n := *w.node(j)
			change(&n)
			return state.PutNode(&n)
		}
	}
	inState := func(s keyring.NodeState) edit { return node(func(n *keyring.Node) { n.State = s }) }
	keyRevoked := func(cascade keyring.Cascade) edit {
		return func(w *fixture, j *joiner) store.Entry {
			k := *w.key(j.secret.ID())
			k.State, k.Cascade, k.RevokedAt = keyring.KeyRevoked, cascade, w.clock.now()
			return state.PutKey(&k)
		}
	}

	cases := map[string]struct {
		edit edit
		kept bool
	}{
		"active":             {inState(keyring.NodeActive), true},
		"cascade-keep":       {keyRevoked(keyring.CascadeKeep), true},
		"quarantined":        {inState(keyring.NodeQuarantined), false},
		"revoked":            {inState(keyring.NodeRevoked), false},
		"removed":            {inState(keyring.NodeLeft), false},
		"cascade-quarantine": {keyRevoked(keyring.CascadeQuarantine), false},
		"cascade-kill":       {keyRevoked(keyring.CascadeKill), false},
		"other-identity":     {node(func(n *keyring.Node) { n.PublicKey = public(newKey(t)) }), false},
		"other-role":         {node(func(n *keyring.Node) { n.Roles = []keyring.Role{keyring.RoleProxy} }), false},
		"other-sealing-key": {func(w *fixture, j *joiner) store.Entry {
			return node(func(n *keyring.Node) { n.SealingPublicKey = w.firstNode.sealing.PublicKey() })(w, j)
		}, false},
	}

	for _, side := range []string{"snapshot", "current state"} {
		t.Run(side, func(t *testing.T) {
			t.Parallel()
			w := start(t)
			nodes := map[string]*joiner{}
			for name := range cases {
				nodes[name] = w.addControl(name)
			}
			reported, proxy := w.addControl("reported"), w.joined(w.issue(nil), "proxy", "eu-west")

			saved := w.saved()
			saved.Reported = []keyring.Denial{{Kind: keyring.DenyNode, Value: reported.id()}}
			newer := w.addControl("newer")
			for name, tc := range cases {
				if e := tc.edit(w, nodes[name]); side == "snapshot" {
					replaceRecord(&saved, e)
				} else {
					w.write(e)
				}
			}

			status := w.mustRestore(saved)
			w.settled()

			check := func(j *joiner, want bool) {
				n, listed := w.node(j), slices.Contains(status.Restoration.Kept, j.id())
				if n.Trusted() != want || listed != want {
					t.Errorf("%s is %s, listed as kept: %t; want kept: %t", n.Name, n.State, listed, want)
				}
				waittest.Eventually(w.t, "only a kept node has the keys: "+n.Name,
					func() bool { return w.opens(j, keyring.GroupControl) == want })
			}
			for name, tc := range cases {
				check(nodes[name], tc.kept)
			}
			for _, j := range []*joiner{reported, proxy, newer} {
				check(j, false)
			}
			if len(status.Problems) > 0 {
				t.Errorf("restore problems = %q, want none", status.Problems)
			}
		})
	}
}

func TestRestoreConfirmationQuarantinesExcludedControlNode(t *testing.T) {
	t.Parallel()
	w, e := startWithOneVoter(t)
	suspect, standby := w.addControl("suspect"), w.addControl("standby")
	for _, name := range []string{"voter-2", "voter-3"} {
		must.Do(t, e.set(w.addControl(name).id(), "127.0.0.1:9", true))
	}
	digest := w.mustRestore(w.saved()).ListDigest
	confirm := func(except ...string) error {
		return errOf2(w.Restores.ConfirmRestoration(t.Context(), "admin/ana", digest, except, false))
	}

	for _, name := range []string{"founder", "voter-2"} {
		wantKind(t, "except "+name, confirm("suspect", name), fault.Invalid, "iapmesh quarantine node n-")
	}
	if !w.node(suspect).Trusted() || w.view().Keyring.Closed() == nil {
		t.Fatal("a rejected confirmation quarantined the node or reopened the mesh")
	}

	must.Do(t, confirm("suspect"))
	if n := w.node(suspect); n.State != keyring.NodeQuarantined || !w.node(standby).Trusted() {
		t.Errorf("the excluded node is %s and the standby is %s, want quarantined and trusted",
			n.State, w.node(standby).State)
	}
	if len(w.auditLog.with(audit.KindAdmin, "except", suspect.id())) == 0 {
		t.Error("the audit log lacks the exception")
	}
	waittest.Eventually(w.t, "the excluded node loses the keys",
		func() bool { return !w.opens(suspect, keyring.GroupControl) })

	must.Do(t, confirm("suspect"))
	wantKind(t, "repeat without it", confirm(), fault.Conflict, "different exceptions")
	wantKind(t, "repeat with another", confirm("suspect", "standby"), fault.Conflict, "different exceptions")
}

func TestReportedRevocationAppliesToControlNodeKeptByRestore(t *testing.T) {
	t.Parallel()
	for name, report := range map[string]func(*fixture, restore.Input, *joiner, []keyring.Denial){
		"from a proxy": func(w *fixture, saved restore.Input, proxy *joiner, denials []keyring.Denial) {
			w.mustRestore(saved)
			req := denialReport(w.t, proxy.id(), proxy.node, 2, [32]byte{1}, denials...)
			must.Do(w.t, errOf2(w.Restores.ReportDenials(w.t.Context(), req, [32]byte{1})))
		},
		"in a repeated restore": func(w *fixture, saved restore.Input, proxy *joiner, denials []keyring.Denial) {
			isProxy := func(e store.Entry) bool { return e.Key == state.NodePath(proxy.id()) }
			w.engine.setCommitHook(func(txn store.Txn) (bool, error) {
				if slices.ContainsFunc(txn.Puts, isProxy) {
					return false, fault.New(fault.Internal, "interrupted")
				}
				return false, nil
			})
			_, _, err := w.Restores.Restore(w.t.Context(), "admin/ana", w.signed(saved))
			wantKind(w.t, "the first attempt", err, fault.Internal, "interrupted")
			w.engine.setCommitHook(nil)

			saved.Reported = denials
			w.mustRestore(saved)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := start(t)
			standby, proxy := w.addControl("standby"), w.joined(w.issue(nil), "px", "eu-west")

			report(w, w.saved(), proxy, []keyring.Denial{
				{Kind: keyring.DenyNode, Value: standby.id()}, {Kind: keyring.DenyNode, Value: w.firstNode.id()}})

			if w.node(standby).State != keyring.NodeRevoked || !w.node(w.firstNode).Trusted() {
				t.Errorf("the standby is %s and the leader is %s, want revoked and trusted",
					w.node(standby).State, w.node(w.firstNode).State)
			}
		})
	}
}

func TestRestoreWarnsIfOneControlNodeRemains(t *testing.T) {
	t.Parallel()
	w := start(t)
	saved := w.saved()
	dryRun := func() []string {
		in := w.signed(saved)
		in.Statement.DryRun = true
		in.Signature = ed25519.Sign(w.admin, in.Statement.Message())
		status, _, err := w.Restores.Restore(t.Context(), "admin/ana", in)
		must.Do(t, err)
		return status.Problems
	}

	if problems := dryRun(); len(problems) > 0 {
		t.Errorf("restore problems for a mesh with one control node = %q, want none", problems)
	}

	w.addControl("newer")
	for _, problems := range [][]string{dryRun(), w.mustRestore(saved).Problems} {
		if len(problems) != 1 || !strings.Contains(problems[0], "quarantines newer, so only control node founder") {
			t.Errorf("restore problems = %q, want one that says only founder remains", problems)
		}
	}
}

func TestRestoreRefusesToQuarantineLastPossibleLeader(t *testing.T) {
	t.Parallel()
	withStandby, _ := startWithOneVoter(t)
	withStandby.addControl("standby") // it cannot be elected

	for name, w := range map[string]*fixture{"etcd": start(t), "Raft": withStandby} {
		saved, leader := w.saved(), *w.node(w.firstNode)
		leader.State = keyring.NodeQuarantined
		replaceRecord(&saved, state.PutNode(&leader))

		_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))

		wantKind(t, name, err, fault.Conflict, "transfer leadership")
		if w.view().Keyring.Closed() != nil {
			t.Errorf("%s: the rejected restore closed the mesh, want it open", name)
		}
	}
}
