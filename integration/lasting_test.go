package integration_test

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// Users sign in once a day: their session is renewed in any region while they work, and the identity
// provider is consulted at least every hour. When the provider refuses, the session ends everywhere.
func TestSessionIsRenewedUntilProviderRefuses(t *testing.T) {
	t.Parallel()
	// The three proxies renew at nearly the same time. None may make the leader use a refresh token twice.
	mesh := nodetest.Start(t, "eu-west")
	regions := []*nodetest.Region{mesh.In("eu-west"), mesh.AddNode("us-east", "proxy"), mesh.AddNode("ap-south", "proxy")}
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	bob := mesh.In("us-east").SignIn("bob@example.com")
	mesh.Eventually("the leader lists both users as signed in", func() bool {
		return slices.Equal(mesh.SignedIn(), []string{"ana@example.com", "bob@example.com"})
	})

	for _, r := range regions {
		r.EventuallyServes(ana)
		r.EventuallyServes(bob)
	}

	// Go well beyond session.recheck plus session.offline, because Bob may stay listed until then.
	for hour := range 7 {
		mesh.Drift(50 * time.Minute)
		for _, r := range regions {
			r.Serves(ana, http.StatusOK)
		}
		if hour == 2 {
			mesh.DisableAccount("bob@example.com")
		}
	}

	if n := mesh.ReusedRefreshTokens(); n != 0 {
		t.Errorf("%d refresh tokens were used twice, want none", n)
	}
	for _, r := range regions {
		r.Serves(ana, http.StatusOK)
		r.Serves(bob, http.StatusUnauthorized)
	}
	if users := mesh.SignedIn(); !slices.Equal(users, []string{"ana@example.com"}) {
		t.Errorf("signed-in users after Bob's account was disabled = %q, want only Ana", users)
	}
}
