package signins_test

import (
	"crypto/rand"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Allocations drive the CPU time that a leader with many users needs before it serves. The test is not
// parallel, because allocations are counted for the whole process.
func TestNewLeaderStartupStaysWithinPerUserAllocationBudget(t *testing.T) {
	const users = 500
	c, now := newCluster(t), state.Stamp(time.Now())
	for i := range users {
		who := &iapmeshv1.UserIdentity{Subject: fmt.Sprint("okta/u", i), Email: fmt.Sprint(i, "@example.com")}
		for team := range 10 {
			who.Groups = append(who.Groups, fmt.Sprint("okta/team-", team))
		}
		err := c.currentLeader().Keep(t.Context(), c.proxy, &iapmeshv1.SignIn{SessionId: rand.Text(), Identity: who,
			RenewalKey: rand.Text(), RefreshToken: rand.Text(), ProviderSession: rand.Text(),
			Revision: state.RevisionProto(c.view.Revision), SignedInAt: now, CheckedAt: now})
		if err != nil {
			t.Fatal(err)
		}
	}

	// AllocsPerRun warms up with node 1 and measures node 2. In the second round, both have their directories.
	for _, round := range []struct {
		name  string
		limit float64
	}{{"startup", 50}, {"failover", 12}} {
		node := 0
		perUser := testing.AllocsPerRun(1, func() {
			node++
			c.elect(node)
			if found, err := c.currentLeader().Users(t.Context(), "okta", "7@example.com"); len(found) != 1 {
				t.Errorf("Users = %v, error %v; want 1 user", found, err)
			}
		}) / users

		t.Logf("%s: %.1f allocations per user", round.name, perUser)
		if perUser > round.limit {
			t.Errorf("%s: %.1f allocations per user, want at most %.0f", round.name, perUser, round.limit)
		}
	}
}

func TestEndSessionsWaitsUntilUserIndexIsLoaded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.signIn(ana, false)
		c.elect(1)
		c.scanLatency = time.Second
		go c.currentLeader().KnownUsers(t.Context()) // starts to load the directory
		synctest.Wait()

		err := c.currentLeader().EndSessions(t.Context(), "okta", signins.Who{Email: "ana@example.com"}, "left")
		if err != nil || !slices.Contains(c.revoked, ana) {
			t.Errorf("EndSessions revoked %v with error %v, want ana revoked", c.revoked, err)
		}
	})
}
