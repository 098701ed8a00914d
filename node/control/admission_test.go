package control_test

import (
	"crypto/x509"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestJoinEnrollsNode(t *testing.T) {
	t.Parallel()
	w := start(t)
	j := newJoiner(t, w.boot, "web-1", "us-east")

	answer, err := w.Provision.Join(t.Context(), j.attempt())
	must.Do(t, err)
	cert, err := x509.ParseCertificate(answer.Certificate)
	must.Do(t, err)
	id, err := keyring.ParseID(cert)
	must.Do(t, err)

	n := w.node(j)
	switch {
	case n == nil || n.State != keyring.NodeEnrolled || n.ProvisioningKey != w.boot.ID() || n.Name != "web-1":
		t.Errorf("node record = %+v, want web-1 enrolled with the bootstrap key", n)
	case answer.NodeId != j.id() || id.Node != j.id() || id.Kind != keyring.KindNode || id.Region != "us-east":
		t.Errorf("response is for node %s with certificate ID %+v, want the joining node in us-east", answer.NodeId, id)
	case len(answer.Bundle) != 1 || len(answer.ControlNodes) != 1 || answer.MeshId != "m-1" ||
		after(state.RevisionOf(answer.Revision), w.view().Revision):
		t.Errorf("response = %+v, want one root, one control node, mesh m-1 and an applied revision", answer)
	case !w.opens(j, keyring.GroupProxies) || !w.opens(j, keyring.AssertionGroup("us-east", "")) ||
		!w.opens(j, keyring.GroupGossip) || w.opens(j, keyring.GroupControl):
		t.Error("the node is in the wrong recipient groups, want proxies, gossip and its region's assertion group, but not control")
	case w.view().Keyring.ActiveSessionKey(j.id()) == nil ||
		w.view().Keyring.ActiveAssertionKey("us-east", "") == nil:
		t.Error("the node has no active session key or its region no assertion key, want both")
	case w.key(w.boot.ID()).Uses != 1:
		t.Errorf("uses of the bootstrap key = %d, want 1", w.key(w.boot.ID()).Uses)
	}

	if rs := w.auditLog.with(audit.KindJoin, "node", j.id()); len(rs) != 1 ||
		rs[0].Detail["decision"] != "admitted" || rs[0].Detail["source"] != "192.0.2.7" {
		t.Errorf("join records = %+v, want one that admits the node from 192.0.2.7", rs)
	}
}

// Until the provisioning key's signature is verified, every refusal has the same text and writes nothing.
func TestUnauthenticatedJoinsGetIdenticalErrors(t *testing.T) {
	t.Parallel()
	w := start(t)
	unknownKey, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)

	before := w.view().Revision
	answers := map[string]bool{}
	for name, a := range map[string]func() provision.JoinAttempt{
		"an unknown key": func() provision.JoinAttempt { return newJoiner(t, unknownKey, "x", "eu-west").attempt() },
		"another connection": func() provision.JoinAttempt {
			a := newJoiner(t, w.boot,
				"x", "eu-west").attempt()
			a.EKM[0]++
			return a
		},
		"another body": func() provision.JoinAttempt {
			a := newJoiner(t, w.boot, "x", "eu-west").attempt()
			a.Request.Body = append(a.Request.Body, 0x52, 0)
			return a
		},
		"no signature": func() provision.JoinAttempt {
			a := newJoiner(t, w.boot, "x", "eu-west").attempt()
			a.Request.ProvisioningSignature = nil
			return a
		},
		"the node's instead": func() provision.JoinAttempt {
			a := newJoiner(t, w.boot, "x", "eu-west").attempt()
			a.Request.ProvisioningSignature = a.Request.NodeSignature
			return a
		},
		"no body": func() provision.JoinAttempt { return provision.JoinAttempt{} },
		"a body too large": func() provision.JoinAttempt {
			return provision.JoinAttempt{Request: &iapmeshv1.JoinRequest{Body: make([]byte, keyring.MaxJoinBody+1)}}
		},
		"garbage": func() provision.JoinAttempt {
			return provision.JoinAttempt{Request: &iapmeshv1.JoinRequest{Body: []byte{0xff}}}
		},
		"a version to come": func() provision.JoinAttempt {
			j := newJoiner(t, w.boot, "x", "eu-west")
			j.body.Version = 2
			return j.attempt()
		},
		"no keying material": func() provision.JoinAttempt {
			a := newJoiner(t, w.boot, "x", "eu-west").attempt()
			a.EKM = [32]byte{}
			return a
		},
		"a key that it names": func() provision.JoinAttempt {
			j := newJoiner(t, unknownKey, "x", "eu-west")
			j.body.KeyId = w.boot.ID()
			return j.attempt()
		},
	} {
		_, err := w.Provision.Join(t.Context(), a())
		wantKind(t, name, err, fault.Unauthenticated, "unauthenticated")
		answers[fmt.Sprint(err)] = true
	}

	if len(answers) != 1 {
		t.Errorf("got %d different errors, want 1: %v", len(answers), answers)
	}
	if at := w.view().Revision; at != before ||
		len(w.auditLog.with(audit.KindJoin, "decision", "refused")) != 0 {
		t.Errorf("revision = %v (was %v) or refusals were recorded; want unauthenticated joins to write nothing, so that they cannot flood the audit log",
			at, before)
	}
}

