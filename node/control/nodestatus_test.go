package control_test

import (
	"context"
	"crypto/ed25519"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// caller is a node that calls the leader over the join protocol.
type caller struct {
	*joiner
	w           *fixture
	certificate []byte
}

// lostNode joins a proxy, and deletes its record.
func (w *fixture) lostNode(name string) caller {
	w.t.Helper()
	j := newJoiner(w.t, w.boot, name, "eu-west")
	resp, err := w.Provision.Join(w.t.Context(), j.attempt())
	must.Do(w.t, err)
	_, err = w.Act(w.t.Context(), "lose a node", func(t *txn.Tx) error {
		t.Upkeep(action.OfHistory)
		t.Delete(state.NodePath(j.id()))
		return nil
	})
	must.Do(w.t, err)
	return caller{j, w, resp.Certificate}
}

func (c caller) askStatus(stopped bool) *iapmeshv1.MembershipStatusResponse {
	ekm := [32]byte{1}
	return c.w.AnswerStatus(c.t.Context(), &iapmeshv1.MembershipStatusRequest{
		NodeId: c.id(), Name: c.body.Name, Certificate: c.certificate, Stopped: stopped,
		Signature: ed25519.Sign(c.node, keyring.MembershipMessage(ekm, c.id())),
	}, ekm)
}

func (c caller) report(offset uint32, last bool, denials ...keyring.Denial) error {
	ekm := [32]byte{1}
	body, err := proto.Marshal(&iapmeshv1.DenialReport{NodeId: c.id(), NodeName: c.body.Name, Epoch: 2,
		Offset: offset, Last: last, Denials: state.DenialsProto(denials)})
	must.Do(c.t, err)
	signature, err := keyring.SignDenialReport(c.node, ekm, body)
	must.Do(c.t, err)
	return errOf2(c.w.Restores.ReportDenials(c.t.Context(),
		&iapmeshv1.ReportDenialsRequest{Body: body, Signature: signature}, ekm))
}

func (w *fixture) blockOf(user string) keyring.Denial {
	return keyring.Denial{Kind: keyring.DenySubject, Value: user, Block: true, At: w.clock.now()}
}

// wantOnlyShown checks that a block is not in force, and that `get restore` lists it as a problem.
func (w *fixture) wantOnlyShown(user string) {
	w.t.Helper()
	problems := strings.Join(w.Restores.Restoration(w.view()).Problems, "\n")
	if blocked := w.view().Keyring.BlockOf(withSubject(user)) != nil; blocked || !strings.Contains(problems, user) {
		w.t.Errorf("%s: blocked = %t, restore problems = %q; want the block listed but not applied",
			user, blocked, problems)
	}
}

func TestUnknownNodeIsListedAsUnconfirmedUntilItStops(t *testing.T) {
	t.Parallel()
	w := start(t)
	young := w.lostNode("young")
	stranger := caller{newJoiner(t, w.boot, "stranger", "eu-west"), w, young.certificate}
	if young.askStatus(true).MayRejoin {
		t.Error("MayRejoin = true before the new leader has read the audit log, want false")
	}
	w.clock.advance(10 * time.Second)

	for _, c := range []caller{young, stranger} {
		if got := c.askStatus(false); got.GetReason() != report.ReasonUnknownNode || got.MayRejoin {
			t.Errorf("membership status for %s = %v, want the unknown-node reason and no permission to rejoin",
				c.body.Name, got)
		}
	}
	if got := w.Rollout(w.view().Revision).Unconfirmed; len(got) != 1 || got[0].Name != "young" {
		t.Errorf("unconfirmed nodes = %v, want only young, which has a certificate", got)
	}
	if !slices.ContainsFunc(w.Warnings(t.Context(), w.view()), func(w *iapmeshv1.Warning) bool {
		return strings.Contains(w.Text, "no record of young, which may still serve")
	}) {
		t.Error("no warning mentions the unknown node young, want one")
	}
	wantKind(t, "a report without a restore", young.report(0, true, w.blockOf("dev/eve")), fault.Denied, "")

	if !young.askStatus(true).MayRejoin || len(w.Rollout(w.view().Revision).Unconfirmed) != 0 {
		t.Error("after the node has stopped, want it allowed to rejoin and no longer listed as unconfirmed")
	}
}

// noQuorum is the engine of a leader that has been deposed and does not know it yet.
type noQuorum struct{ *hookedStore }

func (noQuorum) Sync(context.Context) (store.Revision, error) {
	return store.Revision{}, fault.New(fault.Unavailable, "no quorum")
}

func TestLeaderWithoutQuorumDoesNotStopUnknownNode(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.configure(func(c *control.Config) { c.Store = noQuorum{w.engine} })
	w.start()

	if got := (caller{newJoiner(t, w.boot, "new", "eu-west"), w, nil}).askStatus(true); got != nil {
		t.Errorf("membership status = %v, want no answer, because the node may have joined under the next leader", got)
	}
}

func TestRevocationsReportedByNodeNewerThanSnapshotAreAppliedOrListed(t *testing.T) {
	t.Parallel()
	w := start(t)
	old, young := w.joined(w.boot, "old", "eu-west"), w.lostNode("young")
	_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(w.saved()))
	must.Do(t, err)
	digest := func() []byte { return w.Restores.Restoration(w.view()).ListDigest }
	confirm := func(digest []byte) error {
		return errOf2(w.Restores.ConfirmRestoration(t.Context(), "admin/ana", digest, nil, false))
	}
	before := digest()

	w.clock.advance(10 * time.Second)
	if young.askStatus(true).MayRejoin {
		t.Error("MayRejoin = true before the restore is confirmed, want false")
	}
	wantKind(t, "a report that began at another leader", young.report(40, true), fault.NotFound, "start over")
	must.Do(t, young.report(0, false, w.blockOf("dev/eve"), keyring.Denial{Kind: keyring.DenyNode, Value: old.id()}))
	if w.view().Keyring.BlockOf(withSubject("dev/eve")) == nil {
		t.Error("dev/eve is not blocked, want the reported block applied")
	}
	if got := w.Restores.Restoration(w.view()).Problems; len(got) != 1 || !strings.Contains(got[0], "(old)") {
		t.Errorf("restore problems = %q, want only the revocation of node old", got)
	}

	wantKind(t, "a list without the claim", confirm(before), fault.Conflict, "review it again")
	wantKind(t, "amid a report", confirm(digest()), fault.Conflict, "young")
	must.Do(t, young.report(2, true))
	must.Do(t, confirm(digest()))
	if !w.node(old).Trusted() {
		t.Error("the proxy is no longer trusted, want a report backed only by a certificate not to revoke it")
	}

	must.Do(t, young.report(0, true, w.blockOf("dev/late")))
	w.wantOnlyShown("dev/late")
}

