package control_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/provision"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestRotatedProvisioningKeyAdmitsNodesUntilGracePeriodEnds(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "fleet" })
	_, _, err := w.Provision.IssueKey(t.Context(), "admin/ana",
		&iapmeshv1.IssueKeyRequest{PublicKey: secret.PublicKey(), Name: "again", Grants: []iapmeshv1.Role{2}})
	wantKind(t, "the same key again", err, fault.Conflict, "a provisioning key")
	_, _, err = w.Provision.IssueKey(t.Context(), "admin/ana", &iapmeshv1.IssueKeyRequest{PublicKey: public(newKey(t)),
		Name: "x", Grants: []iapmeshv1.Role{2}, SourceCidrs: []string{"10.0.0.1"}})
	wantKind(t, "no CIDR", err, fault.Invalid, "source_cidrs")

	old := w.joined(secret, "web-1", "eu-west")
	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	w.clock.advance(time.Second)
	before, after, _, err := w.Provision.RotateKey(t.Context(), "admin/ana", &iapmeshv1.RotateKeyRequest{Key: "fleet",
		SuccessorPublicKey: next.PublicKey(), Grace: durationpb.New(time.Hour)})
	must.Do(t, err)
	if before.State != keyring.KeyRetiring || before.Successor != next.ID() ||
		after.Predecessor != secret.ID() || after.Name != "fleet" {
		t.Errorf("RotateKey returned old key %+v and new key %+v, want a retiring key linked to a successor named fleet",
			before, after)
	}

	w.joined(secret, "in-grace", "eu-west")
	w.joined(next, "by-successor", "eu-west")

	w.clock.advance(time.Hour + 2*keyring.Skew)
	waittest.Eventually(w.t, "the old key is retired", func() bool { return w.key(secret.ID()).State == keyring.KeyRetired })
	_, err = w.Provision.Join(t.Context(), newJoiner(t, secret, "too-late", "eu-west").attempt())
	wantKind(t, "after the grace", err, fault.Denied, "use its successor "+next.ID())
	if w.node(old).State != keyring.NodeActive {
		t.Errorf("state of a node that joined with the retired key = %s, want active", w.node(old).State)
	}

	_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: secret.ID(), SuccessorPublicKey: public(newKey(t))})
	wantKind(t, "rotate what is retired", err, fault.Conflict, "retired")

	if rs := w.auditLog.with(audit.KindRotation, "action", "key.rotate"); len(rs) != 1 ||
		rs[0].Detail["successor"] != next.ID() || rs[0].Actor.Subject != "admin/ana" {
		t.Errorf("key.rotate audit records = %+v, want one by admin/ana that names the successor", rs)
	}
	if got := provision.Keys(w.view()); len(got) != 3 || got[0].ID != next.ID() {
		t.Errorf("Keys returned %d keys, want 3 with the newest first", len(got))
	}
}

// A name is reserved while a key with that name admits nodes or may admit them later, so no second key can
// be issued with it. A successor inherits the name of its predecessor.
func TestKeyNameIsUniqueAmongUsableKeys(t *testing.T) {
	t.Parallel()
	w := start(t)
	named := func(r *iapmeshv1.IssueKeyRequest) { r.Name = "fleet" }
	issueDuplicate := func() error {
		return errOf3(w.Provision.IssueKey(t.Context(), "admin/ana", &iapmeshv1.IssueKeyRequest{PublicKey: public(newKey(t)),
			Name: "fleet", Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}}))
	}

	first := w.issue(named)
	wantKind(t, "beside an active one", issueDuplicate(), fault.Conflict,
		"key "+first.ID()+` already has the name "fleet" and is active: rotate or revoke that key`)

	must.Do(t, errOf3(w.Provision.SuspendKey(t.Context(), "admin/ana", "fleet", "")))
	wantKind(t, "beside a suspended one", issueDuplicate(), fault.Conflict,
		first.ID()+` already has the name "fleet" and is suspended`)
	must.Do(t, errOf3(w.Provision.ResumeKey(t.Context(), "admin/ana", "fleet")))

	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	_, after, _, err := w.Provision.RotateKey(t.Context(), "admin/ana", &iapmeshv1.RotateKeyRequest{Key: "fleet",
		SuccessorPublicKey: next.PublicKey(), Grace: durationpb.New(time.Hour)})
	must.Do(t, err)
	if after.Name != "fleet" {
		t.Errorf("name of the successor = %s, want fleet", after.Name)
	}
	wantKind(t, "beside a rotated one", issueDuplicate(), fault.Conflict,
		next.ID()+` already has the name "fleet" and is active`)

	must.Do(t, errOf4(w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: next.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KEEP})))
	must.Do(t, issueDuplicate()) // this key expires in 24 hours, which frees the name again
	w.clock.advance(keyring.DefaultKeyTTL + 2*keyring.Skew)
	must.Do(t, issueDuplicate())
}