func TestAuthenticatedJoinRefusalsNameTheReason(t *testing.T) {
	t.Parallel()
	w := start(t)
	other := w.joined(w.boot, "other", "eu-west")
	plain := w.issue(nil)
	change := func(secret keyring.ProvisioningSecret, to func(*joiner)) func() provision.JoinAttempt {
		return func() provision.JoinAttempt {
			j := newJoiner(t, secret, "fresh", "eu-west")
			to(j)
			return j.attempt()
		}
	}
	own := func(j *joiner, to func(*joiner)) func() provision.JoinAttempt {
		return func() provision.JoinAttempt { to(j); return j.attempt() }
	}
	unchanged := func(*joiner) {}
	tampered := func(to func(*provision.JoinAttempt)) func() provision.JoinAttempt {
		return func() provision.JoinAttempt {
			a := newJoiner(t, plain, "fresh",
				"eu-west").attempt()
			to(&a)
			return a
		}
	}

	regional := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Regions = []string{"us-east"} })
	nearby := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.SourceCidrs = []string{"10.0.0.0/8"} })
	later := w.issue(
		func(r *iapmeshv1.IssueKeyRequest) { r.NotBefore = state.Stamp(w.clock.now().Add(time.Hour)) })
	single := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive = 1 })
	w.joined(single, "first-of-single", "eu-west")
	revoked := w.issue(nil)
	_, _, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: revoked.ID(), Reason: "leaked"})
	must.Do(t, err)
	rotated := w.issue(nil)
	successor := newKey(t)
	_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: rotated.ID(), SuccessorPublicKey: public(successor)})
	must.Do(t, err)
	suspended := w.issue(nil)
	w.suspend(suspended.ID())

	for name, tc := range map[string]struct {
		attempt func() provision.JoinAttempt
		kind    fault.Kind
		says    string
	}{
		"a role that is not granted": {change(plain, func(j *joiner) {
			j.body.Roles = append(j.body.Roles,
				iapmeshv1.Role_ROLE_CONTROL)
		}), fault.Denied, "grants: role control"},
		"no role": {change(plain, func(j *joiner) { j.body.Roles = nil }), fault.Invalid,
			"roles"},
		"a role to come": {change(plain, func(j *joiner) { j.body.Roles = []iapmeshv1.Role{99} }),
			fault.Invalid, "roles"},
		"another region":  {change(regional, unchanged), fault.Denied, "regions: eu-west"},
		"another address": {change(nearby, unchanged), fault.Denied, "source_cidrs: 192.0.2.7"},
		"an address in IPv6 clothes": {change(nearby,
			func(j *joiner) { j.source = netip.MustParseAddr("::ffff:192.0.2.7") }), fault.Denied,
			"source_cidrs: 192.0.2.7"},
		"too early":        {change(later, unchanged), fault.Denied, "not_before"},
		"too many at once": {change(single, unchanged), fault.Exhausted, "max_active: 1 nodes of 1 are active"},
		"a revoked key":    {change(revoked, unchanged), fault.Denied, "revoked at"},
		"a rotated key":    {change(rotated, unchanged), fault.Denied, "use its successor"},
		"a suspended key":  {change(suspended, unchanged), fault.Denied, "suspended"},
		"a name that is taken": {change(plain, func(j *joiner) { j.body.Name = "other" }), fault.Conflict,
			`name "other" belongs to node ` + other.id()},
		"a name that a key could take over": {change(plain, func(j *joiner) { j.body.Name = "other" }), fault.Conflict,
			"iapmesh delete node other. With a key that has --replace-after"},
		"a bad name": {change(plain, func(j *joiner) { j.body.Name = "Über" }), fault.Invalid,
			"node name"},
		"a bad region": {change(plain, func(j *joiner) { j.body.Region = "../.." }), fault.Invalid,
			"region"},
		"a short join id": {change(plain, func(j *joiner) { j.body.JoinId = j.body.JoinId[:8] }),
			fault.Invalid, "join id"},
		"a short sealing key": {change(plain, func(j *joiner) { j.body.SealingPublicKey = []byte{1} }),
			fault.Invalid, "sealing key"},
		"no request for a certificate": {change(plain, func(j *joiner) { j.body.Csr = nil }), fault.Invalid,
			"certificate request"},
		"somebody else's request": {change(plain, func(j *joiner) { j.body.Csr = other.body.Csr }),
			fault.Unauthenticated, "node key"},
		"somebody else's session key": {change(plain,
			func(j *joiner) { j.body.SessionPublicKey = other.body.SessionPublicKey }), fault.Unauthenticated,
			"session key"},
		"signatures swapped": {tampered(func(a *provision.JoinAttempt) {
			a.Request.NodeSignature, a.Request.SessionSignature = a.Request.SessionSignature, a.Request.NodeSignature
		}), fault.Unauthenticated, "node key"},
		"no session signature": {tampered(
			func(a *provision.JoinAttempt) { a.Request.SessionSignature = nil }), fault.Unauthenticated, "session key"},
		"one key for two": {change(plain,
			func(j *joiner) { j.session = j.node; j.body.SessionPublicKey = public(j.node) }), fault.Invalid,
			"must be different"},
		"the provisioning key's own": {change(plain, func(j *joiner) { j.useNodeKey(plain.PrivateKey()) }),
			fault.Conflict, "it is a provisioning key"},
		"a node's key, another join id": {change(plain, func(j *joiner) { j.useNodeKey(other.node) }), fault.Conflict,
			"join again"},
		"a node's key as session key": {change(plain,
			func(j *joiner) { j.session = other.node; j.body.SessionPublicKey = public(other.node) }), fault.Conflict,
			"session key: it is a node's"},
		"a session key as node key": {change(plain, func(j *joiner) { j.useNodeKey(other.session) }), fault.Conflict,
			"node key: it is a session key"},
		"a session key for a second time": {change(plain,
			func(j *joiner) { j.session = other.session; j.body.SessionPublicKey = public(other.session) }),
			fault.Conflict, "session key: it is a session key"},
		"another node's join id": {change(plain, func(j *joiner) { j.body.JoinId = other.body.JoinId }),
			fault.Conflict, "belongs to another join"},
		"its own id, another key": {own(&joiner{t: t, secret: plain, node: other.node,
			session: other.session, body: other.body}, func(j *joiner) { j.body = proto.CloneOf(j.body); j.body.KeyId = plain.ID() }), fault.Conflict, "belongs to another join"},
		"its own id, another sealing key": {own(&joiner{t: t, secret: w.boot, node: other.node,
			session: other.session, body: other.body}, func(j *joiner) { j.body = proto.CloneOf(j.body); j.body.SealingPublicKey = make([]byte, 32) }), fault.Conflict, "sealing key"},
	} {
		before, uses := w.view().Revision, w.key(plain.ID()).Uses
		_, err := w.Provision.Join(t.Context(), tc.attempt())
		wantKind(t, name, err, tc.kind, tc.says)
		if at := w.view().Revision; at != before || w.key(plain.ID()).Uses != uses {
			t.Errorf("%s: the rejected join wrote to the state or used the key (revision %v), want no change", name, at)
		}
	}

	if rs := w.auditLog.with(audit.KindJoin, "decision", "refused"); len(rs) != 31 {
		t.Errorf("recorded refusals = %d, want 31, one for each case", len(rs))
	}
}