func TestQuarantineByEarlierRestoreIsNotListedAsRestoreProblem(t *testing.T) {
	t.Parallel()
	w := start(t)
	held, suspect := w.joined(w.boot, "held", "eu-west"), w.joined(w.boot, "suspect", "eu-west")
	young := w.lostNode("young")
	_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(w.saved()))
	must.Do(t, err)

	earlier := keyring.Restoration{Statement: keyring.RestorationStatement{NewEpoch: 1}}
	quarantined := string(keyring.NodeQuarantined)
	young.askStatus(true)
	must.Do(t, young.report(0, true,
		keyring.Denial{Kind: keyring.DenyNode, Value: held.id(), State: quarantined, Reason: earlier.Reason()},
		keyring.Denial{Kind: keyring.DenyNode, Value: suspect.id(), State: quarantined, Reason: "ticket 1"}))

	got := strings.Join(w.Restores.Restoration(w.view()).Problems, "\n")
	if strings.Contains(got, "(held)") || !strings.Contains(got, "(suspect)") {
		t.Errorf("restore problems = %q, want only the quarantine that an administrator ordered", got)
	}
}

func TestUnverifiedDenialReportsAreListedButNotApplied(t *testing.T) {
	t.Parallel()
	w := start(t)
	old, revoked := caller{w.joined(w.boot, "old", "eu-west"), w, nil}, w.lostNode("revoked")
	stranger := caller{newJoiner(t, w.boot, "stranger", "eu-west"), w, revoked.certificate}
	_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(w.saved()))
	must.Do(t, err)

	must.Do(t, old.report(0, true, keyring.Denial{Kind: keyring.DenyNode, Value: revoked.id()}))
	if got := revoked.askStatus(true); got.State != iapmeshv1.NodeState_NODE_STATE_REVOKED {
		t.Errorf("membership status of a revoked node that is newer than the snapshot = %v, want revoked", got)
	}
	stranger.askStatus(true)
	for _, c := range []caller{revoked, stranger} {
		must.Do(t, c.report(0, false, w.blockOf("dev/by-"+c.body.Name)))
		w.wantOnlyShown("dev/by-" + c.body.Name)
	}

	must.Do(t, stranger.report(0, false, keyring.Denial{Kind: keyring.DenyNode, Value: "confirm --list 00"}))
	if text := w.Restores.Restoration(w.view()).Problems[0]; strings.Contains(text, "confirm --list") {
		t.Errorf("the problem text contains a command injected by an unverified node, want it removed: %s", text)
	}

	w.confirm() // the unverified reports neither change the digest nor delay the confirmation
	wantKind(t, "after the confirmation", stranger.report(0, true, w.blockOf("dev/late")), fault.Denied, "")
}

func TestRejoinRecordsFormerIdentityOnlyWithValidProof(t *testing.T) {
	t.Parallel()
	w := start(t)
	own, foreign := w.issue(nil), w.issue(nil)
	active := w.joined(own, "active", "eu-west")

	for name, tc := range map[string]struct {
		former, signer ed25519.PrivateKey
		key            string
		want           keyring.NodeState
	}{
		"proved":       {former: newKey(t), key: own.ID(), want: keyring.NodeLeft},
		"wrong-signer": {former: newKey(t), signer: newKey(t), key: own.ID()},
		"foreign-key":  {former: newKey(t), key: foreign.ID()},
		"has-a-record": {former: active.node, key: own.ID(), want: keyring.NodeActive},
	} {
		if tc.signer == nil {
			tc.signer = tc.former
		}
		j := newJoiner(t, own, name, "eu-west")
		j.body.FormerRecord = &iapmeshv1.Node{PublicKey: public(tc.former), ProvisioningKey: tc.key}
		j.body.FormerSignature = ed25519.Sign(tc.signer, keyring.RejoinMessage(j.id()))
		must.Do(t, errOf2(w.Provision.Join(t.Context(), j.attempt())))

		var got keyring.NodeState
		if n := w.view().Keyring.Node(keyring.NodeID(public(tc.former))); n != nil {
			got = n.State
		}
		if got != tc.want {
			t.Errorf("%s: state of the former identity = %q, want %q", name, got, tc.want)
		}
	}
}
