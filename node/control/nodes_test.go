package control_test

import (
	"crypto/ed25519"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// rotate rotates a key and returns the ID of its successor.
func (w *fixture) rotate(id string) string {
	w.t.Helper()
	secret, err := keyring.GenerateKey(w.pin, nil)
	must.Do(w.t, err)
	_, _, _, err = w.Provision.RotateKey(w.t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: id, SuccessorPublicKey: secret.PublicKey()})
	must.Do(w.t, err)
	return secret.ID()
}

func (w *fixture) revokeKey(id string, cascade iapmeshv1.Cascade) {
	w.t.Helper()
	_, _, _, err := w.Provision.RevokeKey(w.t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: id, Cascade: cascade, Reason: "leaked"})
	must.Do(w.t, err)
}

func (w *fixture) rebind(j *joiner, key string) error {
	_, err := w.Provision.RebindNode(txn.WithCaller(w.t.Context(), "admin/ana"),
		&iapmeshv1.RebindNodeRequest{Node: j.id(), Key: key, Reason: "examined"})
	return err
}

// awaitBound waits until a node is bound to a key.
func (w *fixture) awaitBound(j *joiner, key string) {
	w.t.Helper()
	waittest.Eventually(w.t, "binding to key "+key, func() bool { return w.node(j).BoundKey == key })
}

func TestNodesAreReboundToSuccessorKey(t *testing.T) {
	t.Parallel()
	w := start(t)
	first := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive = 2 })
	a, b := w.joined(first, "a", "eu-west"), w.joined(first, "b", "eu-west")
	second := w.rotate(first.ID())
	third := w.rotate(second)

	w.awaitBound(a, third)
	w.awaitBound(b, third)
	if parent := w.node(a).ProvisioningKey; parent != first.ID() {
		t.Errorf("ProvisioningKey of node a = %s, want the first key, with which it joined", parent)
	}
	if have := w.view().Keyring.CountActive(third, ""); have != 2 {
		t.Errorf("active nodes under the newest key = %d, want 2", have)
	}
	waittest.Eventually(w.t, "the audit log records the rebinding of both nodes", func() bool {
		steps := 0
		for _, r := range w.auditLog.with(audit.KindRotation, "to", third) {
			steps += len(strings.Fields(r.Detail["nodes"]))
		}
		return steps == 2
	})
}

func TestMaxActiveLimitIsEnforcedAcrossKeyRotation(t *testing.T) {
	t.Parallel()
	w := start(t)
	old := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive = 1 })
	a := w.joined(old, "a", "eu-west")
	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: old.ID(), SuccessorPublicKey: next.PublicKey()})
	must.Do(t, err)

	early := newJoiner(t, next, "b", "eu-west")
	_, err = w.Provision.Join(t.Context(), early.attempt())
	wantKind(t, "one more than both keys allow", err, fault.Exhausted, "max_active")
	w.awaitBound(a, next.ID())
	_, err = w.Provision.Join(t.Context(), early.attempt())
	wantKind(t, "one more than the key allows", err, fault.Exhausted, "max_active")

	_, err = w.Provision.RemoveNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RemoveNodeRequest{Node: "a", Reason: "scrapped"})
	must.Do(t, err)
	b := w.joined(next, "c", "eu-west")

	_, err = w.Provision.RemoveNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RemoveNodeRequest{Node: "c", Reason: "scrapped"})
	must.Do(t, err)
	if w.node(b).State != keyring.NodeLeft || w.node(b).Reason != "scrapped" {
		t.Errorf("removed node: state %s, reason %q; want left and \"scrapped\"", w.node(b).State, w.node(b).Reason)
	}
}

