package signins_test

import (
	"context"
	"errors"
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

// rateLimited is a 429 response from a provider. Its value is the Retry-After duration.
type rateLimited time.Duration

func (rateLimited) Error() string               { return "429" }
func (r rateLimited) RetryAfter() time.Duration { return time.Duration(r) }

type renewalCookie struct{ id, secret string }

func (c *cluster) signInUsers(name string, count int) []renewalCookie {
	users := make([]renewalCookie, count)
	for i := range users {
		users[i].id, users[i].secret = c.signIn(fmt.Sprint("okta/", name, i), true)
	}
	return users
}

// renewAtRate renews each session once, with the deadline that a proxy uses, and returns how many renewals
// were unchecked. Every renewal must succeed.
func (c *cluster) renewAtRate(users []renewalCookie, perSecond int) (unchecked int) {
	var all sync.WaitGroup
	var mu sync.Mutex
	began := time.Now()
	for i, u := range users {
		<-time.After(time.Until(began.Add(time.Duration(i) * time.Second / time.Duration(perSecond))))
		all.Go(func() {
			ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
			defer cancel()
			got, err := c.currentLeader().Renew(ctx, u.id, host, u.secret)

			mu.Lock()
			defer mu.Unlock()
			if err != nil && !c.t.Failed() {
				c.t.Errorf("renewal %d: %v", i, err)
			}
			if got.GetUnchecked() {
				unchecked++
			}
		})
	}
	all.Wait()
	return unchecked
}

func (c *cluster) wantCalls(want int) {
	c.t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.calls != want || c.reused != 0 {
		c.t.Errorf("%d calls to the provider, %d with a used refresh token; want %d and 0", c.calls, c.reused, want)
	}
}

func (c *cluster) warnsOf(text string) bool {
	warnings := c.currentLeader().Warnings()
	return len(warnings) == 1 && strings.Contains(warnings[0].Text, text)
}

func TestSlowProviderDoesNotEndSessions(t *testing.T) {
	t.Parallel()
	for takes, delayed := range map[time.Duration]bool{time.Second: false, 40 * time.Second: true} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			c.providerLatency = takes
			users := c.signInUsers("user", 1000)
			time.Sleep(40 * time.Minute)

			for round := range 2 {
				if n := c.renewAtRate(users, 250); n > 0 != delayed || c.warnsOf("is slow") != delayed {
					t.Errorf("provider latency %v: %d unchecked renewals, warnings %v; want unchecked renewals and an \"is slow\" warning: %v",
						takes, n, c.currentLeader().Warnings(), delayed)
				}
				time.Sleep(40 * time.Minute)
				c.wantCalls((round + 1) * len(users))
			}
			if left := c.currentLeader().Warnings(); len(left) > 0 {
				t.Errorf("warnings after all checks finished = %v, want none", left)
			}
		})
	}
}

func TestRenewalReturnsBeforeDeadlineWhenProviderIsSlow(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.providerLatency = 5 * time.Second
		id, secret := c.signIn(ana, true)
		time.Sleep(40 * time.Minute)

		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		if got, err := c.currentLeader().Renew(ctx, id, host, secret); !got.GetUnchecked() {
			t.Errorf("Renew with a slow provider = %v, error %v; want an unchecked renewal", got, err)
		}
		time.Sleep(c.providerLatency)
	})
}

func TestRenewalsDoNotPileUpAtSaturatedProvider(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		workers := make(chan struct{}, 4) // 40 calls a second
		c.intercept = func(string) error {
			workers <- struct{}{}
			time.Sleep(100 * time.Millisecond)
			<-workers
			return nil
		}
		users := c.signInUsers("user", 1500)
		time.Sleep(40 * time.Minute)
		c.renewAtRate(users, 1000)

		for range 30 {
			began := time.Now()
			c.intercept("a sign-in")
			if took := time.Since(began); took > 6*time.Second {
				t.Errorf("a sign-in waited %v for the provider, want at most 6s", took)
			}
		}
		time.Sleep(time.Minute)
		c.wantCalls(len(users))
	})
}