func TestRevokeKeyAppliesCascadeToNodes(t *testing.T) {
	t.Parallel()
	for cascade, want := range map[iapmeshv1.Cascade]keyring.NodeState{
		iapmeshv1.Cascade_CASCADE_UNSPECIFIED: keyring.NodeActive,
		iapmeshv1.Cascade_CASCADE_KEEP:        keyring.NodeActive,
		iapmeshv1.Cascade_CASCADE_QUARANTINE:  keyring.NodeQuarantined,
		iapmeshv1.Cascade_CASCADE_KILL:        keyring.NodeRevoked,
	} {
		t.Run(cascade.String(), func(t *testing.T) {
			t.Parallel()
			w := start(t)
			secret := w.issue(nil)
			bystander, j := w.joined(w.boot, "bystander", "eu-west"), w.joined(secret, "web-1", "eu-west")
			must.Do(t, errOf2(w.Secrets.SetSecret(t.Context(), "admin/ana", "okta", []byte("s3cret"))))
			assertion := w.view().Keyring.ActiveAssertionKey("eu-west", "")
			before, held := w.view().Revision, *w.view().Keyring.Groups[keyring.GroupProxies]

			_, blast, err := w.Provision.PreviewKeyRevocation(t.Context(), "admin/ana",
				&iapmeshv1.RevokeKeyRequest{Key: secret.ID(), Cascade: cascade})
			must.Do(t, err)
			if w.view().Revision != before || len(w.auditLog.with(audit.KindRevocation, "action", "key.revoke")) != 0 {
				t.Error("the dry run changed the state or wrote an audit record, want no writes")
			}

			_, affected, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana",
				&iapmeshv1.RevokeKeyRequest{Key: secret.ID(), Cascade: cascade, Reason: "leaked"})
			must.Do(t, err)
			if len(blast.Nodes) != len(affected) || (len(affected) == 1) != (want != keyring.NodeActive) {
				t.Errorf("the dry run listed %d nodes and the revocation affected %d, want both to be 1 if the cascade removes nodes and 0 otherwise",
					len(blast.Nodes), len(affected))
			}
			if w.key(secret.ID()).State != keyring.KeyRevoked || w.node(j).State != want ||
				w.node(bystander).State != keyring.NodeActive {
				t.Errorf("states: key %s, its node %s, unrelated node %s; want revoked, %v, active",
					w.key(secret.ID()).State, w.node(j).State, w.node(bystander).State, want)
			}
			if rs := w.auditLog.with(audit.KindRevocation, "action", "key.revoke"); len(rs) != 1 ||
				rs[0].Detail["reason"] != "leaked" {
				t.Errorf("key.revoke audit records = %+v, want one with the reason \"leaked\"", rs)
			}

			if want == keyring.NodeActive {
				return
			}

			for _, k := range w.view().Keyring.SigningKeysOf(j.id()) {
				if k.Verifies() {
					t.Errorf("the node's session key is %s and still verifies, want it revoked", k.State)
				}
			}

			for _, group := range []string{keyring.GroupProxies, keyring.GroupGossip,
				keyring.AssertionGroup("eu-west", "")} {
				waittest.Eventually(w.t, group+" under a new key", func() bool {
					return !w.opens(j, group) && w.opens(bystander, group) && w.opens(w.firstNode, group)
				})
			}

			// The group key that the node held before must not decrypt any current secret.
			key, err := seal.OpenRecipientGroup(held, j.id(), j.sealing)
			must.Do(t, err)
			for name, s := range w.view().Keyring.Secrets {
				if _, err := seal.OpenSecret(key, *s); err == nil {
					t.Errorf("the old group key still decrypts secret %s, want it re-encrypted", name)
				}
			}
			got, err := (seal.Member{Node: bystander.id(), Key: bystander.sealing}).Open(w.view().Keyring,
				keyring.GroupProxies, keyring.UserSecret("okta"))
			if err != nil || string(got) != "s3cret" {
				t.Errorf("secret as decrypted by a remaining member = %q, %v; want \"s3cret\"", got, err)
			}

			now := w.view().Keyring.ActiveAssertionKey("eu-west", "")
			switch first := w.view().Keyring.SigningKeys[assertion.KID]; want {
			case keyring.NodeQuarantined: // an ordinary rotation is requested, so existing assertions stay valid
				if now == nil || now.KID != assertion.KID || !now.RotateRequested {
					t.Errorf("active assertion key = %+v, want the same key with a rotation requested", now)
				}
			case keyring.NodeRevoked: // the key that the node held is revoked immediately
				if now == nil || now.KID == assertion.KID || first.State != keyring.SigningRevoked {
					t.Errorf("assertion key %+v, before it %+v: want the key that the node held revoked, and another in use",
						now, first)
				}
			}
		})
	}
}

