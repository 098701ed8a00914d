package signins_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestOnlyTimeoutsOfSeveralUsersPauseProviderChecks(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		failure error
		users   int // the number of users whose checks fail
		paused  bool
	}{
		"errors for many users":   {fault.New(fault.Unavailable, "it answers 500"), 5, false},
		"no answer for one user":  {signins.ErrNoAnswer, 1, false},
		"no answer for two users": {signins.ErrNoAnswer, 2, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				disabled, secret := c.signIn("okta/disabled", true)
				secrets := map[string]string{}
				for i := range tc.users {
					id, secret := c.signIn(fmt.Sprint("okta/", i), true)
					secrets[id] = secret
				}

				time.Sleep(40 * time.Minute)
				c.providerError = tc.failure
				for range 2 {
					for id, secret := range secrets {
						if got, err := c.currentLeader().Renew(t.Context(), id, host, secret); err != nil || !got.Unchecked {
							t.Fatalf("Renew while the provider fails = %v, error %v; want an unchecked renewal", got, err)
						}
					}
				}
				if c.calls != tc.users || len(c.currentLeader().Warnings()) != 1 {
					t.Errorf("%d calls to the provider, warnings %v; want %d calls and one warning",
						c.calls, c.currentLeader().Warnings(), tc.users)
				}

				c.providerError = fault.New(fault.Unauthenticated, "invalid_grant")
				_, err := c.currentLeader().Renew(t.Context(), disabled, host, secret)
				if errors.Is(err, signins.ErrOver) == tc.paused {
					t.Errorf("Renew of the disabled user: got error %v, want ErrOver unless checks are paused (paused: %v)",
						err, tc.paused)
				}

				time.Sleep(time.Minute)
				if left := c.currentLeader().Warnings(); len(left) > 0 {
					t.Errorf("warnings a minute after the last failure = %v, want none", left)
				}
			})
		})
	}
}

func TestOldGroupsAreKeptUntilRecheckIfFetchFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.groups = []string{"okta/finance"}
		id, secret := c.signIn(ana, true)
		renew := func(after time.Duration) (*iapmeshv1.RenewSessionResponse, error) {
			time.Sleep(after)
			return c.currentLeader().Renew(t.Context(), id, host, secret)
		}

		first, _ := renew(40 * time.Minute)
		c.interrupted = true
		if got, err := renew(40 * time.Minute); err != nil || !proto.Equal(got, first) {
			t.Errorf("Renew within session.recheck = %v, error %v; want the previous response %v", got, err, first)
		}
		if got, err := renew(30 * time.Minute); !errors.Is(err, signins.ErrAskBrowser) || got != nil {
			t.Errorf("Renew after session.recheck = %v, error %v; want ErrAskBrowser", got, err)
		}

		c.interrupted = false
		if got, err := renew(time.Minute); err != nil || !slices.Equal(got.Identity.Groups, c.groups) {
			t.Errorf("Renew once the groups can be fetched again = %v, error %v; want the current groups", got, err)
		}
	})
}