// useNodeKey replaces the joiner's node key and its CSR.
func (j *joiner) useNodeKey(key []byte) {
	j.t.Helper()
	j.node = key
	var err error
	j.body.Csr, err = keyring.NewCSR(key)
	must.Do(j.t, err)
}

// suspend suspends a key by writing its record directly, with the same result as an operator's command.
func (w *fixture) suspend(id string) {
	w.t.Helper()
	k, err := keyring.SuspendKey(*w.key(id), "while we look")
	must.Do(w.t, err)
	w.write(state.PutKey(&k))
}

// write commits entries directly to the store, bypassing the controller, and waits until the view has them.
func (w *fixture) write(entries ...store.Entry) {
	w.t.Helper()
	at, err := w.engine.Commit(w.t.Context(), store.Txn{Puts: entries})
	must.Do(w.t, err)
	_, err = w.source.WaitRevision(w.t.Context(), at)
	must.Do(w.t, err)
}

func TestAdministratorKeyCannotBeNodeKey(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := newKey(t)
	admin, err := keyring.NewAdmin("bob", keyring.Owner, public(key), w.clock.now())
	must.Do(t, err)
	w.write(state.PutAdmin(&admin))

	j := newJoiner(t, w.boot, "x", "eu-west")
	j.useNodeKey(key)
	_, err = w.Provision.Join(t.Context(), j.attempt())
	wantKind(t, "an administrator's key", err, fault.Conflict, "it is an administrator's")
}