func errOf2[A any](_ A, err error) error { return err }

// A cascade larger than one commit reaches every node.
func TestRevokeKeyCascadeSpansSeveralCommits(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(nil)
	const nodes = 45
	for i := range nodes {
		j := newJoiner(t, secret, fmt.Sprintf("web-%d", i), "eu-west")
		must.Do(t, errOf2(w.Provision.Join(t.Context(), j.attempt())))
	}

	if rotating, _, err := w.Secrets.RotateSigningKeys(t.Context(), "admin/ana",
		&iapmeshv1.RotateSigningKeysRequest{Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION}); err != nil ||
		len(rotating) != nodes+1 {
		t.Errorf("RotateSigningKeys rotates %d session keys (error %v), want %d for the proxies plus one for the first node",
			len(rotating), err, nodes)
	}

	_, affected, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: secret.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KILL})
	must.Do(t, err)
	if len(affected) != nodes {
		t.Errorf("RevokeKey affected %d nodes, want %d", len(affected), nodes)
	}

	for _, n := range w.view().Keyring.NodesUnder(secret.ID()) {
		if n.State != keyring.NodeRevoked {
			t.Errorf("state of node %s = %s, want revoked", n.ID, n.State)
		}
	}
	if rs := w.auditLog.with(audit.KindRevocation, "action", "key.revoke"); len(rs) != 1 {
		t.Errorf("key.revoke audit records = %d, want 1", len(rs))
	}
}

func TestRevocationThatRemovesLeaderOrBreaksQuorumIsDenied(t *testing.T) {
	t.Parallel()
	w := start(t)

	_, _, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: w.boot.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KILL})
	// The first node did not join with any key, but it belongs to the lineage of the bootstrap key.
	wantKind(t, "kill all", err, fault.Denied, "add control nodes first, using another key, or choose cascade keep")

	second := w.joined(w.boot, "control-2", "us-east", iapmeshv1.Role_ROLE_CONTROL)
	_, _, _, err = w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: w.boot.ID(), Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE})
	wantKind(t, "quarantine the leader and whoever could lead", err, fault.Denied,
		"is the leader; this would remove 2 of 2 control nodes")
	wantKind(t, "the same", err, fault.Denied, "add control nodes first, using another key")

	_, _, err = w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "founder"})
	wantKind(t, "revoke the leader", err, fault.Denied, "leads")

	if w.node(w.firstNode).State != keyring.NodeActive || w.node(second).State != keyring.NodeActive ||
		w.key(w.boot.ID()).State != keyring.KeyActive {
		t.Error("a denied revocation changed a control node or the bootstrap key, want all of them still active")
	}

	// With another control node that could lead, the error suggests a leadership transfer.
	w.joined(
		w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL} }),
		"control-3", "us-east", iapmeshv1.Role_ROLE_CONTROL)
	w.allNodesReport()
	_, _, _, err = w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: w.boot.ID(), Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE})
	wantKind(t, "quarantine the leader", err, fault.Denied,
		"leads: transfer leadership first (iapmesh transfer leader), or choose cascade keep")
}

