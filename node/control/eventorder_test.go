package control_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestRevocationReplacesKeysWithFutureTimestamps(t *testing.T) {
	t.Parallel()
	for _, ahead := range []time.Duration{0, 30 * time.Second, 3 * time.Hour} {
		t.Run(ahead.String(), func(t *testing.T) {
			t.Parallel()
			w := start(t)
			j := w.joined(w.boot, "web-1", "eu-west")
			known := w.view().Keyring.ActiveAssertionKey("eu-west", "").KID
			w.leaves(j)
			w.outlastDeparture(j)
			w.settled()

			// An earlier leader made both keys, and its clock was ahead.
			group, assertion := *w.view().Keyring.Groups[keyring.GroupProxies], *w.view().Keyring.SigningKeys[known]
			group.RotatedAt, assertion.AnnouncedAt = w.clock.now().Add(ahead), w.clock.now().Add(ahead)
			w.commit(store.Txn{Puts: []store.Entry{state.PutRecipientGroup(&group), state.PutSigningKey(&assertion)}})

			w.revokeNode(j)
			version := func() uint32 { return w.view().Keyring.Groups[keyring.GroupProxies].Version }
			waittest.Eventually(w.t, "the proxies' group has a new key", func() bool { return version() > group.Version })
			w.settled()
			if version() != group.Version+1 {
				t.Errorf("group version = %d, was %d; want exactly one rotation", version(), group.Version)
			}
			if w.view().Keyring.SigningKeys[known].Verifies() {
				t.Error("the assertion key that the node knew is still valid")
			}
		})
	}
}

// A provisioning key keeps the time of its first revocation, which in this test is before the node leaves.
func TestRevokingKeyAgainWithQuarantineEndsDepartureGracePeriod(t *testing.T) {
	t.Parallel()
	for name, wait := range map[string]func(*fixture, *joiner){
		"before the rotation": func(*fixture, *joiner) {},
		"after the rotation":  (*fixture).outlastDeparture,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := start(t)
			key := w.issue(nil)
			thief := w.joined(key, "thief", "eu-west")
			w.revokeKey(key.ID(), iapmeshv1.Cascade_CASCADE_KEEP)
			w.pass(time.Minute)
			w.leaves(thief)
			wait(w, thief)

			w.revokeKey(key.ID(), iapmeshv1.Cascade_CASCADE_QUARANTINE)
			w.awaitRemoval(thief)
			waittest.Eventually(w.t, "the earlier secrets are deleted, which ends the grace period", func() bool { return !w.hasEarlierSecrets() })
		})
	}
}
