package signins_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/state"
)

func (c *cluster) asksToReauthenticate(id string) bool {
	name := offline.Refusal("okta", id, time.Time{}).Name
	return slices.ContainsFunc(c.cutoffs, func(cutoff offline.Cutoff) bool { return cutoff.Name == name })
}

// A leader can fail after it has revoked a session, and before it has written the cutoff.
func TestSweepWritesMissingCutoffForSignedOutSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		signedOut, _ := c.signIn(ana, true)
		revoked, _ := c.signIn("okta/bob", true)

		at, revocations := revision.Revision{Epoch: 1, Index: 9}, map[string]*keyring.Revocation{}
		for id, lasts := range map[string]time.Duration{signedOut: keyring.SignedOutFor, revoked: keyring.MaxSession} {
			revocations[id] = &keyring.Revocation{Kind: keyring.RevokeSession, Value: id, Revision: at,
				ExpiresAt: time.Now().Add(lasts)}
		}
		c.view = &state.View{Revision: at, Config: c.view.Config, Keyring: keyring.NewSnapshot(at, keyring.Contents{
			Nodes:       c.view.Keyring.Nodes,
			Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSession: revocations},
		})}

		c.mustSweep()

		if c.sessions() != 0 || len(c.cutoffs) != 1 || c.cutoffs[0].Name != signedOut || !c.cutoffs[0].Ended {
			t.Errorf("%d sessions, cutoffs %+v; want no session and only a cutoff for %s", c.sessions(), c.cutoffs, signedOut)
		}
	})
}

func TestNoReauthenticationIfOldLeaderMayHaveUsedRefreshToken(t *testing.T) {
	t.Parallel()
	for electedAfter, want := range map[time.Duration]bool{time.Minute: true, untilRecheck: false} {
		synctest.Test(t, func(t *testing.T) {
			c := dexCluster{newCluster(t)}
			in := c.deliver(c.exchange(ana))
			time.Sleep(electedAfter)
			clear(c.valid)
			c.elect(1)

			time.Sleep(untilRecheck)
			c.wantEnded(in)
			if got := c.asksToReauthenticate(in.SessionId); got != want {
				t.Errorf("election after %s: reauthentication requested = %t, want %t", electedAfter, got, want)
			}
		})
	}
}