func TestProviderRateLimitPausesChecksWhichResumeOldestFirst(t *testing.T) {
	t.Parallel()
	for header, pause := range map[time.Duration]time.Duration{
		0: 10 * time.Second, 2 * time.Minute: 2 * time.Minute, 24 * time.Hour: 10 * time.Minute,
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			asked := make(chan string, 100)
			c.intercept = func(subject string) error {
				if subject == "okta/user0" {
					return rateLimited(header)
				}
				asked <- subject
				return nil
			}
			oldest := c.signInUsers("oldest", 1)
			time.Sleep(4 * time.Hour)
			users := slices.Concat(c.signInUsers("user", 50), oldest)
			time.Sleep(40 * time.Minute)

			resumeAt := time.Now().Add(pause)
			if n := c.renewAtRate(users, 100); n != len(users) || !c.warnsOf("rate limiting") {
				t.Errorf("%d unchecked renewals, warnings %v; want all %d unchecked and a rate limit warning",
					n, c.currentLeader().Warnings(), len(users))
			}
			if first := <-asked; first != "okta/oldest0" || !time.Now().Equal(resumeAt) {
				t.Errorf("the first check was for %s, %v after the pause ended; want okta/oldest0 without delay",
					first, time.Since(resumeAt))
			}

			time.Sleep(time.Second)
			if len(asked) > 3 {
				t.Errorf("further calls in the first second after the pause = %d, want at most 3", len(asked))
			}

			// A limit that applies to one user does not pause the others again.
			c.renewAtRate(users[:1], 1)
			time.Sleep(15 * time.Second)
			c.wantCalls(50)
		})
	}
}

func TestRenewalsLeaveProviderQuotaForSignIns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		var mu sync.Mutex
		used := map[time.Time]int{}
		c.intercept = func(string) error { // 120 calls in each minute
			mu.Lock()
			defer mu.Unlock()
			window := time.Now().Truncate(time.Minute)
			used[window]++
			if used[window] > 120 {
				return rateLimited(time.Until(window.Add(time.Minute)))
			}
			return nil
		}
		users := c.signInUsers("user", 1500)
		time.Sleep(40 * time.Minute)
		c.renewAtRate(users, 25)

		refused := 0
		for range 200 {
			time.Sleep(6 * time.Second)
			if wait, ok := errors.AsType[rateLimited](c.intercept("a sign-in")); ok && wait.RetryAfter() > 10*time.Second {
				refused++
			}
		}
		if refused > 2 {
			t.Errorf("%d of 200 sign-ins were rate limited for more than 10s, want at most 2", refused)
		}

		time.Sleep(5 * time.Minute)
		if n := c.renewAtRate(users, 100); n > 10 {
			t.Errorf("unchecked sessions at the end = %d, want at most 10", n)
		}
		time.Sleep(time.Hour)
	})
}

// The provider ends a user's sign-in if a refresh token is used twice. A deposed leader hands its new
// tokens over. A killed leader cannot, so the users whose checks were in flight must sign in again.
func TestLeaderChangeEndsOnlySignInsWithChecksInFlight(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		killed bool
		most   int // the most sign-ins that one leader change may end
	}{"deposed": {false, 0}, "killed": {true, 32}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.providerLatency = 2 * time.Second
				ids, secrets := make([]string, 100), make([]string, 100)
				signIn := func(i int) { ids[i], secrets[i] = c.signIn(fmt.Sprint("okta/user-", i), true) }
				for i := range ids {
					signIn(i)
				}

				renewAll := func() (over []int) {
					var all sync.WaitGroup
					var mu sync.Mutex
					for i := range ids {
						all.Go(func() {
							for { // retry at the current leader, as a proxy does
								_, err := c.currentLeader().Renew(t.Context(), ids[i], host, secrets[i])
								if err == nil {
									return
								}
								if !fault.Is(err, fault.Unavailable) {
									mu.Lock()
									defer mu.Unlock()
									over = append(over, i)
									return
								}
								time.Sleep(time.Second)
							}
						})
					}
					all.Wait()
					return over
				}

				for round := range 6 {
					time.Sleep(40 * time.Minute)
					go func() { // in the middle of the first 32 calls
						time.Sleep(time.Second)
						c.mu.Lock()
						c.killed = tc.killed
						c.mu.Unlock()
						c.elect((round + 1) % 3)
					}()
					over := renewAll()

					time.Sleep(time.Minute)
					c.mu.Lock()
					c.killed = false // the killed node has restarted
					c.mu.Unlock()
					renewAll()
					time.Sleep(time.Minute) // the checks outlast the renewals
					over = append(over, renewAll()...)

					if len(over) > tc.most || tc.killed && len(over) == 0 {
						t.Errorf("round %d: %d sign-ins ended, want at most %d, and at least 1 if the leader was killed",
							round, len(over), tc.most)
					}
					for _, i := range over {
						signIn(i)
					}
				}

				if c.reused > 6*tc.most {
					t.Errorf("refresh tokens used twice = %d, want at most %d per round", c.reused, tc.most)
				}
			})
		})
	}
}

