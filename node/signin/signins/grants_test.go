package signins_test

import (
	"crypto/rand"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// grantFixture is a cluster with one sign-in of ana, from which she authorizes MCP clients.
type grantFixture struct {
	*cluster
	id, key string
}

var errReused = errors.New("used twice")

func newGrantFixture(t *testing.T) grantFixture {
	return grantFixture{cluster: newCluster(t)}.signInBy("laptop")
}

func (c grantFixture) signInBy(browser string) grantFixture {
	c.id, c.key = rand.Text(), rand.Text()
	c.valid[c.id] = ana
	if err := c.currentLeader().Keep(c.t.Context(), c.proxy, &iapmeshv1.SignIn{SessionId: c.id, RenewalKey: c.key,
		Identity: signins.IdentityProto(identity.Identity{Subject: ana}), Revision: state.RevisionProto(c.view.Revision),
		SignedInAt: state.Stamp(time.Now()), CheckedAt: state.Stamp(time.Now()), RefreshToken: c.id,
		Browser: browser}); err != nil {
		c.t.Fatal(err)
	}
	return c
}

func (c grantFixture) newAuthorizationCode() string {
	code, err := signins.SignGrant(c.key, &iapmeshv1.GrantToken{SessionId: c.id, GrantId: rand.Text(), Host: host,
		ExpiresAt: state.Stamp(time.Now().Add(signins.GrantCodeLife))})
	if err != nil {
		c.t.Fatal(err)
	}
	return code
}

func (c grantFixture) tryUseGrant(token, attempt string) (string, error) {
	resp, err := c.currentLeader().UseGrant(c.t.Context(), &iapmeshv1.UseGrantRequest{Token: token, Attempt: attempt})
	if err == nil && resp.RefreshToken == "" {
		return "", errReused
	}
	return resp.GetRefreshToken(), err
}

func (c grantFixture) mustUseGrant(token string) string {
	c.t.Helper()
	next, err := c.tryUseGrant(token, rand.Text())
	if err != nil || next == token {
		c.t.Errorf("UseGrant: got error %v, want a new refresh token", err)
	}
	return next
}

func (c grantFixture) wantReuseDetected(what, token string) {
	c.t.Helper()
	if _, err := c.tryUseGrant(token, rand.Text()); !errors.Is(err, errReused) {
		c.t.Errorf("%s: got error %v, want the reuse to end the grant", what, err)
	}
}

func (c grantFixture) wantGrantRefused(what, token string, want fault.Kind) {
	c.t.Helper()
	if _, err := c.tryUseGrant(token, rand.Text()); !fault.Is(err, want) {
		c.t.Errorf("%s: got error %v, want kind %s", what, err, want)
	}
}

func TestRefreshTokensRotateAndReuseRevokesGrant(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newGrantFixture(t)
		first, other := c.mustUseGrant(c.newAuthorizationCode()), c.mustUseGrant(c.newAuthorizationCode())
		second := c.mustUseGrant(first)

		c.elect(1)
		time.Sleep(59 * time.Second)
		if c.mustUseGrant(first) != second {
			t.Error("repeating a refresh within a minute returned a different token, want the same one")
		}

		time.Sleep(2 * time.Second)
		c.wantReuseDetected("the previous token, after a minute", first)
		c.wantGrantRefused("the newest token of that grant", second, fault.Unauthenticated)

		newest := c.mustUseGrant(c.mustUseGrant(other))
		c.wantReuseDetected("the token before the previous one", other)
		c.wantGrantRefused("the newest token of that grant", newest, fault.Unauthenticated)
	})
}

func TestOAuthGrantRefreshSucceedsDuringConcurrentProviderChecks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newGrantFixture(t)
		c.providerLatency = time.Second

		var clients sync.WaitGroup
		for range 8 {
			clients.Go(func() {
				token := c.mustUseGrant(c.newAuthorizationCode())
				for range 3 {
					time.Sleep(40 * time.Minute)
					token = c.mustUseGrant(token)
				}
			})
		}
		clients.Wait()

		if c.calls == 0 {
			t.Error("calls to the provider = 0, want at least 1")
		}
	})
}

func TestAuthorizationCodeIsSingleUse(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newGrantFixture(t)
		code, late := c.newAuthorizationCode(), c.newAuthorizationCode()
		first, err := c.tryUseGrant(code, "one call")
		c.elect(1)
		if again, errAgain := c.tryUseGrant(code, "one call"); err != nil || again != first {
			t.Errorf("repeating the same attempt at a new leader: errors %v and %v, want the same token twice", err, errAgain)
		}

		c.wantReuseDetected("the code in another request", code)
		c.wantGrantRefused("the refresh token that the code gave", first, fault.Unauthenticated)
		c.wantGrantRefused("the code a third time", code, fault.Unauthenticated)

		payload, _, _ := strings.Cut(late, ".")
		_, mac, _ := strings.Cut(code, ".")
		c.wantGrantRefused("a code with the MAC of another", payload+"."+mac, fault.Unauthenticated)
		c.wantGrantRefused("a code with the secret of the host's cookie", payload+"."+signins.RenewalSecret(c.key, host),
			fault.Unauthenticated)

		time.Sleep(signins.GrantCodeLife + time.Second)
		c.wantGrantRefused("an old code", late, fault.Unauthenticated)
	})
}

func TestSignInIsLimitedTo32Grants(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newGrantFixture(t)
		var tokens []string
		for range 32 {
			tokens = append(tokens, c.mustUseGrant(c.newAuthorizationCode()))
			time.Sleep(time.Second)
		}
		c.wantGrantRefused("one more, while all codes could be used again", c.newAuthorizationCode(), fault.Exhausted)

		time.Sleep(5 * time.Minute)
		tokens[0] = c.mustUseGrant(tokens[0])
		c.mustUseGrant(c.newAuthorizationCode())
		c.wantGrantRefused("the grant that was not used for the longest time", tokens[1], fault.Unauthenticated)
		c.mustUseGrant(tokens[0])
		c.mustUseGrant(tokens[2])
	})
}