func TestAdminCanRebindNodesOfRevokedKey(t *testing.T) {
	t.Parallel()
	w := start(t)
	bad := w.issue(nil)
	a, b := w.joined(bad, "a", "eu-west"), w.joined(bad, "b", "eu-west")
	w.revokeKey(bad.ID(), iapmeshv1.Cascade_CASCADE_QUARANTINE)
	_, err := w.Provision.ReleaseNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.ReleaseNodeRequest{Node: "a", Reason: "examined"})
	must.Do(t, err)
	good := w.issue(nil).ID()

	must.Do(t, w.rebind(a, good))
	must.Do(t, w.rebind(b, good))

	for _, j := range []*joiner{a, b} {
		if n := w.node(j); n.BoundKey != good || n.ProvisioningKey != bad.ID() {
			t.Errorf("node %s is bound to %s and joined with %s, want it bound to the new key and joined with the revoked key",
				n.Name, n.BoundKey, n.ProvisioningKey)
		}
	}
	if n := w.node(b); n.State != keyring.NodeQuarantined {
		t.Errorf("state of node b after rebinding = %s, want still quarantined", n.State)
	}
	if len(w.auditLog.with(audit.KindAdmin, "action", "node.rebind")) != 2 {
		t.Error("the audit log does not have exactly two node.rebind records")
	}
	wantKind(t, "again", w.rebind(a, good), fault.Conflict, "already")
}

func TestQuarantinedNodeLosesKeysUntilReleased(t *testing.T) {
	t.Parallel()
	w := start(t)
	a := w.joined(w.boot, "a", "us-east")
	waittest.Eventually(w.t, "the node has the proxies' group key", func() bool { return w.opens(a, keyring.GroupProxies) })

	_, err := w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: "a", Reason: "odd"})
	must.Do(t, err)
	if n := w.node(a); n.State != keyring.NodeQuarantined || n.Reason != "odd" {
		t.Errorf("quarantined node: state %s, reason %q; want quarantined and \"odd\"", n.State, n.Reason)
	}
	for _, k := range w.view().Keyring.SigningKeysOf(a.id()) {
		if k.State != keyring.SigningRevoked {
			t.Errorf("session key of the quarantined node is %s, want revoked", k.State)
		}
	}
	waittest.Eventually(w.t, "the quarantined node can no longer decrypt the proxies' and gossip groups",
		func() bool { return !w.opens(a, keyring.GroupProxies) && !w.opens(a, keyring.GroupGossip) })

	if _, err := w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: "a", Reason: "again"}); err != nil ||
		len(w.auditLog.with(audit.KindRevocation, "action", "node.quarantine")) != 1 {
		t.Errorf("repeated quarantine: got error %v, want success and no second audit record", err)
	}
	_, err = w.Provision.Renew(t.Context(), a.id(), a.body.Csr)
	wantKind(t, "renew", err, fault.Denied, "quarantined")

	taken := w.joined(w.boot, "b", "us-east")
	_, err = w.Provision.ReleaseNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.ReleaseNodeRequest{Node: a.id(), Reason: "examined"})
	must.Do(t, err)
	waittest.Eventually(w.t, "the released node is a member of its recipient groups again", func() bool {
		return w.opens(a, keyring.GroupProxies) && w.opens(a, keyring.AssertionGroup("us-east", ""))
	})

	fresh := newKey(t)
	_, err = w.Secrets.AnnounceSigningKey(t.Context(), a.id(),
		&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(fresh),
			Proof: ed25519.Sign(fresh, keyring.AnnouncementMessage(a.id()))})
	must.Do(t, err)
	if k := w.view().Keyring.ActiveSessionKey(a.id()); k == nil ||
		!public(fresh).Equal(ed25519.PublicKey(k.PublicKey)) {
		t.Error("the released node's new session key is not active, want it active immediately")
	}

	// Another node can take the name of a quarantined node, which then cannot be released.
	_, err = w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: "b", Reason: "odd"})
	must.Do(t, err)
	w.joined(w.boot, "b", "us-east")
	_, err = w.Provision.ReleaseNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.ReleaseNodeRequest{Node: taken.id()})
	wantKind(t, "release beside one of the same name", err, fault.Conflict, `name "b"`)

	for what, err := range map[string]error{
		"quarantine": errOf2(w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
			&iapmeshv1.QuarantineNodeRequest{Node: "founder", Reason: "odd"})),
		"remove": errOf2(w.Provision.RemoveNode(txn.WithCaller(t.Context(), "admin/ana"),
			&iapmeshv1.RemoveNodeRequest{Node: "founder"})),
	} {
		wantKind(t, what+" the leader", err, fault.Denied, "leads")
	}
}

