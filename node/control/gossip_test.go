package control_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// ring returns the gossip keys that the node can decrypt now, or nil if it cannot decrypt them.
func (w *fixture) ring(j *joiner) [][]byte {
	w.t.Helper()
	return w.ringIn(w.view(), j)
}

func (w *fixture) ringIn(v *state.View, j *joiner) [][]byte {
	w.t.Helper()
	member := seal.Member{Node: j.id(), Key: j.sealing}
	secret, err := member.Open(v.Keyring, keyring.GroupGossip, keyring.SecretGossipRing)
	if fault.Is(err, fault.Denied) {
		return nil
	}
	must.Do(w.t, err)
	keys, err := keyring.ParseRing(secret)
	must.Do(w.t, err)
	return keys
}

// eventuallyPhase waits until the ring is in the given phase with the given number of keys, and returns the
// keys. Nodes report in the meantime only if report is set. They never acknowledge the awaited phase
// itself, so the ring stays in it.
func (w *fixture) eventuallyPhase(j *joiner, phase keyring.RingPhase, keys int, report bool) (ring [][]byte) {
	w.t.Helper()
	waittest.Eventually(w.t, "phase "+string(phase), func() bool {
		v := w.view()
		ring = w.ringIn(v, j)
		if v.Keyring.GossipRing.Phase == phase && len(ring) == keys {
			return true
		}
		if report {
			w.allNodesReportOf(v)
		}
		return false
	})
	return ring
}

// A revoked node knows the gossip key. The other nodes must stop using that key, and must be able to
// decrypt each other's gossip at every step.
func TestGossipKeyRotatesInPhasesAfterRevocation(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.clock.advance(time.Minute) // after this, the leader can tell which nodes are silent
	gone, stays := w.joined(w.boot, "web-1", "eu-west"), w.joined(w.boot, "web-2", "us-east")
	known := w.ring(gone)
	if len(known) != 1 || !bytes.Equal(known[0], w.ring(stays)[0]) {
		t.Fatal("the two nodes do not share a ring with a single key, want the same key")
	}

	w.allNodesReport()
	must.Do(t, errOf3(w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "web-1"})))
	waittest.Eventually(w.t, "the revoked node can no longer open the gossip group", func() bool { return !w.opens(gone, keyring.GroupGossip) })
	install := w.eventuallyPhase(stays, keyring.RingInstall, 2, false)
	if !bytes.Equal(install[0], known[0]) || w.ring(gone) != nil {
		t.Error("install phase: want the old key still first in the ring, and the revoked node unable to decrypt the ring")
	}

	late := w.joined(w.boot, "web-3", "eu-west")
	if got := w.ring(late); len(got) != 2 || !bytes.Equal(got[0], install[0]) ||
		!bytes.Equal(got[1], install[1]) {
		t.Error("a node that joined during the rotation has a different ring, want the same two keys")
	}

	use := w.eventuallyPhase(stays, keyring.RingUse, 2, true)
	if !bytes.Equal(use[0], install[1]) || !bytes.Equal(use[1], install[0]) {
		t.Error("use phase: want the new key first in the ring and the old key second")
	}
	if stableSince := w.eventuallyPhase(stays, keyring.RingStable, 1, true); !bytes.Equal(stableSince[0],
		install[1]) {
		t.Error("stable phase: want only the new key in the ring")
	}

	for _, action := range []string{"gossip.use", "gossip.remove", "group.remove-members"} {
		waittest.Eventually(w.t, "the record of "+action,
			func() bool { return len(w.auditLog.with(audit.KindRotation, "action", action)) > 0 })
	}
}

// A node is revoked in the middle of a rotation, when some nodes already use the new key, which the revoked
// node also knows. Both keys must be replaced without cutting any node off.
func TestRevocationDuringGossipRotationReplacesBothKeys(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.clock.advance(time.Minute)
	gone, stays := w.joined(w.boot, "web-1", "eu-west"), w.joined(w.boot, "web-2", "us-east")
	w.allNodesReport()

	must.Do(t, errOf2(w.Secrets.RotateGossipKey(t.Context(), "admin/ana", false)))
	install := w.eventuallyPhase(stays, keyring.RingInstall, 2, false)
	w.eventuallyPhase(stays, keyring.RingUse, 2, true)
	known := w.ring(gone)

	must.Do(t, errOf3(w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "web-1"})))
	three := w.eventuallyPhase(stays, keyring.RingInstall, 3, false)
	if !bytes.Equal(three[0], install[1]) || !bytes.Equal(three[1], install[0]) || w.ring(gone) != nil {
		t.Error("install phase: want the key in use first, the previous key second, and the revoked node unable to decrypt the ring")
	}

	last := w.eventuallyPhase(stays, keyring.RingStable, 1, true)
	if !bytes.Equal(last[0], three[2]) {
		t.Error("stable phase: want only the newest key in the ring")
	}
	for _, k := range known {
		if bytes.Equal(k, last[0]) {
			t.Error("the final gossip key is one that the revoked node knows, want a new key")
		}
	}
}

func TestGossipRotationWaitsOnlyForLiveNodes(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.clock.advance(time.Minute)
	live, silent := w.joined(w.boot, "web-1", "eu-west"), w.joined(w.boot, "web-2", "us-east")
	before := w.view().Revision
	w.allNodesReport(silent)

	at, err := w.Secrets.RotateGossipKey(t.Context(), "admin/ana", false)
	must.Do(t, err)
	if !after(at, before) {
		t.Fatalf("RotateGossipKey returned revision %s, want one after %v", at, before)
	}

	_, err = w.Secrets.RotateGossipKey(t.Context(), "admin/ana", false)
	wantKind(t, "a second one meanwhile", err, fault.Conflict, "phase install")
	w.allNodesReport(live, silent) // only the first node acknowledges the ring; web-1 is live and has not
	w.settled()
	if phase := w.view().Keyring.GossipRing.Phase; phase != keyring.RingInstall {
		t.Fatalf("ring phase = %s, want install while a live node has not acknowledged it", phase)
	}

	waittest.Eventually(w.t, "the rotation has finished without the silent node", func() bool {
		w.allNodesReport(silent)
		return w.view().Keyring.GossipRing.Phase == keyring.RingStable
	})
}

func TestGossipKeyRotatesOnSchedule(t *testing.T) {
	t.Parallel()
	w := start(t)
	first := w.ring(w.firstNode)[0]
	w.clock.advance(23 * time.Hour)
	w.settled()
	if got := w.ring(w.firstNode); len(got) != 1 {
		t.Fatalf("the ring has %d keys before the rotation is due, want 1", len(got))
	}

	w.clock.advance(time.Hour)
	waittest.Eventually(w.t, "the ring has only a new key", func() bool {
		w.allNodesReport()
		got := w.ring(w.firstNode)
		return len(got) == 1 && !bytes.Equal(got[0], first)
	})
}