// A new control node belongs to the recipient groups that it needs from its first view on, and is added to
// all other groups soon after.
func TestControlNodeJoinsAllRecipientGroups(t *testing.T) {
	t.Parallel()
	w := start(t)
	proxy := w.joined(w.boot, "web-1", "us-east")
	j := w.joined(w.boot, "control-2", "ap-south", iapmeshv1.Role_ROLE_CONTROL)

	if !w.opens(j, keyring.GroupControl) || !w.opens(j, keyring.GroupGossip) {
		t.Error("the new control node cannot decrypt the control and gossip groups right after joining")
	}
	for _, group := range []string{keyring.GroupProxies, keyring.AssertionGroup("us-east", ""),
		keyring.AssertionGroup("eu-west", "")} {
		waittest.Eventually(w.t, "membership in "+group, func() bool { return w.opens(j, group) })
	}

	// When the last proxy of a recipient group leaves, only the control nodes remain as members.
	must.Do(t, errOf2(w.Provision.Leave(t.Context(), proxy.id())))
	w.outlastDeparture(proxy)
	slot := keyring.AssertionGroup("us-east", "")
	waittest.Eventually(w.t, "only the control nodes can decrypt the region's assertion group",
		func() bool { return !w.opens(proxy, slot) && w.opens(j, slot) && w.opens(w.firstNode, slot) })

	back := w.joined(w.boot, "web-2", "us-east")
	if !w.opens(back, slot) {
		t.Error("a new proxy in the region cannot decrypt the region's assertion group")
	}
}

func TestSetSecretValidatesAndEncryptsForProxies(t *testing.T) {
	t.Parallel()
	w := start(t)
	for what, tc := range map[string]struct {
		name     string
		value    []byte
		wantText string
	}{
		"no name": {"", []byte("x"), "is required"}, "a path": {"../x", []byte("x"), "secret"},
		"empty": {"x", nil, "0 bytes"}, "large": {"x", make([]byte, 64<<10+1), "65537 bytes"},
	} {
		_, err := w.Secrets.SetSecret(t.Context(), "admin/ana", tc.name, tc.value)
		wantKind(t, what, err, fault.Invalid, tc.wantText)
	}

	// A user's secret can have the same name as one of the leader's internal secrets.
	must.Do(t, errOf2(w.Secrets.SetSecret(t.Context(), "admin/ana", "handoff", []byte("mine"))))
	proxy := w.joined(w.boot, "web-1", "eu-west")
	member := seal.Member{Node: proxy.id(), Key: proxy.sealing}
	own, err := member.Open(w.view().Keyring, keyring.GroupProxies, keyring.SecretHandoff)
	must.Do(t, err)
	if got, err := member.Open(w.view().Keyring, keyring.GroupProxies,
		keyring.UserSecret("handoff")); err != nil || string(got) != "mine" || len(own) != 32 {
		t.Errorf("user secret = %q, %v, and the internal secret has %d bytes; want \"mine\" and 32 bytes",
			got, err, len(own))
	}

	must.Do(t, errOf2(w.Secrets.SetSecret(t.Context(), "admin/ana", "handoff", []byte("later"))))
	if got, err := member.Open(w.view().Keyring, keyring.GroupProxies,
		keyring.UserSecret("handoff")); err != nil || string(got) != "later" {
		t.Errorf("user secret after the update = %q, %v; want \"later\"", got, err)
	}

	must.Do(t, errOf3(w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "web-1"})))
	waittest.Eventually(w.t, "the revoked proxy can no longer decrypt the proxies' group", func() bool { return !w.opens(proxy, keyring.GroupProxies) })
	if fresh, err := (seal.Member{Node: w.firstNode.id(), Key: w.firstNode.sealing}).Open(w.view().Keyring,
		keyring.GroupProxies, keyring.SecretHandoff); err != nil || slices.Equal(fresh, own) {
		t.Errorf("hand-off key after the revocation has %v bytes (error %v), want a key that differs from the one the revoked node knows",
			len(fresh), err)
	}
}