func TestRepeatedJoinIsIdempotent(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = proto.Uint32(1) })
	j := newJoiner(t, secret, "web-1", "eu-west")

	first, err := w.Provision.Join(t.Context(), j.attempt())
	must.Do(t, err)
	again, err := w.Provision.Join(t.Context(), j.attempt())
	must.Do(t, err)
	if again.NodeId != first.NodeId || w.key(secret.ID()).Uses != 1 ||
		w.key(secret.ID()).State != keyring.KeyExhausted {
		t.Errorf("the repeated join returned node %s and left the key as %+v, want the same node and one use",
			again.NodeId, w.key(secret.ID()))
	}

	_, err = w.Provision.Join(t.Context(), newJoiner(t, secret, "web-2", "eu-west").attempt())
	wantKind(t, "another one", err, fault.Exhausted, "1 of 1, most recently by "+j.id()+" (web-1) at")

	w.clock.advance(48 * time.Hour)
	waittest.Eventually(w.t, "the unconfirmed node has left the mesh", func() bool { return w.node(j).State == keyring.NodeLeft })
	_, err = w.Provision.Join(t.Context(), j.attempt())
	wantKind(t, "two days later", err, fault.Denied, "join again")

	// A confirmed node can repeat its join after the key has expired, but not after the key is revoked.
	secret = w.issue(nil)
	k := w.joined(secret, "web-3", "eu-west")
	w.clock.advance(25 * time.Hour)
	waittest.Eventually(w.t, "the key has expired", func() bool { return w.key(secret.ID()).State == keyring.KeyExpired })
	if _, err := w.Provision.Join(t.Context(), k.attempt()); err != nil {
		t.Errorf("repeating a join with an expired key: got error %v, want nil", err)
	}

	_, _, _, err = w.Provision.RevokeKey(t.Context(), "admin/ana", &iapmeshv1.RevokeKeyRequest{Key: secret.ID()})
	must.Do(t, err)
	_, err = w.Provision.Join(t.Context(), k.attempt())
	wantKind(t, "revoked key, same join", err, fault.Denied, "revoked")
}

