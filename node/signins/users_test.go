package signins_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signins"
)

// Who may open what is asked of people who have gone home, too.
func TestTheLastSignInOfAUserIsKnownFor30Days(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.groups = []string{"okta/finance"}
		id, secret := c.signIn(ana, true)
		c.signIn("okta/bob", true)
		began := time.Now()
		known := func() (subjects []string) {
			t.Helper()
			if err := c.present().Sweep(t.Context()); err != nil {
				t.Fatal(err)
			}
			for _, node := range c.nodes { // also those that do not lead
				all, err := node.LastSignIns(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				subjects = nil
				for _, last := range all {
					subjects = append(subjects, last.Identity.Subject)
					if last.RefreshToken != "" || last.RenewalKey != "" || !last.SignedInAt.AsTime().Equal(began) {
						t.Errorf("%v", last)
					}
					if want := last.Identity.Subject == ana; want != slices.Equal(last.Identity.Groups, c.groups) &&
						time.Since(began) > 0 {
						t.Errorf("groups of %s: %v", last.Identity.Subject, last.Identity.Groups)
					}
				}
			}
			slices.Sort(subjects)
			return subjects
		}
		time.Sleep(time.Hour)
		if _, err := c.present().Renew(t.Context(), id, host, secret); err != nil { // the provider tells the groups
			t.Fatal(err)
		}
		if err := c.present().End(t.Context(), id); err != nil {
			t.Fatal(err)
		}
		both := []string{ana, "okta/bob"}
		if got := known(); !slices.Equal(got, both) {
			t.Errorf("after a sign-out: %v", got)
		}
		time.Sleep(29 * 24 * time.Hour)
		if got := known(); !slices.Equal(got, both) {
			t.Errorf("after 29 days: %v", got)
		}
		c.proxy.State = keyring.NodeRevoked
		if got := known(); len(got) != 0 {
			t.Errorf("a revoked node is believed: %v", got)
		}
		c.proxy.State = keyring.NodeActive
		time.Sleep(24 * time.Hour)
		if got := known(); len(got) != 0 || len(c.records) != 0 {
			t.Errorf("after 30 days: %v, %d records", got, len(c.records))
		}
	})
}

func TestGroupsAreRecordedAtASignInAndWhenTheyChange(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		id, secret := c.signIn(ana, true)
		for _, groups := range [][]string{{"okta/finance"}, {"okta/finance"}, {"okta/eng"}} {
			c.groups = groups
			time.Sleep(time.Hour)
			if _, err := c.present().Renew(t.Context(), id, host, secret); err != nil {
				t.Fatal(err)
			}
		}
		var got []string
		for _, r := range c.recorded {
			got = append(got, fmt.Sprint(r.Actor.CheckedAt.Sub(r.Actor.SignedInAt), signins.IdentityIn(r).Groups))
			if r.Kind != audit.KindGroups || r.Actor.SessionID != id || r.Actor.MintingNode != c.proxy.ID {
				t.Errorf("%+v", r)
			}
		}
		if want := []string{"0s []", "1h0m0s [okta/finance]", "3h0m0s [okta/eng]"}; !slices.Equal(got, want) {
			t.Errorf("%q, want %q", got, want)
		}
	})
}
