package meshpages

import (
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestHealthyMeshWithoutUsableKeysHasPlainHeadings(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 3)

	for target, want := range map[string]string{"/keys": "Provisioning keys", "/keys/setup": "setup",
		"/session-keys": "Session keys", "/nodes": "Nodes", "/nodes/ctl-1": "ctl-1"} {
		if s, _ := m.page(target); s.Heading != want {
			t.Errorf("heading of %s = %q, want %q", target, s.Heading, want)
		}
	}
	m.shows("/keys", "setup k-setup used up control proxy aggregator any 3 of 3 times")
	m.shows("/keys/setup", "setup used up", "This key has never been rotated. No rotation is scheduled.")
}

func TestKeyPageShowsNodesByRegion(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 200)
	m.silent["n-edge-200"] = m.now.Add(-time.Hour)
	m.nodes["n-edge-006"].State = keyring.NodeRevoked

	m.shows("/keys/edge", "ap-south 64 of 64 responding 1 removed or revoked eu-west 66 of 66 responding "+
		"us-east 65 of 66 responding", "sessions issued edge-200 us-east no response for 60 minutes this key 0",
		"1 to 50 of 197")
	m.shows("/keys/edge?region=ap-south&skip=50", "edge-006 ap-south revoked this key 0 51 to 65 of 65")

	m.noLeader = true
	m.shows("/keys/edge", "us-east 66 nodes, status unknown", "edge-009 ap-south unknown this key unknown")
	m.omits("/keys/edge", "responding")
}

func TestKeyPageListsRotations(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 5)
	newest := m.keys["k-edge"]
	for i := range 8 {
		newest = m.rotate(newest.ID, fmt.Sprintf("k-%d", i), 2)
	}
	newest.RotateEvery, newest.Rotator = 72*time.Hour, "n-ctl-1"

	m.shows("/keys/edge", "ctl-1 rotates the key every 3 days. The next rotation is due on 7 January, 12:00 UTC.",
		"k-7 this key active today, 12:00 UTC by ana@example.com", "k-3 retiring", "Show all 9 keys",
		"edge-004 eu-west in sync k-edge")
	m.omits("/keys/edge", "k-2")
	m.shows("/keys/edge?rotations=all", "k-2 retiring", "k-edge retiring")
	m.shows("/keys/k-0", "k-0 this key retiring", "Rotation: 2 of 2 nodes are bound to a newer key")

	newest.State = keyring.KeySuspended // as after a restore
	m.shows("/keys/edge", "Rotation is paused while the key is suspended.")
}

func TestKeyPageShowsRotationBeforeNewKeyTakesOver(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 5)
	k := m.keys["k-edge"]
	k.RotateEvery, k.Rotator = 72*time.Hour, "n-ctl-1"
	m.omits("/keys/edge", "Rotation:")

	k.RotateRequested = true
	m.shows("/keys/edge", "Rotation: waiting for ctl-1 to generate and store the new key")

	next := m.addKey("k-next", "edge", keyring.RoleProxy)
	next.Predecessor, next.State, next.NeedsApproval = k.ID, keyring.KeyPending, true
	m.shows("/keys/edge", "Rotation: the new key is awaiting approval", "k-next awaiting approval")
}

func TestKeyPageShowsRotationProgress(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 200)
	next := m.rotate("k-edge", "k-next", 100)

	for target, key := range map[string]string{"/keys/k-edge": "a newer key", "/keys/edge": "this key"} {
		m.shows(target, "Rotation: 100 of 197 nodes are bound to "+key,
			"ap-south 65 of 65 eu-west 35 of 66 us-east 0 of 66 edge-109 eu-west Waiting",
			"85 more nodes have not finished.")
	}

	next.State = keyring.KeySuspended
	m.shows("/keys/k-edge", "Nodes do not move to the new key while it is suspended.")
	m.omits("/keys/k-edge", "Waiting")

	next.State = keyring.KeyActive
	m.rotate("k-edge", "k-next", 97)
	m.shows("/keys/edge", "Rotation: 197 of 197 nodes")
	m.now = m.now.Add(2 * time.Hour)
	m.omits("/keys/edge", "Rotation:")
}

func TestKeyPageShowsRevocationProgress(t *testing.T) {
	t.Parallel()
	revoked := func(t *testing.T) *fakeMesh {
		m := newFakeMesh(t, 200)
		m.revoke("k-edge", 190)
		m.applied["n-ctl-2"] = revision.Revision{Epoch: 1, Index: 96} // lacks only the cascade's last commit
		m.applied["n-ctl-3"], m.silent["n-ctl-3"] = revision.Revision{Epoch: 1, Index: 80}, m.now.Add(-time.Minute)
		return m
	}
	const nodes = "Of this key's nodes, 190 are quarantined and 7 are still trusted."

	revoked(t).shows("/keys/edge", "edge revoked It was for", "The revocation is in force on 8 of 10 nodes",
		"ctl-3 ap-south No response for 60 seconds", "ctl-2 us-east Waiting", nodes)

	for name, change := range map[string]func(*fakeMesh){
		"without a leader":   func(m *fakeMesh) { m.noLeader = true },
		"after a restore":    func(m *fakeMesh) { m.revision.Epoch++ },
		"without a revision": func(m *fakeMesh) { m.keys["k-edge"].CascadeRevision = revision.Revision{} },
		"two days later":     func(m *fakeMesh) { m.now = m.now.Add(48 * time.Hour) },
	} {
		t.Run(name, func(t *testing.T) {
			m := revoked(t)
			change(m)
			m.shows("/keys/edge", nodes)
			m.omits("/keys/edge", "in force on")
		})
	}
}

func TestRevocationProgressExcludesExpiredPrivateNodes(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 4)
	m.revoke("k-setup", 0)
	key, absent := m.keys["k-edge"], m.nodes["n-edge-004"]
	key.Private, key.LeaveAfter = true, 30*24*time.Hour
	absent.Private, absent.State = true, keyring.NodeExpired

	m.shows("/keys/setup", "The revocation is in force on 3 of 3 nodes")
}