func TestRotatedRefreshTokenSurvivesLeaderFailures(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		readOnly             time.Duration
		stepDown, unreadable bool
	}{
		"commits fail for five minutes":       {readOnly: 5 * time.Minute},
		"the leader steps down":               {stepDown: true},
		"it steps down, and userinfo is down": {stepDown: true, unreadable: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				users := c.signInUsers("user", 1)
				time.Sleep(40 * time.Minute)
				c.providerLatency, c.unreadable, c.readOnlyUntil = 40*time.Second, tc.unreadable, time.Now().Add(tc.readOnly)

				c.renewAtRate(users, 1)
				if tc.stepDown {
					c.elect(1)
				}
				time.Sleep(15 * time.Second)
				c.renewAtRate(users, 1)
				c.wantCalls(1)

				time.Sleep(40 * time.Minute)
				c.renewAtRate(users, 1)
				time.Sleep(time.Minute)
				c.wantCalls(2)
			})
		})
	}
}

func TestLateProviderResponseDoesNotRestoreEndedSignIn(t *testing.T) {
	t.Parallel()
	for _, stepDown := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			c.providerLatency = 40 * time.Second
			users := c.signInUsers("user", 1)
			time.Sleep(40 * time.Minute)
			c.renewAtRate(users, 1)

			c.mu.Lock()
			delete(c.records, "sign-in/"+users[0].id)
			c.mu.Unlock()
			if stepDown {
				c.elect(1)
			}
			time.Sleep(time.Minute)

			if _, err := c.currentLeader().Renew(t.Context(), users[0].id, host, users[0].secret); !errors.Is(err, signins.ErrOver) {
				t.Errorf("Renew of the deleted sign-in (leader stepped down: %v): got error %v, want ErrOver", stepDown, err)
			}
		})
	}
}

func TestLostRefreshResponseIsNotRecordedAsEndedByProvider(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.providerLatency = time.Hour
		users := c.signInUsers("user", 1)
		time.Sleep(40 * time.Minute)
		for range 2 {
			c.renewAtRate(users, 1)
			time.Sleep(5 * time.Minute)
		}

		if _, err := c.currentLeader().Renew(t.Context(), users[0].id, host, users[0].secret); !errors.Is(err, signins.ErrOver) {
			t.Errorf("Renew after the provider refused the used token: got error %v, want ErrOver", err)
		}
		if all, err := lastSignIns(t.Context(), c.currentLeader()); err != nil || len(all) != 1 || all[0].ProviderEndedAt != nil {
			t.Errorf("last sign-ins = %v, error %v; want one sign-in without ProviderEndedAt", all, err)
		}
		if c.asksToReauthenticate(users[0].id) {
			t.Error("a cutoff asks the browser to reauthenticate, want none after a lost response")
		}
	})
}

func TestShutdownFinishesRunningChecksAndDropsQueuedChecks(t *testing.T) {
	t.Parallel()
	for takes, want := range map[time.Duration]time.Duration{8 * time.Second: 5 * time.Second, time.Hour: 10 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t)
			c.providerLatency = takes
			users := c.signInUsers("user", 100)
			time.Sleep(40 * time.Minute)
			c.renewAtRate(users, 1000)

			ctx, stop := context.WithCancel(t.Context())
			stop()
			began := time.Now()
			if err := c.currentLeader().Run(ctx); err != nil || time.Since(began).Round(time.Second) != want {
				t.Errorf("Run stopped after %v, want %v and no error; got error %v", time.Since(began), want, err)
			}
			c.wantCalls(32)
		})
	}
}

// BenchmarkRenewals offers 300 renewals a second for 10 s to a leader with 200,000 sign-ins, whose provider takes 1 s
// and rotates refresh tokens. The provider and the store are in memory. Run it with -benchtime 1x.
// Budget: 250 renewals a second, and none lost.
func BenchmarkRenewals(b *testing.B) {
	c := newCluster(b)
	c.providerLatency = time.Second
	due := c.signInUsers("user", 200_000)[:3000]
	settings := *c.view.Config.Settings
	settings.Session.Recheck = 0
	c.view.Config.Settings = &settings

	checked := 0
	for b.Loop() {
		checked += len(due) - c.renewAtRate(due, 300)
	}
	rate := float64(checked) / b.Elapsed().Seconds()

	c.renewAtRate(due, 300) // a lost token shows at its next use
	c.mu.Lock()
	defer c.mu.Unlock()
	b.ReportMetric(rate, "renewals/s")
	b.ReportMetric(float64(c.reused), "lost")
	if rate < 250 || c.reused > 0 {
		b.Errorf("%.0f renewals a second and %d lost, want at least 250 and none", rate, c.reused)
	}
}
