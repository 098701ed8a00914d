package signins_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Questions about who may access which route also cover users who are not currently signed in.
func TestLastSignInIsKeptFor30Days(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.groups = []string{"okta/finance"}
		id, secret := c.signIn(ana, true)
		c.signIn("okta/bob", true)
		began := time.Now()

		known := func() (subjects []string) {
			t.Helper()
			if err := c.currentLeader().Sweep(t.Context()); err != nil {
				t.Fatal(err)
			}
			for _, node := range c.nodes { // including the followers
				all, err := lastSignIns(t.Context(), node)
				if err != nil {
					t.Fatal(err)
				}
				subjects = nil
				for _, last := range all {
					subjects = append(subjects, last.Identity.Subject)
					if last.RefreshToken != "" || last.RenewalKey != "" || !last.SignedInAt.AsTime().Equal(began) {
						t.Errorf("last sign-in = %v, want the original sign-in time and no refresh token or renewal key", last)
					}
					if want := last.Identity.Subject == ana; want != slices.Equal(last.Identity.Groups, c.groups) &&
						time.Since(began) > 0 {
						t.Errorf("groups of %s = %v, want okta/finance only for ana, whose session was renewed",
							last.Identity.Subject, last.Identity.Groups)
					}
				}
			}
			slices.Sort(subjects)
			return subjects
		}

		time.Sleep(time.Hour)
		if _, err := c.currentLeader().Renew(t.Context(), id, host, secret); err != nil { // the renewal fetches the groups from the provider
			t.Fatal(err)
		}
		if err := c.currentLeader().End(t.Context(), id); err != nil {
			t.Fatal(err)
		}

		both := []string{ana, "okta/bob"}
		if got := known(); !slices.Equal(got, both) {
			t.Errorf("known users after a sign-out = %v, want %v", got, both)
		}

		time.Sleep(29 * 24 * time.Hour)
		if got := known(); !slices.Equal(got, both) {
			t.Errorf("known users after 29 days = %v, want %v", got, both)
		}

		c.proxy.State = keyring.NodeRevoked
		if got := known(); len(got) != 0 {
			t.Errorf("known users from a revoked proxy = %v, want none", got)
		}

		c.proxy.State = keyring.NodeActive
		time.Sleep(24 * time.Hour)
		if got := known(); len(got) != 0 || len(c.records) != 0 {
			t.Errorf("after 30 days: known users %v, %d records; want none", got, len(c.records))
		}
	})
}

func TestGroupsAreAuditedAtSignInAndOnChange(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		id, secret := c.signIn(ana, true)

		for _, groups := range [][]string{{"okta/finance"}, {"okta/finance"}, {"okta/eng"}} {
			c.groups = groups
			time.Sleep(time.Hour)
			if _, err := c.currentLeader().Renew(t.Context(), id, host, secret); err != nil {
				t.Fatal(err)
			}
		}

		var got []string
		for _, r := range c.recorded {
			got = append(got, fmt.Sprint(r.Actor.CheckedAt.Sub(r.Actor.SignedInAt), signins.IdentityIn(r).Groups))
			if r.Kind != audit.KindGroups || r.Actor.SessionID != id || r.Actor.MintingNode != c.proxy.ID {
				t.Errorf("audit record = %+v, want a groups record with the session ID and the minting proxy", r)
			}
		}
		if want := []string{"0s []", "1h0m0s [okta/finance]", "3h0m0s [okta/eng]"}; !slices.Equal(got, want) {
			t.Errorf("times and groups in the audit records = %q, want %q", got, want)
		}
	})
}

func TestLastSignInRecordsWhenProviderEndedIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		want := func(after string, ended bool) {
			t.Helper()
			all, err := lastSignIns(t.Context(), c.currentLeader())
			if err != nil || len(all) != 1 || (all[0].ProviderEndedAt != nil) != ended {
				t.Errorf("after %s: last sign-ins = %v, error %v; want one sign-in, with ProviderEndedAt set: %v",
					after, all, err, ended)
			}
		}
		renew := func(id, secret string, answer error) {
			time.Sleep(time.Hour)
			c.providerError = answer
			_, _ = c.currentLeader().Renew(t.Context(), id, host, secret) // other tests check its result
		}

		laptop, laptopSecret := c.signIn(ana, true)
		phone, phoneSecret := c.signIn(ana, true)
		renew(laptop, laptopSecret, fault.New(fault.Unavailable, "no answer"))
		want("an outage", false)

		renew(laptop, laptopSecret, fault.New(fault.Unauthenticated, "invalid_grant"))
		want("a refusal", true)
		if !c.asksToReauthenticate(laptop) || c.asksToReauthenticate(phone) {
			t.Errorf("cutoffs %+v: want only the laptop to reauthenticate", c.cutoffs)
		}

		renew(phone, phoneSecret, nil)
		want("the renewal of another sign-in", false)

		c.signInAt(ana, true, "s1")
		for _, who := range []signins.Who{{Session: "s1"}, {Subject: ana}} {
			if err := c.currentLeader().EndSessions(t.Context(), "okta", who, "told"); err != nil {
				t.Fatal(err)
			}
			want(fmt.Sprintf("the end of %+v", who), who.Session == "")
		}

		c.signIn(ana, true)
		want("a new sign-in", false)
	})
}

// lastSignIns returns the last sign-in of each user in a node's directory.
func lastSignIns(ctx context.Context, s *signins.SignIns) (all []*iapmeshv1.SignIn, err error) {
	users, err := s.Directory(ctx)
	if err != nil {
		return nil, err
	}
	for _, e := range users.All() {
		all = append(all, e.SignIn())
	}
	return all, nil
}
