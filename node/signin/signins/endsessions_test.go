package signins_test

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

func TestEndSessionsRevokesReportedSessionsAndUsers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		laptop, _ := c.signInAt(ana, true, "s1")
		phone, _ := c.signInAt(ana, true, "s2")
		tablet, _ := c.signInAt(ana, true, "")
		c.signInAt("okta/bob", true, "s3")
		c.elect(1) // the new leader has to load the sign-ins from the store

		for _, tc := range []struct {
			name string
			who  signins.Who
			want []string
			kind fault.Kind // 0: no error
		}{
			{"a session", signins.Who{Session: "s1"}, []string{laptop}, 0},
			{"it again", signins.Who{Session: "s1"}, nil, 0},
			{"another's session of this name", signins.Who{Session: "s4", Subject: "okta/bob"}, nil, 0},
			{"a session of this name that another user has", signins.Who{Session: "s2", Subject: "okta/bob"}, nil, 0},
			{"a session and its user", signins.Who{Session: "s2", Subject: ana}, []string{phone, tablet}, 0},
			{"an address", signins.Who{Email: "Bob@Example.com"}, []string{"okta/bob"}, 0},
			{"an address that nobody has", signins.Who{Email: "eve@example.com"}, nil, 0},
			{"a user who is not known", signins.Who{Subject: "okta/eve"}, []string{"okta/eve"}, 0},
			{"nobody", signins.Who{}, nil, fault.Invalid},
			{"a user of another provider", signins.Who{Subject: "entra/ana"}, nil, fault.Invalid},
		} {
			c.revoked = nil
			err := c.currentLeader().EndSessions(t.Context(), "okta", tc.who, "signed out")
			slices.Sort(c.revoked)
			slices.Sort(tc.want)
			if !slices.Equal(c.revoked, tc.want) || err != nil && !fault.Is(err, tc.kind) || (err != nil) != (tc.kind != 0) {
				t.Errorf("%s: EndSessions revoked %q, want %q; got error %v, want kind %v (0 means no error)",
					tc.name, c.revoked, tc.want, err, tc.kind)
			}
		}
	})
}

// If a script at the provider disables every user by mistake, the mesh stops revoking and warns the
// administrators.
func TestProviderInitiatedSignOutsAreRateLimited(t *testing.T) {
	t.Parallel()
	for users, want := range map[int]int{30: 20, 400: 40} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			for i := range users {
				c.signIn(fmt.Sprint("okta/user-", i), true)
			}

			end := func() (ended int) {
				for i := range users {
					err := c.currentLeader().EndSessions(t.Context(), "okta", signins.Who{Subject: fmt.Sprint("okta/user-", i)}, "x")
					switch {
					case err == nil && !slices.Contains(c.revoked[:len(c.revoked)-1], fmt.Sprint("okta/user-", i)):
						ended++
					case err != nil && !fault.Is(err, fault.Exhausted):
						t.Fatal(err)
					}
				}
				return ended
			}

			if ended := end(); ended != want {
				t.Errorf("%d users: the provider ended the sessions of %d, want %d", users, ended, want)
			}
			if w := c.currentLeader().Warnings(); len(w) != 1 || !strings.Contains(w[0].Text, "okta reported so many") {
				t.Errorf("warnings = %v, want one with \"okta reported so many\"", w)
			}
			if err := c.currentLeader().EndSessions(t.Context(), "entra", signins.Who{Subject: "entra/ana"}, "x"); err != nil {
				t.Errorf("EndSessions for another provider: got error %v, want none", err)
			}

			time.Sleep(10 * time.Minute)
			if ended, w := end(), c.currentLeader().Warnings(); ended < min(10, users-want) || users == 30 && len(w) != 0 {
				t.Errorf("10 minutes later: sessions of %d more users ended, warnings %v; want at least 10, and no warning once all have ended",
					ended, w)
			}
		})
	}
}

func TestProviderSignOutLimitCountsEachUserOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		for i := range 40 {
			session := fmt.Sprint("s", i)
			c.signInAt("okta/eve", true, session)
			if err := c.currentLeader().EndSessions(t.Context(), "okta", signins.Who{Session: session}, "x"); err != nil {
				t.Fatalf("sign-out %d of the same user: got error %v, want none", i, err)
			}
		}
	})
}

func TestNewLeaderLoadsSignInsOnceForConcurrentCalls(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.signInAt(ana, true, "s1")
		c.elect(1)
		c.scanLatency, c.scanCount = time.Second, 0

		var all sync.WaitGroup
		for range 10 {
			all.Go(func() {
				if err := c.currentLeader().EndSessions(t.Context(), "okta", signins.Who{Session: "s2"}, "x"); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()

		if c.scanCount != 2 { // once for the directory, and once for the sweep
			t.Errorf("full scans of the sign-ins = %d, want 2", c.scanCount)
		}
	})
}

func TestBelongElsewhereDetectsProviderSessionsOfOtherBrowsers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.signInAt(ana, false, "laptop")
		c.signInAt(ana, false, "phone")
		c.signInAt("okta/bob", false, "bob")
		c.elect(1)

		for named, want := range map[string]bool{"console": false, "laptop": false, "phone": true, "bob": true} {
			got, err := c.currentLeader().BelongElsewhere(t.Context(), "okta", []string{"unknown", named}, "laptop")
			if err != nil || got != want {
				t.Errorf("BelongElsewhere for the provider session %s = %t, error %v; want %t", named, got, err, want)
			}
		}
	})
}