func TestSilentNodeFreesMaxActiveSlotButItsTokensStayValid(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.MaxActive, r.Ttl = 1,
			durationpb.New(30*24*time.Hour)
	})
	a := w.joined(key, "a", "us-east")
	stays := w.joined(w.boot, "stays", "us-east")
	w.allNodesReport(a)

	w.pass(keyring.ExpireAfter-time.Minute, a)
	_, err := w.Provision.Renew(t.Context(), stays.id(), stays.body.Csr) // causes a commit at the current time
	must.Do(t, err)
	w.settled()
	if s := w.node(a).State; s != keyring.NodeActive {
		t.Fatalf("state of the silent node before a day has passed = %s, want active", s)
	}

	w.pass(time.Minute, a)
	waittest.Eventually(w.t, "the silent node has expired", func() bool { return w.node(a).State == keyring.NodeExpired })
	_, err = w.Provision.Join(t.Context(), newJoiner(t, key, "early", "us-east").attempt())
	wantKind(t, "its place while it is expired", err, fault.Exhausted, "max_active")

	w.pass(6*24*time.Hour, a)
	waittest.Eventually(w.t, "the silent node has left", func() bool { return w.node(a).State == keyring.NodeLeft })
	if n := w.node(stays); n.State != keyring.NodeActive {
		t.Errorf("state of the node that keeps reporting = %s, want active", n.State)
	}
	if n := w.node(a); !n.TokensCount() {
		t.Error("TokensCount of the node that left = false, want its tokens to stay valid")
	}
	for _, k := range w.view().Keyring.SigningKeysOf(a.id()) {
		if k.State != keyring.SigningVerifyOnly && k.State != keyring.SigningRetired {
			t.Errorf("session key of the node that left is %s, want verify-only or retired", k.State)
		}
	}

	w.joined(key, "late", "us-east")
	_, err = w.Provision.Renew(t.Context(), a.id(), a.body.Csr)
	wantKind(t, "a node that left", err, fault.Denied, "left")
	if have := w.view().Keyring.CountActive(key.ID(), ""); have != 1 {
		t.Errorf("active nodes under the key = %d, want 1", have)
	}
}

func TestManyReturningExpiredNodesRaiseWarning(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(nil)
	var away []*joiner
	for i := range 21 {
		away = append(away, w.joined(key, fmt.Sprint("n", i), "us-east"))
	}
	w.clock.advance(keyring.ExpireAfter)
	waittest.Eventually(w.t, "all silent nodes have expired", func() bool {
		return !slices.ContainsFunc(away, func(j *joiner) bool { return w.node(j).State != keyring.NodeExpired })
	})

	renew := func(j *joiner) {
		t.Helper()
		must.Do(t, errOf2(w.Provision.Renew(t.Context(), j.id(), j.body.Csr)))
	}
	warned := func() bool {
		status, err := w.Status(t.Context())
		must.Do(t, err)
		return slices.ContainsFunc(status.Warnings, func(a *iapmeshv1.Warning) bool {
			return a.Kind == iapmeshv1.WarningKind_WARNING_KIND_RETURNED_NODES &&
				strings.HasPrefix(a.Text, "21 nodes came back")
		})
	}

	// Before its certificate is renewed, a node gets no state and writes no entries.
	_, err := w.server(callerIs(away[0]), nil).AnnounceSigningKey(t.Context(), &iapmeshv1.AnnounceSigningKeyRequest{})
	wantKind(t, "an expired node announces", err, fault.Denied, "has expired")
	_, err = w.server(callerIs(away[0]), nil).EndSession(t.Context(),
		&iapmeshv1.EndSessionRequest{SessionId: "4f1c0000"})
	wantKind(t, "an expired node ends a session", err, fault.Denied, "has expired")

	// The response to a report tells the node that it has expired, because its own view may not show that.
	toldExpired := func(j *joiner) bool {
		s := &reportStream{ctx: t.Context(), in: []*iapmeshv1.ReportRequest{{Report: &iapmeshv1.NodeReport{}}}}
		must.Do(t, w.server(callerIs(j), nil).Report(s))
		return s.out[0].Expired
	}
	if !toldExpired(away[0]) {
		t.Error("the answer to an expired node's report does not say that it has expired")
	}

	for _, j := range away[:20] {
		renew(j)
	}
	if toldExpired(away[0]) {
		t.Error("the answer to a returned node's report says that it has expired")
	}
	if warned() {
		t.Error("got the returned-nodes warning after 20 nodes, want none")
	}

	renew(away[20])
	if !warned() {
		t.Error("got no returned-nodes warning after 21 nodes, want one")
	}
	waittest.Eventually(w.t, "the audit log records the return of all 21 nodes",
		func() bool { return len(w.auditLog.with(audit.KindAdmin, "action", "node.recover")) == 21 })

	w.clock.advance(time.Hour)
	if warned() {
		t.Error("the returned-nodes warning is still present after an hour, want it gone")
	}
}