// The commit succeeds but its result is lost. Repeating the join must return the same node without using
// the key again.
func TestJoinRetryAfterUncertainCommitUsesKeyOnce(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = proto.Uint32(1) })
	j := newJoiner(t, secret, "web-1", "eu-west")
	w.engine.setCommitHook(func(txn store.Txn) (bool, error) {
		if slices.ContainsFunc(txn.Puts, func(e store.Entry) bool { return e.Key == state.NodePath(j.id()) }) {
			return true, fmt.Errorf("the connection broke: %w", store.ErrInDoubt)
		}
		return false, nil
	})

	_, err := w.Provision.Join(t.Context(), j.attempt())
	if !errors.Is(err, store.ErrInDoubt) {
		t.Fatalf("Join: got error %v, want ErrInDoubt", err)
	}

	w.engine.setCommitHook(nil)
	answer, err := w.Provision.Join(t.Context(), j.attempt())
	must.Do(t, err)
	if answer.NodeId != j.id() || w.key(secret.ID()).Uses != 1 {
		t.Errorf("the retry returned node %s with %d key uses, want the same node and 1 use",
			answer.NodeId, w.key(secret.ID()).Uses)
	}
}

func TestConcurrentJoinsRespectMaxUses(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = proto.Uint32(3) })

	var mu sync.Mutex
	results := map[fault.Kind]int{}
	admitted := 0
	var racers sync.WaitGroup
	for i := range 10 {
		j := newJoiner(t, secret, fmt.Sprintf("racer-%d", i), "eu-west")
		racers.Go(func() {
			_, err := w.Provision.Join(t.Context(), j.attempt())
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				admitted++
				return
			}
			results[fault.KindOf(err)]++
		})
	}
	racers.Wait()

	if admitted != 3 || results[fault.Exhausted] != 7 || w.key(secret.ID()).Uses != 3 ||
		len(w.view().Keyring.NodesUnder(secret.ID())) != 3 {
		t.Errorf("%d joins admitted, refusals by kind %v, %d key uses; want 3 admitted, 7 Exhausted and 3 uses",
			admitted, results, w.key(secret.ID()).Uses)
	}
}

// Unique names and max_active are constraints across many records, and must hold under concurrent joins.
func TestConcurrentJoinsRespectMaxActiveAndUniqueNames(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive = 2 })
	other := w.issue(nil)

	var racers sync.WaitGroup
	for i := range 8 {
		a, b := newJoiner(t, secret, fmt.Sprintf("place-%d", i), "eu-west"), newJoiner(t, other, "the-same",
			"eu-west")
		racers.Go(func() { _, _ = w.Provision.Join(t.Context(), a.attempt()) })
		racers.Go(func() { _, _ = w.Provision.Join(t.Context(), b.attempt()) })
	}
	racers.Wait()

	if n := len(w.view().Keyring.NodesUnder(secret.ID())); n != 2 {
		t.Errorf("%d nodes joined with a key whose max_active is 2, want 2", n)
	}
	if n := len(w.view().Keyring.NodesUnder(other.ID())); n != 1 {
		t.Errorf("%d nodes joined with the same name, want 1", n)
	}
}

