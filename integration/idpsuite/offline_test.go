package idpsuite_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// postsAt returns the status of a script's POST with the cookies that the user had after the sign-in.
func (u *user) postsAt(proxy *nodetest.Region, route string) int {
	u.c.t.Helper()
	r, _ := http.NewRequestWithContext(u.c.t.Context(), http.MethodPost,
		proxy.URL(nodetest.EchoHost, u.address(route).Path), strings.NewReader("{}"))
	r.Header.Set("Accept", "application/json")
	for _, cookie := range u.cookies {
		r.AddCookie(cookie)
	}

	resp, err := u.browser.Client.Transport.RoundTrip(r)
	if err != nil {
		u.c.t.Fatalf("%s: POST request: %v", u, err)
	}
	defer resp.Body.Close()
	return resp.StatusCode
}

// stopProviders takes all providers down. During such an outage, proxies also renew sign-ins whose recheck
// is overdue.
func (c *company) stopProviders() {
	for _, s := range c.servers {
		s.change(func() { s.down = true })
	}
}

func TestDisabledUserIsRefusedByProxyPartitionedFromLeader(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{auth0(), authelia(), authentik(), dex(), entra(), gitHub(), googleOffline(),
		keycloak(), okta()})
	var users []*user
	for _, s := range c.servers {
		u := c.signIn(s, "ana", true)
		s.change(func() { u.disabled = true })
		users = append(users, u)
	}

	c.mesh.Drift(2 * time.Hour)
	proxy := c.mesh.AddNode("us-east", "proxy")
	c.mesh.Cut(proxy.Name)
	c.mesh.Drift(time.Minute)

	for _, u := range users {
		if status := u.postsAt(proxy, "any"); status != http.StatusUnauthorized {
			t.Errorf("%s: status for a disabled user at the partitioned proxy = %d, want 401", u, status)
		}
	}
}

func TestEndedSignInsStayEndedWithoutLeader(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{okta(), google()})
	signIn := func(name string) *user { return c.signIn(c.servers[0], name, true) }
	idle, disabled, demoted, signedOut := signIn("idle"), signIn("disabled"), signIn("demoted"), signIn("signed-out")
	expired := c.signIn(c.servers[1], "expired", true) // has no refresh token

	signedOut.signOut()
	c.mesh.Eventually("the sign-out is complete", func() bool { return len(c.mesh.SignedIn()) == 4 })
	idle.at.change(func() { disabled.disabled, demoted.groups = true, []string{"all"} })
	c.mesh.Drift(130 * time.Minute)
	c.mesh.Eventually("the leader has rechecked the users with the provider, and deleted the sign-out's revocation", func() bool {
		return idle.fetches("staff") && !disabled.fetches("any") && !demoted.fetches("staff") &&
			len(c.mesh.Revocations()) == 0
	})

	proxy := c.mesh.AddNode("us-east", "proxy")
	c.mesh.Cut(proxy.Name)
	c.stopProviders()
	if status := idle.postsAt(proxy, "mfa12"); status != http.StatusOK {
		t.Errorf("%s: status for a valid sign-in at the partitioned proxy = %d, want 200", idle, status)
	}
	if status := idle.postsAt(proxy, "mfa1"); status == http.StatusOK {
		t.Errorf("%s: the 1h MFA route is served after an offline renewal, want the MFA to keep its age", idle)
	}

	c.mesh.Drift(time.Minute)
	for _, u := range []*user{disabled, demoted, signedOut, expired} {
		if status := u.postsAt(proxy, "any"); status != http.StatusUnauthorized {
			t.Errorf("%s: status for an ended sign-in at the partitioned proxy = %d, want 401", u, status)
		}
	}
}

// Invalidating a sign-in's older tokens takes a commit that all nodes receive, so a provider check that
// changes nothing must not invalidate them.
func TestProviderRecheckDoesNotInvalidateOlderSessionCookies(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{auth0(), authelia(), authentik(), dex(), entra(), gitHub(), googleOffline(),
		keycloak(), okta()})
	var users []*user
	for _, s := range c.servers {
		users = append(users, c.signIn(s, "ana", true))
	}

	for range 4 {
		c.mesh.Drift(20 * time.Minute)
		for _, u := range users {
			// Without a token, the request waits for the check.
			renewal, _ := u.browser.Cookie(u.address("any").String(), session.RenewalCookie)
			if !u.served("any", []*http.Cookie{renewal}) {
				t.Fatalf("%s: the session was not renewed, want the renewal cookie accepted", u)
			}
		}
	}

	proxy := c.mesh.AddNode("us-east", "proxy")
	c.mesh.Cut(proxy.Name)
	c.stopProviders()
	c.mesh.Drift(time.Minute)
	for _, u := range users {
		if status := u.postsAt(proxy, "any"); status != http.StatusOK {
			t.Errorf("%s: status with the original cookies at the partitioned proxy = %d, want 200", u, status)
		}
	}
}

func TestSessionContinuesDuringSlowRecheckAndEndsWhenProviderRefuses(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{okta()})
	u := c.signIn(c.servers[0], "ana", true)
	c.mesh.Eventually("the leader has recorded the sign-in", func() bool { return len(c.mesh.SignedIn()) == 1 })
	c.mesh.Drift(2 * time.Hour)

	var unchecked []*http.Cookie
	u.at.change(func() { // the provider cannot respond until this function returns
		u.disabled = true
		_, unchecked = u.request("any", u.cookies)
		if !u.served("any", unchecked) {
			t.Error("the request was refused while the provider is slow, want the session to continue")
		}
	})

	c.mesh.Eventually("the unchecked token is refused", func() bool { return !u.served("any", unchecked) })
}