// A node with a route selector can decrypt and sign only for its own region and selector, which limits the
// damage if its disk is stolen.
func TestNodeWithRouteSelectorDecryptsOnlyOwnGroup(t *testing.T) {
	t.Parallel()
	w := start(t)
	narrow := w.joined(w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.RouteSelector = "tag:team=web" }),
		"narrow", "us-east")
	other := w.joined(w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.RouteSelector = "tag:team=db" }),
		"other", "us-east")
	wide := w.joined(w.boot, "wide", "us-east")
	own, foreign := keyring.AssertionGroup("us-east", "tag:team=web"), []string{
		keyring.AssertionGroup("us-east", ""), keyring.AssertionGroup("us-east", "tag:team=db"),
		keyring.AssertionGroup("eu-west", ""), keyring.GroupControl,
	}

	waittest.Eventually(w.t, "each node has the group keys for its audiences", func() bool {
		return w.opens(narrow, own) && w.opens(other, foreign[1]) && w.opens(wide, foreign[0]) &&
			w.opens(w.firstNode, foreign[2])
	})
	for _, group := range foreign {
		if w.opens(narrow, group) {
			t.Errorf("the node with a route selector can decrypt the foreign group %s", group)
		}
	}

	// On every announcement, the selector is taken from the node's provisioning key, not from the request.
	fresh := newKey(t)
	_, err := w.Secrets.AnnounceSigningKey(t.Context(), narrow.id(),
		&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(fresh),
			Proof: ed25519.Sign(fresh, keyring.AnnouncementMessage(narrow.id()))})
	must.Do(t, err)
	for _, k := range w.view().Keyring.SigningKeysOf(narrow.id()) {
		if k.RouteSelector != "tag:team=web" || k.Region != "us-east" {
			t.Errorf("the session key has selector %q and region %s, want \"tag:team=web\" and us-east",
				k.RouteSelector, k.Region)
		}
	}

	// A renewal changes neither region nor selector, because the certificate is issued from the node's record.
	answer, err := w.Provision.Renew(t.Context(), narrow.id(), narrow.body.Csr)
	must.Do(t, err)
	if got := spiffeID(t, answer.Certificate); got.Region != "us-east" || got.Node != narrow.id() {
		t.Errorf("SPIFFE ID of the renewed certificate = %v, want the same node in us-east", got)
	}
}

func spiffeID(t *testing.T, der []byte) keyring.ID {
	t.Helper()
	cert, err := x509.ParseCertificate(der)
	must.Do(t, err)
	id, err := keyring.ParseID(cert)
	must.Do(t, err)
	return id
}
