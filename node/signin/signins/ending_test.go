package signins_test

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// changeKeyring publishes a view at the next revision, with a changed copy of the keyring.
func (c *cluster) changeKeyring(change func(*keyring.Contents)) {
	next := *c.Load()
	next.Revision.Index++
	contents := next.Keyring.Contents
	change(&contents)
	next.Keyring = keyring.NewSnapshot(next.Revision, contents)
	c.setView(&next)
}

// setSessionTimes publishes a view whose Settings have the given session field.
func (c *cluster) setSessionTimes(yaml string) {
	settings := "kind: Settings\nname: mesh\nissuer: https://auth.example.com\nsign_in_host: auth.example.com\n"
	next := *c.Load()
	next.Config = must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(settings+"session: "+yaml))), nil))
	c.setView(&next)
}

// quarantine marks a proxy as quarantined, and adds it if it is not the cluster's proxy.
func (c *cluster) quarantine(id string) {
	c.changeKeyring(func(k *keyring.Contents) {
		k.Nodes = map[string]*keyring.Node{c.proxy.ID: c.proxy}
		k.Nodes[id] = &keyring.Node{ID: id, Roles: c.proxy.Roles, State: keyring.NodeQuarantined,
			StateSince: time.Now()}
	})
}

// wantEnding checks that every kind of query lists the session, as not renewable and ending at end.
func (c *cluster) wantEnding(id string, end time.Time) {
	c.t.Helper()
	for _, req := range []*iapmeshv1.ListSessionsRequest{{}, {Name: id}, {Name: ana}, {Search: id}} {
		got := c.listSessions(req).Sessions
		if len(got) != 1 || got[0].SessionId != id || !got[0].NotRenewable || !got[0].EndsAt.AsTime().Equal(end) {
			c.t.Errorf("ListSessions(%v) = %v, want %s as not renewable until %v", req, got, id, end)
		}
	}
}

func TestSessionIsListedUntilItsTokensExpire(t *testing.T) {
	t.Parallel()
	refuse := func(c *cluster, id, secret string) {
		c.providerError = fault.New(fault.Unauthenticated, "invalid_grant")
		if _, err := c.currentLeader().Renew(c.t.Context(), id, host, secret); !errors.Is(err, signins.ErrOver) {
			c.t.Fatalf("renewal = %v, want ErrOver", err)
		}
	}
	quarantine := func(node string) func(*cluster, string, string) {
		return func(c *cluster, _, _ string) { c.quarantine(node) }
	}

	// Renewals stop 40 minutes after the sign-in, and a token is valid until an hour after the last check with
	// the provider.
	for name, tc := range map[string]struct {
		checkable bool
		stop      func(c *cluster, id, secret string)
		endsAfter time.Duration // measured from the sign-in
	}{
		"another proxy is quarantined": {false, quarantine("proxy-2"), time.Hour},
		"session.recheck is lowered first": {false, func(c *cluster, _, _ string) {
			c.setSessionTimes("{token: 1m, recheck: 1m}")
			c.quarantine("proxy-2")
		}, time.Hour},
		"its own proxy is quarantined":      {false, quarantine("proxy-1"), time.Hour},
		"the last check may have been late": {true, quarantine("proxy-2"), 100 * time.Minute},
		"the provider refuses a refresh":    {true, refuse, time.Hour},
	} {
		for _, revoked := range []bool{false, true} {
			t.Run(name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := newCluster(t)
					id, secret := c.signIn(ana, tc.checkable)
					end := time.Now().Add(tc.endsAfter)
					time.Sleep(40 * time.Minute)

					tc.stop(c, id, secret)
					c.elect(1)
					must.Do(t, c.currentLeader().Sweep(t.Context()))
					c.wantEnding(id, end)
					if who := must.Get(c.currentLeader().UserOfSession(t.Context(), id)); who.Subject != ana {
						t.Errorf("the session's user = %q, want %q", who.Subject, ana)
					}

					if revoked {
						c.changeKeyring(func(k *keyring.Contents) {
							k.Revocations = map[keyring.RevocationKind]map[string]*keyring.Revocation{
								keyring.RevokeSession: {id: {Kind: keyring.RevokeSession, Value: id, Revision: c.view.Revision}}}
						})
					} else {
						time.Sleep(time.Until(end.Add(keyring.Skew)))
					}
					if ids := sessionIDs(c.listSessions(nil)); slices.Contains(ids, id) {
						t.Errorf("the session is still listed after it expired or was revoked (revoked: %v)", revoked)
					}
				})
			})
		}
	}
}

func TestSessionIsListedAgainIfSessionMaxIsRaised(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		id, secret := c.signIn(ana, false)
		end, original := time.Now().Add(time.Hour), c.Load()

		c.setSessionTimes("{max: 5m}")
		time.Sleep(10 * time.Minute)
		if _, err := c.currentLeader().Renew(t.Context(), id, host, secret); !errors.Is(err, signins.ErrOver) {
			t.Fatalf("renewal = %v, want ErrOver", err)
		}
		if ids := sessionIDs(c.listSessions(nil)); len(ids) > 0 {
			t.Errorf("sessions = %v, want none while proxies refuse the token", ids)
		}

		c.setView(original)
		c.wantEnding(id, end)
	})
}
