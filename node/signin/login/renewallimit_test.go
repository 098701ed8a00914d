package login_test

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestForgedRenewalsAreRateLimitedPerAddress(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock() // otherwise a slow machine could stay below the rate limit

	for i := range 2000 {
		form := url.Values{"session": {fmt.Sprintf("%032x", i)}, "secret": {"made-up"}}
		if mesh.post("eu", "billing", login.PathToken, form, new(struct{})) != http.StatusTooManyRequests {
			continue
		}
		if i < 100 {
			t.Errorf("rate limited after %d renewals, want at least 100 allowed", i)
		}
		return
	}
	t.Error("none of 2000 forged renewals got status 429, want a rate limit")
}

func TestForgedRenewalsAreRateLimitedPerSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock() // otherwise a slow machine could stay below the rate limit
	eu, view := mesh.regions["eu"], mesh.views.Load()
	renews := func(id string, secret int) bool {
		_, have, err := eu.minter.Mint(view, session.Grant{ID: id, Host: "billing.localhost",
			Identity: identity.Identity{Subject: "dev/ana"}})
		if err != nil {
			t.Fatal(err)
		}
		r := mesh.requestWithRenewalCookie()
		r.Header.Set("Cookie", fmt.Sprintf("%s=%s.%d", session.RenewalCookie, id, secret))
		return eu.login.Renew(view, "billing.localhost", r, have) != nil
	}

	for i := 0; renews("S1", i); i++ {
		if i == 2000 {
			t.Fatal("2000 forged renewals of one session were all started, want a rate limit")
		}
	}
	if !renews("S2", 0) {
		t.Error("another session at the same address is throttled too, want it renewed")
	}
}