func TestOAuthGrantsAreDeletedWhenSignInEnds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newGrantFixture(t)
		token := c.mustUseGrant(c.newAuthorizationCode())

		time.Sleep(7 * time.Hour)
		c.elect(1)
		token = c.mustUseGrant(token)
		time.Sleep(time.Minute)
		if err := c.currentLeader().Sweep(t.Context()); err != nil {
			t.Fatal(err)
		}
		token = c.mustUseGrant(token)

		if list, err := c.currentLeader().ListSessions(t.Context(), nil); err != nil || list.Total != 1 {
			t.Errorf("ListSessions = %v, error %v; want 1 session", list, err)
		}

		if err := c.currentLeader().End(t.Context(), c.id); err != nil || c.sessions() != 0 {
			t.Errorf("End: error %v, %d records left; want no error and no records", err, c.sessions())
		}
		c.wantGrantRefused("after the sign-out", token, fault.Unauthenticated)
	})
}

func TestGrantsExpireWithTheSignIn(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newGrantFixture(t)
		c.mustUseGrant(c.newAuthorizationCode())
		time.Sleep(resource.MaxSession)
		c.elect(1) // a new leader must sweep before it stores a sign-in
		if c.signInBy("phone"); c.sessions() != 1 {
			t.Errorf("sign-in records = %d, want only the new sign-in", c.sessions())
		}
	})
}

func TestSignOutEndsEarlierSignInsOfSameBrowser(t *testing.T) {
	t.Parallel()
	for _, failure := range []error{nil, fault.New(fault.Exhausted, "too many revocations")} {
		synctest.Test(t, func(t *testing.T) {
			morning := newGrantFixture(t)
			phone := morning.signInBy("phone")
			token, other := morning.mustUseGrant(morning.newAuthorizationCode()), phone.mustUseGrant(phone.newAuthorizationCode())
			time.Sleep(7 * time.Hour)
			noon := morning.signInBy("laptop")
			time.Sleep(time.Hour)
			later := morning.signInBy("laptop")

			var revoked []string
			err := morning.currentLeader().EndEarlier(t.Context(), noon.id, func(id string) error {
				revoked = append(revoked, id)
				return failure
			})
			if !errors.Is(err, failure) || len(revoked) != 1 || revoked[0] != morning.id {
				t.Errorf("EndEarlier revoked %v with error %v, want %s with error %v", revoked, err, morning.id, failure)
			}

			_, err = morning.currentLeader().Renew(t.Context(), morning.id, host, signins.RenewalSecret(morning.key, host))
			if !errors.Is(err, signins.ErrOver) {
				t.Errorf("Renew of the browser's earlier sign-in: got error %v, want ErrOver", err)
			}
			morning.wantGrantRefused("a grant of the same browser", token, fault.Unauthenticated)
			phone.mustUseGrant(other)
			later.mustUseGrant(later.newAuthorizationCode())
		})
	}
}

func FuzzReadGrant(f *testing.F) {
	token, err := signins.SignGrant("key", &iapmeshv1.GrantToken{SessionId: rand.Text(), GrantId: "g", Counter: 1})
	if err != nil {
		f.Fatal(err)
	}
	for _, seed := range []string{"", ".", token, token[1:]} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, token string) {
		grant, err := signins.ReadGrant(token)
		if err == nil && strings.Contains(grant.SessionId, "/") || err != nil && !fault.Is(err, fault.Unauthenticated) {
			t.Fatalf("ReadGrant = %v, error %v; want a session ID without a slash, or an Unauthenticated error", grant, err)
		}
	})
}

func TestRenewOpenRenewsOnlyInFlightCallsAndFailsAfterSignOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newGrantFixture(t)
		if resp, err := c.currentLeader().RenewOpen(t.Context(), c.id, host); err != nil || !resp.OpenOnly {
			t.Errorf("RenewOpen before the sign-out = %v, error %v; want a response with OpenOnly", resp, err)
		}

		if err := c.currentLeader().End(t.Context(), c.id); err != nil {
			t.Fatal(err)
		}
		for _, id := range []string{c.id, "", "grants/" + c.id} {
			if resp, err := c.currentLeader().RenewOpen(t.Context(), id, host); resp != nil || !errors.Is(err, signins.ErrOver) {
				t.Errorf("RenewOpen(%q) after the sign-out = %v, error %v; want ErrOver", id, resp, err)
			}
		}
	})
}

func TestConsentWithoutRefreshTokenExpiresAfterRecheckInterval(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newGrantFixture(t)
		times, id := c.view.Config.Settings.Session, rand.Text()
		if err := c.currentLeader().Keep(t.Context(), c.proxy, &iapmeshv1.SignIn{SessionId: id, RenewalKey: c.key,
			Identity: signins.IdentityProto(identity.Identity{Subject: ana}), Revision: state.RevisionProto(c.view.Revision),
			SignedInAt: state.Stamp(time.Now()), CheckedAt: state.Stamp(time.Now())}); err != nil {
			t.Fatal(err)
		}

		for id, want := range map[string]time.Duration{c.id: time.Duration(times.Max), id: time.Duration(times.Recheck)} {
			list, err := c.currentLeader().ListConsents(t.Context(), &iapmeshv1.ListConsentsRequest{Subject: ana, SessionId: id})
			if got := time.Until(list.GetSessionEndsAt().AsTime()); err != nil || got != want {
				t.Errorf("the consent's session ends in %s (error %v), want %s", got, err, want)
			}
		}
	})
}