func TestSessionKeyActivatesOnceAllLiveNodesAcknowledge(t *testing.T) {
	t.Parallel()
	w := start(t)
	j, slow, dead := w.joined(w.boot, "web-1", "eu-west"), w.joined(w.boot, "slow", "us-east"), w.joined(w.boot,
		"dead", "us-east")
	w.clock.advance(keyring.LiveWithin) // nodes that do not report after this point are not live
	first := w.view().Keyring.ActiveSessionKey(j.id())
	old := w.view()
	next := newKey(t)
	announce := func(node string, key []byte) error {
		_, err := w.Secrets.AnnounceSigningKey(t.Context(), node,
			&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(key), Proof: sign(key, node)})
		return err
	}

	_, err := w.Secrets.AnnounceSigningKey(t.Context(), j.id(),
		&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(next), Proof: sign(next, slow.id())})
	wantKind(t, "a proof for another node", err, fault.Denied, "proof")
	wantKind(t, "an unknown node", announce("n-nobody", next), fault.NotFound, "n-nobody")

	must.Do(t, announce(j.id(), next))
	must.Do(t, announce(j.id(), next)) // a retry after a lost response succeeds
	wantKind(t, "another one meanwhile", announce(j.id(), newKey(t)), fault.Conflict, "already announced")
	kid := keyring.SigningKID(keyring.SigningSession, public(next))
	k := w.view().Keyring.SigningKeys[kid]
	if k.State != keyring.SigningAnnounced {
		t.Fatalf("state of the new key = %s, want announced", k.State)
	}

	w.Reports.Set(slow.id(), &iapmeshv1.NodeReport{Revision: &iapmeshv1.Revision{Epoch: old.Revision.Epoch,
		Index: old.Revision.Index}})
	w.allNodesReport(slow, dead)
	if r := w.Secrets.Readiness(w.view(), k); !slices.Equal(r.Waiting, []string{slow.id()}) ||
		!slices.Equal(r.Behind, []string{dead.id()}) || r.Ready {
		t.Errorf("readiness = %+v, want not ready, waiting for the slow node, with the dead node behind", r)
	}
	w.settled()
	if w.view().Keyring.SigningKeys[kid].State != keyring.SigningAnnounced {
		t.Error("the key left the announced state although a live node cannot verify it yet")
	}

	w.allNodesReport(dead)
	waittest.Eventually(w.t, "the new key is active although the dead node has not acknowledged it", func() bool {
		return w.view().Keyring.SigningKeys[kid].State == keyring.SigningActive &&
			w.view().Keyring.SigningKeys[first.KID].State == keyring.SigningVerifyOnly
	})
	// The audit record is written after the commit, so wait for it.
	waittest.Eventually(w.t, "the rotation has an audit record", func() bool { return len(w.auditLog.with(audit.KindRotation, "kid", kid)) > 0 })
	if rs := w.auditLog.with(audit.KindRotation, "kid", kid); len(rs) != 1 || rs[0].Detail["to"] != "active" {
		t.Errorf("rotation audit records = %+v, want one for the transition to active", rs)
	}

	waittest.Eventually(w.t, "the previous key is destroyed", func() bool {
		w.clock.advance(keyring.Skew)
		w.allNodesReport(dead)
		return w.view().Keyring.SigningKeys[first.KID].State == keyring.SigningDestroyed
	})
	w.clock.advance(keyring.ForgetSigningKeys)
	waittest.Eventually(w.t, "the record of the previous key is deleted",
		func() bool { return w.view().Keyring.SigningKeys[first.KID] == nil })
}

// A partitioned node keeps signing with a key that the mesh has already replaced. Its signatures must
// verify until an hour after the node has learned of the replacement.
func TestOldSessionKeyVerifiesUntilHolderSeesRotation(t *testing.T) {
	t.Parallel()
	w := start(t)
	partitioned, connected := w.joined(w.boot, "away", "eu-west"), w.joined(w.boot, "near", "eu-west")
	old := map[*joiner]string{}
	for _, j := range []*joiner{partitioned, connected} {
		old[j] = w.view().Keyring.ActiveSessionKey(j.id()).KID
		next := newKey(t)
		_, err := w.Secrets.AnnounceSigningKey(t.Context(), j.id(),
			&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(next), Proof: sign(next, j.id())})
		must.Do(t, err)
	}

	w.allNodesReport() // every node acknowledges both new keys; one node is partitioned right afterwards
	oldKeyState := func(j *joiner) keyring.SigningState { return w.view().Keyring.SigningKeys[old[j]].State }
	waittest.Eventually(w.t, "both old keys are verify-only", func() bool {
		return oldKeyState(connected) == keyring.SigningVerifyOnly &&
			oldKeyState(partitioned) == keyring.SigningVerifyOnly
	})

	waittest.Eventually(w.t, "the old key of the connected node is destroyed", func() bool {
		w.clock.advance(keyring.Skew)
		w.allNodesReport(partitioned)
		return oldKeyState(connected) == keyring.SigningDestroyed
	})

	w.clock.advance(3 * time.Hour)
	w.allNodesReport(partitioned)
	w.settled()
	if oldKeyState(partitioned) != keyring.SigningVerifyOnly {
		t.Errorf("state of the partitioned node's old key = %s, want verify-only while the node may still sign with it",
			oldKeyState(partitioned))
	}

	waittest.Eventually(w.t, "the old key of the reconnected node is destroyed", func() bool {
		w.clock.advance(keyring.Skew)
		w.allNodesReport()
		return oldKeyState(partitioned) == keyring.SigningDestroyed
	})
}

