package control_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// An attacker can add thousands of nodes with a leaked key. That must not prevent the key from being
// revoked.
func TestKeyAndUserCanBeRevokedInMeshWithThousandsOfNodes(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	w := newFixture(t)
	// The leader cannot keep the recipient groups of so large a mesh up to date, so a long tick stops it from
	// trying constantly.
	w.configure(func(c *control.Config) { c.Tick = time.Hour })

	sealing, err := seal.GenerateSealingKey()
	must.Do(t, err)
	for first := 0; first < 7500; first += 100 {
		var puts []store.Entry
		for i := first; i < first+100; i++ {
			n := &keyring.Node{
				ID: fmt.Sprintf("n-%016d", i), Name: fmt.Sprintf("%s%05d", strings.Repeat("a", 58), i),
				Region: strings.Repeat("r", 63), Roles: []keyring.Role{keyring.RoleAggregator},
				PublicKey: public(newKey(t)), SealingPublicKey: sealing.PublicKey(), State: keyring.NodeActive,
				EnrolledAt: w.clock.now(), StateSince: w.clock.now(),
			}
			puts = append(puts, state.PutNode(n))
		}
		_, err := w.engine.Store.Commit(t.Context(), store.Txn{Puts: puts})
		must.Do(t, err)
	}

	w.start()
	secret := w.issue(nil)
	must.Do(t, errOf4(w.Provision.RevokeKey(t.Context(), "admin/ana", &iapmeshv1.RevokeKeyRequest{Key: secret.ID()})))
	_, _, err = w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: "dev/eve", Block: true})
	must.Do(t, err)

	if w.key(secret.ID()).State != keyring.KeyRevoked || w.view().Keyring.BlockOf(withSubject("dev/eve")) == nil {
		t.Error("the key is not revoked or dev/eve is not blocked, want both")
	}
}
