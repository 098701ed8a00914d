package signins_test

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/internal/sessionid"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// pendingSignIn returns a sign-in that the leader does not have yet. It comes from the same browser as the
// session whose ID is previous.
func (c *cluster) pendingSignIn(user, previous string) *iapmeshv1.SignIn {
	return &iapmeshv1.SignIn{SessionId: sessionid.Next(previous), RenewalKey: rand.Text(),
		Identity: &iapmeshv1.UserIdentity{Subject: "okta/" + user, Email: user + "@example.com"},
		Revision: state.RevisionProto(c.view.Revision), ProviderSession: "sid-" + user,
		SignedInAt: state.Stamp(time.Now()), CheckedAt: state.Stamp(time.Now())}
}

func (c *cluster) deliver(all ...*iapmeshv1.SignIn) {
	c.t.Helper()
	for _, in := range all {
		if err := c.currentLeader().Keep(c.t.Context(), c.proxy, in); err != nil {
			c.t.Fatal(err)
		}
	}
}

func TestSignInDeliveredAfterLogoutIsRevoked(t *testing.T) {
	t.Parallel()
	type event func(context.Context, *signins.SignIns) error
	deactivate := func(name string) event {
		return func(ctx context.Context, s *signins.SignIns) error { return s.EndLateSignIns(ctx, "okta", name, "") }
	}
	report := func(who signins.Who) event {
		return func(ctx context.Context, s *signins.SignIns) error { return s.EndSessions(ctx, "okta", who, "") }
	}
	browser := sessionid.Next("")

	for name, happen := range map[string]event{
		"SCIM by address":      deactivate("Ana@Example.com"),
		"SCIM by subject":      deactivate("ana"),
		"signal by address":    report(signins.Who{Email: "ANA@example.com"}),
		"front-channel logout": report(signins.Who{Session: "sid-ana"}),
		"back-channel logout":  report(signins.Who{Session: "sid-ana", Subject: ana}),
		"sign-out":             func(ctx context.Context, s *signins.SignIns) error { return s.EndEarlier(ctx, browser, nil) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				late, other := c.pendingSignIn("ana", browser), c.pendingSignIn("bob", "")
				late.SignedInAt = state.Stamp(time.Now().Add(time.Hour)) // its proxy's clock is ahead
				late.CheckedAt = late.SignedInAt
				if err := happen(t.Context(), c.currentLeader()); err != nil {
					t.Fatal(err)
				}
				c.view.Revision.Index++
				afterwards := c.pendingSignIn("ana", browser)

				time.Sleep(11 * time.Hour)
				c.elect(1)
				c.deliver(late, other, afterwards)

				if !slices.Equal(c.revoked, []string{late.SessionId}) {
					t.Errorf("revoked %v, want only %s", c.revoked, late.SessionId)
				}
				list, err := c.currentLeader().ListSessions(t.Context(), nil)
				if err != nil || list.Total != 2 {
					t.Errorf("ListSessions = %v, error %v; want the other two sessions", list, err)
				}

				time.Sleep(2 * time.Hour)
				if err := c.currentLeader().Sweep(t.Context()); err != nil || c.sessions() != 0 {
					t.Errorf("after Sweep: %d records left, error %v; want no records and no error", c.sessions(), err)
				}
			})
		})
	}
}

func TestTombstonesFromAnonymousLogoutsAreLimitedTo100(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		for range 300 {
			if err := c.currentLeader().EndSessions(t.Context(), "okta", signins.Who{Session: rand.Text()}, ""); err != nil {
				t.Fatal(err)
			}
		}
		if n := c.sessions(); n != 100 {
			t.Errorf("tombstone records after 300 logouts = %d, want 100", n)
		}
	})
}

func TestRetriedSignOutRevokesOtherAccountsOfSameBrowser(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		first := c.pendingSignIn("ana", "")
		second := c.pendingSignIn("bob", first.SessionId)
		c.deliver(first, second, c.pendingSignIn("bob", ""))
		time.Sleep(5 * time.Hour) // the tokens have expired, but connections may still be open

		for _, result := range []error{fault.New(fault.Exhausted, "rate limit"), nil} {
			var revoked []string
			err := c.currentLeader().EndEarlier(t.Context(), first.SessionId, func(id string) error {
				revoked = append(revoked, id)
				return result
			})
			if !errors.Is(err, result) || !slices.Equal(revoked, []string{second.SessionId}) {
				t.Errorf("EndEarlier revoked %v with error %v, want %s with error %v", revoked, err, second.SessionId, result)
			}
		}
	})
}

func TestTombstonesSurviveStoreEngineMigration(t *testing.T) {
	t.Parallel()
	from, to := newCluster(t), newCluster(t)
	late := from.pendingSignIn("ana", "")
	if err := from.currentLeader().EndLateSignIns(t.Context(), "okta", "ana"); err != nil {
		t.Fatal(err)
	}

	from.view.Keyring.Mesh.EngineEpoch = 2
	records, err := from.currentLeader().Export(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for e := range records {
		to.records[e.Key] = e.Value
	}
	if err := from.currentLeader().EndLateSignIns(t.Context(), "okta", "bob"); !fault.Is(err, fault.Unavailable) {
		t.Errorf("EndLateSignIns after the export: got error %v, want Unavailable because the deactivation would be lost",
			err)
	}

	to.secret, to.view.Revision.Epoch, to.view.Revision.Index = from.secret, 2, 1
	to.deliver(late, to.pendingSignIn("ana", ""))
	if !slices.Equal(to.revoked, []string{late.SessionId}) {
		t.Errorf("revoked %v, want only %s", to.revoked, late.SessionId)
	}
}