func TestJoinThatIsNeverConfirmedDoesNotConsumeKeyUse(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = proto.Uint32(1) })
	j := newJoiner(t, secret, "web-1", "eu-west")
	_, err := w.Provision.Join(t.Context(), j.attempt())
	must.Do(t, err)

	w.clock.advance(keyring.UnconfirmedAfter)
	waittest.Eventually(w.t, "the unconfirmed node has left", func() bool { return w.node(j).State == keyring.NodeLeft })
	if k := w.key(secret.ID()); k.Uses != 0 || k.State != keyring.KeyActive || len(k.RecentUses) != 0 {
		t.Errorf("key = %+v, want it active again with no uses", k)
	}
	if k := w.view().Keyring.ActiveSessionKey(j.id()); k != nil {
		t.Errorf("the departed node still has the active session key %+v, want none", k)
	}

	_, err = w.Provision.Confirm(t.Context(), j.id())
	wantKind(t, "confirm too late", err, fault.Conflict, "left")
	w.outlastDeparture(j)
	w.joined(secret, "web-1", "eu-west") // the use and the name are free again
}

func TestNodeCanConfirmJoinRenewCertificateAndLeave(t *testing.T) {
	t.Parallel()
	w := start(t)
	j := w.joined(w.boot, "web-1", "eu-west")
	before := w.view().Revision
	if _, err := w.Provision.Confirm(t.Context(), j.id()); err != nil || w.view().Revision != before {
		t.Errorf("second Confirm: error %v, revision %v (was %v); want no error and no write",
			err, w.view().Revision, before)
	}
	_, err := w.Provision.Confirm(t.Context(), "n-nobody")
	wantKind(t, "confirm nobody", err, fault.NotFound, "n-nobody")

	w.clock.advance(16 * time.Hour)
	renewed, err := w.Provision.Renew(t.Context(), j.id(), j.body.Csr)
	must.Do(t, err)
	cert, err := x509.ParseCertificate(renewed.Certificate)
	must.Do(t, err)
	if want := w.clock.now().Add(keyring.NodeCertLife); !cert.NotAfter.Equal(want) ||
		!w.node(j).CertExpiresAt.Equal(want) {
		t.Errorf("certificate expires at %v and the node record says %v, want %v for both",
			cert.NotAfter, w.node(j).CertExpiresAt, want)
	}

	_, err = w.Provision.Renew(t.Context(), j.id(), w.firstNode.body.Csr)
	wantKind(t, "renew for another key", err, fault.Denied, "not for the node's own key")
	_, err = w.Provision.Renew(t.Context(), j.id(), []byte("x"))
	wantKind(t, "renew for garbage", err, fault.Invalid, "certificate request")

	_, err = w.Provision.Leave(t.Context(), j.id())
	must.Do(t, err)
	must.Do(t, errOf2(w.Provision.Leave(t.Context(), j.id()))) // a retry, as after a lost response
	if n := w.node(j); n.State != keyring.NodeLeft || n.Reason != "left" {
		t.Errorf("node record = %+v, want it left with the reason \"left\"", n)
	}
	if records := w.auditLog.with(audit.KindAdmin, "action", "node.leave"); len(records) != 1 ||
		records[0].Detail["node"] != j.id() {
		t.Errorf("node.leave records = %v, want one for this node", records)
	}
	for _, k := range w.view().Keyring.SigningKeysOf(j.id()) {
		if k.State != keyring.SigningVerifyOnly {
			t.Errorf("session key %s is %s, want verify-only so that its tokens stay valid until they expire", k.KID, k.State)
		}
	}

	_, err = w.Provision.Renew(t.Context(), j.id(), j.body.Csr)
	wantKind(t, "renew after leaving", err, fault.Denied, "left")
	_, err = w.Provision.Leave(t.Context(), w.firstNode.id())
	wantKind(t, "the last control node leaves", err, fault.Denied, "add control nodes first")
}

