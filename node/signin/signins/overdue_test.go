package signins_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// outcomeOf renews a session, and describes the leader's answer.
func (c *cluster) outcomeOf(u renewalCookie, timeout time.Duration) string {
	ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
	defer cancel()

	switch got, err := c.currentLeader().Renew(ctx, u.id, host, u.secret); {
	case errors.Is(err, signins.ErrOver):
		return "ended"
	case fault.Is(err, fault.Unavailable):
		return "try again"
	case err != nil:
		return err.Error()
	case got.Unchecked:
		return "unchecked"
	case !slices.Equal(got.Identity.Groups, c.groups):
		return "old groups"
	}
	return "checked"
}

func TestOverdueSignInIsRenewedWithoutCheckOnlyIfProviderFails(t *testing.T) {
	t.Parallel()
	shutDown := func(c *cluster) {
		ctx, cancel := context.WithCancel(c.t.Context())
		cancel()
		if err := c.currentLeader().Run(ctx); err != nil {
			c.t.Fatal(err)
		}
	}

	for name, tc := range map[string]struct {
		change func(*cluster)
		want   string
	}{
		"valid account":    {func(*cluster) {}, "checked"},
		"changed groups":   {func(c *cluster) { c.groups = []string{"okta/interns"} }, "checked"},
		"disabled account": {func(c *cluster) { clear(c.valid) }, "ended"},
		"provider is down": {func(c *cluster) { c.providerError = signins.ErrNoAnswer }, "unchecked"},
		"provider is slow": {func(c *cluster) { c.providerLatency = 20 * time.Second }, "unchecked"},
		"leader stops":     {shutDown, "try again"},
		"commits fail":     {func(c *cluster) { c.readOnlyUntil = time.Now().Add(20 * time.Second) }, "try again"},
		"store migrates":   {func(c *cluster) { c.view.Keyring.Mesh.EngineEpoch = 2 }, "try again"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, led := range []time.Duration{0, time.Minute} {
				synctest.Test(t, func(t *testing.T) {
					c := newCluster(t)
					user := c.signInUsers("user", 1)[0]
					time.Sleep(2 * time.Hour)
					c.elect(1)
					time.Sleep(led)
					tc.change(c)

					if got := c.outcomeOf(user, 5*time.Second); got != tc.want {
						t.Errorf("renewal %v after the election = %s, want %s", led, got, tc.want)
					}
					time.Sleep(time.Minute)
				})
			}
		})
	}
}

func TestShortDeadlineDoesNotSkipOverdueCheck(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		user := c.signInUsers("user", 1)[0]
		c.providerLatency = 400 * time.Millisecond
		clear(c.valid)
		time.Sleep(2 * time.Hour)

		for _, want := range []string{"try again", "ended"} {
			if got := c.outcomeOf(user, 250*time.Millisecond); got != want {
				t.Errorf("renewal with a short deadline = %s, want %s", got, want)
			}
		}
		if c.warnsOf("is slow") {
			t.Error("a warning says that the provider is slow, but only the proxy's deadline was short")
		}
	})
}

func TestNewLeaderDoesNotRepeatRunningOverdueCheck(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		user := c.signInUsers("user", 1)[0]
		c.providerLatency = 2 * time.Second
		time.Sleep(2 * time.Hour)
		c.outcomeOf(user, time.Millisecond)
		c.elect(1)

		for _, want := range []string{"try again", "checked"} {
			if got := c.outcomeOf(user, 5*time.Second); got != want {
				t.Errorf("renewal at the new leader = %s, want %s", got, want)
			}
			time.Sleep(c.providerLatency)
		}
		c.wantCalls(1)
	})
}