func TestAssertionKeyRotationWaitsForJWKSCacheThenDeletesOldKey(t *testing.T) {
	t.Parallel()
	w := start(t)
	first := w.view().Keyring.ActiveAssertionKey("eu-west", "")
	w.clock.advance(keyring.LiveWithin)
	kids, _, err := w.Secrets.RotateSigningKeys(t.Context(), "admin/ana",
		&iapmeshv1.RotateSigningKeysRequest{Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_ASSERTION,
			Region: "eu-west"})
	if err != nil || !slices.Equal(kids, []string{first.KID}) {
		t.Fatalf("RotateSigningKeys = %v, %v; want only the active assertion key of eu-west", kids, err)
	}

	var next *keyring.SigningKey
	waittest.Eventually(w.t, "the next assertion key is announced", func() bool {
		for _, k := range w.view().Keyring.SigningKeys {
			if k.Kind == keyring.SigningAssertion && k.State == keyring.SigningAnnounced {
				next = k
			}
		}
		return next != nil
	})
	w.allNodesReport()
	if r := w.Secrets.Readiness(w.view(), next); !r.NotBefore.Equal(next.AnnouncedAt.Add(2*keyring.JWKSMaxAge)) ||
		r.Ready {
		t.Errorf("readiness = %+v, want not ready until twice JWKSMaxAge after the announcement", r)
	}

	secret := keyring.AssertionGroup("eu-west", "") + "/" + first.KID
	if w.view().Keyring.Secrets[secret] == nil {
		t.Fatal("the private key of the first assertion key is missing from the stored secrets")
	}

	w.clock.advance(2 * keyring.JWKSMaxAge)
	w.allNodesReport()
	waittest.Eventually(w.t, "the announced key is active",
		func() bool { return w.view().Keyring.SigningKeys[next.KID].State == keyring.SigningActive })

	w.clock.advance(keyring.AssertionTokenLife + keyring.Skew)
	w.allNodesReport()
	waittest.Eventually(w.t, "the first assertion key and its secret are destroyed", func() bool {
		return w.view().Keyring.SigningKeys[first.KID].State == keyring.SigningDestroyed &&
			w.view().Keyring.Secrets[secret] == nil
	})

	_, _, err = w.Secrets.RotateSigningKeys(t.Context(), "admin/ana",
		&iapmeshv1.RotateSigningKeysRequest{Node: "nobody"})
	wantKind(t, "of nobody", err, fault.NotFound, "nobody")
	_, _, err = w.Secrets.RotateSigningKeys(t.Context(), "admin/ana",
		&iapmeshv1.RotateSigningKeysRequest{Region: "nowhere"})
	wantKind(t, "of nowhere", err, fault.NotFound, "no active signing key")

	w.clock.advance(25 * time.Hour) // keys also rotate because of their age
	waittest.Eventually(w.t, "the daily rotation has started", func() bool {
		return w.view().Keyring.SigningKeys[next.KID].State != keyring.SigningActive || hasAnnouncedAssertionKey(w)
	})
}

func hasAnnouncedAssertionKey(w *fixture) bool {
	for _, k := range w.view().Keyring.SigningKeys {
		if k.Kind == keyring.SigningAssertion && k.State == keyring.SigningAnnounced {
			return true
		}
	}
	return false
}

// Of several concurrent announcements, exactly one succeeds, so a node never has two pending keys.
func TestConcurrentKeyAnnouncementsHaveOneWinner(t *testing.T) {
	t.Parallel()
	w := start(t)

	errs := make(chan error, 8)
	for range cap(errs) {
		key := newKey(t)
		go func() {
			_, err := w.Secrets.AnnounceSigningKey(t.Context(), w.firstNode.id(),
				&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(key), Proof: sign(key, w.firstNode.id())})
			errs <- err
		}()
	}

	won := 0
	for range cap(errs) {
		if err := <-errs; err == nil {
			won++
		} else if !fault.Is(err, fault.Conflict) {
			t.Errorf("AnnounceSigningKey: got error %v, want success or Conflict", err)
		}
	}
	if won != 1 {
		t.Errorf("successful announcements = %d, want 1", won)
	}
}
