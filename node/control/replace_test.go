package control_test

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestJoinWithTakenNameSuggestsDeleteCommand(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive = 1 })
	dead := w.joined(key, "web1", "eu-west")
	w.pass(time.Hour, dead)

	rebuilt := newJoiner(t, key, "web1", "eu-west")
	_, err := w.Provision.Join(t.Context(), rebuilt.attempt())
	wantKind(t, "the name of a dead node", err, fault.Conflict, "iapmesh delete node web1")

	must.Do(t, errOf2(w.Provision.RemoveNode(t.Context(), &iapmeshv1.RemoveNodeRequest{Node: "web1"})))
	must.Do(t, errOf2(w.Provision.Join(t.Context(), rebuilt.attempt())))
}

func TestReplaceAfterLetsNewNodeReplaceSilentNode(t *testing.T) {
	t.Parallel()
	const silence = 5 * time.Minute
	w := start(t)
	w.runs(w.firstNode, feature.All().Names())

	newUpgradedJoiner := func(key keyring.ProvisioningSecret, name, region string, roles ...iapmeshv1.Role) *joiner {
		j := newJoiner(t, key, name, region, roles...)
		j.body.Features = feature.All().Names()
		return j
	}
	join := func(j *joiner) error { return errOf2(w.Provision.Join(t.Context(), j.attempt())) }
	pass := func(d time.Duration, alive *joiner) {
		w.clock.advance(d)
		w.runs(alive, alive.body.Features)
	}

	replacing := func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive, r.ReplaceAfter = 2, durationpb.New(silence) }
	first, other := w.issue(replacing), w.issue(replacing)
	dead, alive := newUpgradedJoiner(first, "web1", "eu-west"), newUpgradedJoiner(first, "web2", "eu-west")
	for _, j := range []*joiner{dead, alive} {
		must.Do(t, join(j))
		must.Do(t, errOf2(w.Provision.Confirm(t.Context(), j.id())))
	}

	key, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: first.ID(), SuccessorPublicKey: key.PublicKey()})
	must.Do(t, err)

	rebuilt := newUpgradedJoiner(key, "web1", "eu-west")
	pass(silence-time.Minute, alive)
	wantKind(t, "too early", join(rebuilt), fault.Unavailable, "silent for 5m")
	pass(time.Minute, alive)
	wantKind(t, "a node that reports", join(newUpgradedJoiner(key, "web2", "eu-west")), fault.Unavailable, "silent")
	wantKind(t, "another key", join(newUpgradedJoiner(other, "web1", "eu-west")), fault.Conflict, "its own nodes")
	wantKind(t, "another region", join(newUpgradedJoiner(key, "web1", "us-east")), fault.Conflict, "own region")
	wantKind(t, "a role that the key does not grant",
		join(newUpgradedJoiner(key, "web1", "eu-west", iapmeshv1.Role_ROLE_CONTROL)), fault.Denied, "grants")
	if s := w.node(dead).State; s != keyring.NodeActive {
		t.Fatalf("state of the old node after the rejected joins = %s, want active", s)
	}

	must.Do(t, join(rebuilt))
	must.Do(t, join(rebuilt)) // a retry after a lost response succeeds
	if w.node(dead).State != keyring.NodeLeft || w.node(alive).State != keyring.NodeActive ||
		w.view().Keyring.NodeNamed("web1").ID != rebuilt.id() {
		t.Errorf("states: old node %s, new node %s, other node %s; want the old node left, the new node named web1, and the other node active",
			w.node(dead).State, w.node(rebuilt).State, w.node(alive).State)
	}
	for _, k := range w.view().Keyring.SigningKeysOf(dead.id()) {
		if k.State == keyring.SigningActive || k.State == keyring.SigningAnnounced {
			t.Errorf("a session key of the replaced node is %s, want it unable to sign", k.State)
		}
	}

	records := w.auditLog.with(audit.KindAdmin, "action", "node.left")
	if len(records) != 1 || records[0].Detail["reason"] != "replaced by node "+rebuilt.id() {
		t.Errorf("node.left audit records = %v, want one whose reason names the replacement", records)
	}
}

func TestIssueKeyRejectsOutOfRangeReplaceAfter(t *testing.T) {
	t.Parallel()
	w := start(t)
	for _, d := range []time.Duration{-time.Hour, time.Second, 8 * 24 * time.Hour} {
		_, _, err := w.Provision.IssueKey(t.Context(), "admin/ana", &iapmeshv1.IssueKeyRequest{
			PublicKey: public(newKey(t)), Name: "fleet", Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY},
			ReplaceAfter: durationpb.New(d)})
		wantKind(t, d.String(), err, fault.Invalid, "replace_after")
	}
}
