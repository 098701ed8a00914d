package state_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

func TestRevocationsFromNewerViewApplyUntilLocalStoreCatchesUp(t *testing.T) {
	t.Parallel()
	behind, ahead := newTestSource(t), newTestSource(t)
	proxy, younger := node(1, "eu"), node(2, "eu")
	key := &keyring.Key{ID: "pk-1", PublicKey: public(3), State: keyring.KeyActive}
	for _, s := range []*testSource{behind, ahead} {
		s.send(true, state.PutMesh(mesh), state.PutNode(proxy), state.PutKey(key))
	}

	quarantined, suspended := *proxy, *key
	quarantined.State, suspended.State = keyring.NodeQuarantined, keyring.KeySuspended
	newer := ahead.send(false, state.PutNode(&quarantined), state.PutKey(&suspended), state.PutNode(younger))
	behind.source.AdoptRevocations(newer)

	k := behind.source.Load().Keyring
	if k.Nodes[proxy.ID].Trusted() || k.Keys[key.ID].State != keyring.KeySuspended {
		t.Errorf("node state %s, key state %s; want the node untrusted and the key suspended",
			k.Nodes[proxy.ID].State, k.Keys[key.ID].State)
	}
	if k.Nodes[younger.ID] != nil || !behind.source.InForce().Before(newer.Revision) {
		t.Error("the source has adopted or acknowledged more than the revocations")
	}

	behind.send(false, state.PutNode(&quarantined))
	behind.send(false, state.PutNode(proxy))
	behind.source.AdoptRevocations(newer)
	if !behind.source.Load().Keyring.Nodes[proxy.ID].Trusted() {
		t.Error("the node is still untrusted after its release, want the outdated view ignored")
	}
}

func TestAdoptedRevocationOfAdministratorSurvivesOlderView(t *testing.T) {
	t.Parallel()
	behind, ahead := newTestSource(t), newTestSource(t)
	admin := keyring.Admin{ID: "ad-1", Name: "ana", Role: keyring.Owner, PublicKey: public(3)}
	for _, s := range []*testSource{behind, ahead} {
		s.send(true, state.PutMesh(mesh), state.PutAdmin(&admin))
	}

	older := ahead.send(false, state.PutNode(node(1, "eu")))
	admin.RevokedAt = time.Unix(1_800_000_000, 0)
	behind.source.AdoptRevocations(ahead.send(false, state.PutAdmin(&admin)))
	behind.source.AdoptRevocations(older)

	if behind.source.Load().Keyring.Admins[admin.ID].RevokedAt.IsZero() {
		t.Error("the administrator is not revoked after an older view was adopted, want the revocation kept")
	}
}