func TestSilentNodeExpiresThenRecoversOrLeaves(t *testing.T) {
	t.Parallel()
	w := start(t)
	j, gone := w.joined(w.boot, "web-1", "eu-west"), w.joined(w.boot, "web-2", "eu-west")

	w.pass(keyring.ExpireAfter, j, gone)
	waittest.Eventually(w.t, "both nodes have expired", func() bool {
		return w.node(j).State == keyring.NodeExpired && w.node(gone).State == keyring.NodeExpired
	})

	_, err := w.Provision.Renew(t.Context(), j.id(), j.body.Csr)
	must.Do(t, err)
	if w.node(j).State != keyring.NodeActive {
		t.Errorf("node state after a renewal = %s, want active", w.node(j).State)
	}

	w.pass(keyring.LeftAfter, gone)
	waittest.Eventually(w.t, "the node that stayed silent has left, with an audit record", func() bool {
		records := w.auditLog.with(audit.KindAdmin, "action", "node.left")
		return w.node(gone).State == keyring.NodeLeft && len(records) == 1 && records[0].Detail["node"] == gone.id()
	})
	if n := w.node(w.firstNode); n.State != keyring.NodeActive {
		t.Errorf("state of the first node = %s, want active", n.State)
	}
}

func TestNonLeaderRejectsCallsAndNamesLeader(t *testing.T) {
	t.Parallel()
	w := newFixture(t) // this node is not the leader
	waittest.Eventually(w.t, "the first view is available", func() bool { return w.view() != nil })
	before := w.view().Revision

	for what, call := range map[string]func() error{
		"join": func() error {
			_, err := w.Provision.Join(t.Context(), newJoiner(t, w.boot, "x", "eu-west").attempt())
			return err
		},
		"confirm": func() error { _, err := w.Provision.Confirm(t.Context(), w.firstNode.id()); return err },
		"revoke": func() error {
			_, _, err := w.Provision.Revoke(t.Context(), "admin/ana",
				&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: "okta/x"})
			return err
		},
		"apply": func() error {
			_, err := w.Apply(t.Context(), "admin/ana",
				&iapmeshv1.ApplyRequest{})
			return err
		},
		"status": func() error { _, err := w.Status(t.Context()); return err },
		"issue": func() error {
			_, _, err := w.Provision.IssueKey(t.Context(), "admin/ana", &iapmeshv1.IssueKeyRequest{PublicKey: public(newKey(t)),
				Name: "k", Grants: []iapmeshv1.Role{2}, Ttl: durationpb.New(time.Hour)})
			return err
		},
	} {
		err := call()
		var elsewhere *txn.NotLeaderError
		if !errors.As(err, &elsewhere) || elsewhere.ID != "n-other" || elsewhere.Address != "127.0.0.1:2" ||
			!fault.Is(err, fault.Unavailable) {
			t.Errorf("%s on a follower: got error %v, want an Unavailable NotLeaderError with the leader's name and address",
				what, err)
		}
	}

	if w.view().Revision != before || !strings.Contains(errOf2(w.RequireLeader()).Error(), "n-other") {
		t.Errorf("the follower wrote to the state, or RequireLeader = %v does not name n-other", errOf2(w.RequireLeader()))
	}
}

// A new leader whose clock is behind must not write timestamps earlier than its predecessor's.
func TestTimestampsNeverGoBackwards(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	created := w.clock.now()
	w.clock.advance(-time.Hour)
	w.start()

	j := newJoiner(t, w.boot, "x", "eu-west")
	_, err := w.Provision.Join(t.Context(), j.attempt())
	must.Do(t, err)
	if at := w.node(j).EnrolledAt; at.Before(created) {
		t.Errorf("EnrolledAt = %v, want no earlier than the mesh's creation at %v", at, created)
	}
}
