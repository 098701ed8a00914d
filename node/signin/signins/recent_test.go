package signins_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

func (c *cluster) mustSweep() {
	c.t.Helper()
	if err := c.currentLeader().Sweep(c.t.Context()); err != nil {
		c.t.Fatal(err)
	}
}

func TestProviderDeactivationRevokesUserWithoutActiveSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, ctx := newCluster(t), t.Context()
		check := func(name string, err error, want ...string) {
			t.Helper()
			if err != nil || !slices.Equal(c.revoked, want) {
				t.Errorf("%s: revoked %v with error %v, want %v and no error", name, c.revoked, err, want)
			}
			c.revoked = nil
		}
		renamed := c.pendingSignIn("ana", "")
		renamed.Identity.Email = "new@example.com"
		c.deliver(c.pendingSignIn("ana", ""), renamed, c.pendingSignIn("bob", ""))
		time.Sleep(24 * time.Hour)
		c.mustSweep()

		for range 2 {
			s := c.currentLeader()
			check("old address", s.EndLateSignIns(ctx, "okta", "ana@example.com"))
			c.scanCount = 0
			check("address", s.EndLateSignIns(ctx, "okta", "New@example.com"), ana)
			check("subject", s.EndLateSignIns(ctx, "okta", "ana"), ana)
			check("signal", s.EndSessions(ctx, "okta", signins.Who{Email: "new@example.com"}, ""), ana)
			check("one session", s.EndSessions(ctx, "okta", signins.Who{Session: "s", Subject: ana}, ""))
			check("another provider", s.EndLateSignIns(ctx, "entra", "ana", "new@example.com"))
			if c.scanCount != 0 {
				t.Errorf("full scans of the records = %d, want 0", c.scanCount)
			}
			c.elect(1)
		}

		c.mustSweep()
		time.Sleep(signins.KnownFor)
		c.mustSweep()
		check("expired record", c.currentLeader().EndLateSignIns(ctx, "okta", "ana"))
	})
}

func TestBulkDeactivationOfIdleUsersSucceeds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const users = 1010
		c := newCluster(t)
		c.view.Config.DelegatedZones["shop"] = &resource.ZoneEditors{Groups: []string{"email:okta/1005@example.com"}}
		for i := range users {
			in := c.pendingSignIn(fmt.Sprint("user-", i), "")
			in.Identity.Email = fmt.Sprint(i, "@example.com")
			c.deliver(in)
		}
		time.Sleep(24 * time.Hour)
		c.mustSweep()

		for i := range users {
			if err := c.currentLeader().EndLateSignIns(t.Context(), "okta", fmt.Sprint("user-", i)); err != nil {
				t.Fatal(err)
			}
		}
		if len(c.revoked) != 1001 || c.revoked[1000] != "okta/user-1005" {
			t.Errorf("revocations = %d, want 1001: the limit of 1000 plus the zone editor", len(c.revoked))
		}
		if err := c.currentLeader().EndSessions(t.Context(), "okta", signins.Who{Subject: ana}, ""); err != nil {
			t.Errorf("EndSessions after the bulk deactivation: got error %v, want none", err)
		}
	})
}
