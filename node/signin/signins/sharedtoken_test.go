package signins_test

import (
	"crypto/rand"
	"errors"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const untilRecheck = 40 * time.Minute

// dexCluster has a provider that treats refresh tokens as Dex 2.45.1 does, in server/handlers.go
// (exchangeAuthCode) and server/refreshhandlers.go.
type dexCluster struct{ *cluster }

func (c dexCluster) setPreset(preset string) {
	c.view.Config.Providers = map[string]*resource.IdentityProvider{"okta": {Preset: preset}}
}

// exchange simulates a code exchange, which replaces the user's refresh token at the provider. It returns a
// sign-in that the leader does not have yet.
func (c dexCluster) exchange(subject string) *iapmeshv1.SignIn {
	in := &iapmeshv1.SignIn{SessionId: rand.Text(), RenewalKey: rand.Text(), RefreshToken: rand.Text(),
		Identity: &iapmeshv1.UserIdentity{Subject: subject}, Revision: state.RevisionProto(c.view.Revision),
		SignedInAt: state.Stamp(time.Now()), CheckedAt: state.Stamp(time.Now())}

	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.valid, func(_, owner string) bool { return owner == subject })
	c.valid[in.RefreshToken] = subject
	return in
}

func (c dexCluster) deliver(in *iapmeshv1.SignIn) *iapmeshv1.SignIn {
	c.t.Helper()
	if err := c.currentLeader().Keep(c.t.Context(), c.proxy, in); err != nil {
		c.t.Error(err)
	}
	return in
}

func (c dexCluster) renew(in *iapmeshv1.SignIn) (*iapmeshv1.RenewSessionResponse, error) {
	return c.currentLeader().Renew(c.t.Context(), in.SessionId, host, signins.RenewalSecret(in.RenewalKey, host))
}

// wantConfirmed waits until the next recheck is due, renews the sign-ins concurrently, and checks that the
// provider confirmed each one.
func (c dexCluster) wantConfirmed(signIns ...*iapmeshv1.SignIn) {
	time.Sleep(untilRecheck)
	synctest.Wait() // let earlier checks finish
	due := time.Now()

	var renewals sync.WaitGroup
	for i, in := range signIns {
		renewals.Go(func() {
			if got, err := c.renew(in); err != nil || got.CheckedAt.AsTime().Before(due) {
				c.t.Errorf("Renew of sign-in %d = %v, error %v; want a new check with the provider", i, got, err)
			}
		})
	}
	renewals.Wait()
}

func (c dexCluster) wantEnded(signIns ...*iapmeshv1.SignIn) {
	c.t.Helper()
	for i, in := range signIns {
		if got, err := c.renew(in); !errors.Is(err, signins.ErrOver) {
			c.t.Errorf("Renew of sign-in %d = %v, error %v; want ErrOver", i, got, err)
		}
	}
}

type dexScenarios map[string]func(c dexCluster, laptop *iapmeshv1.SignIn)

// run starts each scenario when the recheck of Ana's laptop is due.
func (scenarios dexScenarios) run(t *testing.T) {
	for name, scenario := range scenarios {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := dexCluster{newCluster(t)}
				c.neverRevokes, c.providerLatency = true, 100*time.Millisecond
				c.setPreset(resource.Dex)
				laptop := c.deliver(c.exchange(ana))
				time.Sleep(untilRecheck)
				scenario(c, laptop)
			})
		})
	}
}

func TestSharedRefreshTokenKeepsUsersOtherSignInsValid(t *testing.T) {
	t.Parallel()
	dexScenarios{
		"concurrent rechecks under changing leaders": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			all := []*iapmeshv1.SignIn{laptop}
			for range 11 {
				all = append(all, c.deliver(c.exchange(ana)))
			}
			for leader := range 3 {
				c.elect(leader)
				c.wantConfirmed(all...)
			}
			if c.calls != 3*len(all) {
				c.t.Errorf("calls to the provider = %d, want %d, one for each check", c.calls, 3*len(all))
			}
		},
		"failed sign-in": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			failed := c.exchange(ana)
			failed.RenewalKey = ""
			c.wantEnded(c.deliver(failed))
			c.wantConfirmed(laptop)
		},
		"sign-out of the newest browser": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			phone := c.deliver(c.exchange(ana))
			c.currentLeader().End(c.t.Context(), phone.SessionId)
			c.wantConfirmed(laptop)
			c.wantEnded(phone)
		},
		"sign-out and failing commits during a check": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			phone := c.deliver(c.exchange(ana))
			c.intercept = func(string) error {
				err := c.currentLeader().End(c.t.Context(), laptop.SessionId)
				c.intercept, c.readOnlyUntil = nil, time.Now().Add(time.Second)
				return err
			}
			c.wantEnded(laptop)
			c.wantConfirmed(phone)
		},
		"reordered deliveries and a slow clock": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			phone, tablet := c.exchange(ana), c.exchange(ana)
			tablet.SignedInAt = state.Stamp(time.Now().Add(-time.Minute))
			tablet.CheckedAt = tablet.SignedInAt
			c.wantConfirmed(laptop, c.deliver(tablet), c.deliver(phone))
		},
		"check overtakes a delivery": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			phone := c.exchange(ana)
			time.AfterFunc(time.Second/2, func() { c.deliver(phone) })
			c.renew(laptop)
			c.wantConfirmed(laptop, phone)
		},
		"sign-in without a leader": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			phone := c.exchange(ana)
			time.Sleep(time.Hour)
			c.elect(1)
			if got, err := c.renew(laptop); !fault.Is(err, fault.Unavailable) || len(c.currentLeader().Warnings()) > 0 {
				c.t.Errorf("Renew before the new sign-in is delivered = %v, error %v, warnings %v; want Unavailable and no warning",
					got, err, c.currentLeader().Warnings())
			}
			c.wantConfirmed(laptop, c.deliver(phone))
		},
		"leader change during a slow check": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			phone := c.deliver(c.exchange(ana))
			time.Sleep(untilRecheck)
			c.providerLatency = 50 * time.Second
			c.renew(laptop)
			c.elect(1)
			time.Sleep(30 * time.Second)
			c.renew(phone)

			time.Sleep(5 * time.Minute)
			synctest.Wait()
			c.providerLatency = 0
			c.wantConfirmed(phone, laptop)
			if c.reused > 0 {
				c.t.Error("both leaders used the same refresh token, want each token used once")
			}
		},
		"the proxy has left": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			phone := c.deliver(c.exchange(ana))
			c.proxy.State = keyring.NodeLeft
			c.wantConfirmed(laptop, phone)
		},
		"sign-ins from before the preset": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			c.setPreset("")
			phone := c.deliver(c.exchange(ana))
			c.setPreset(resource.Dex)
			c.wantConfirmed(laptop)
			c.wantConfirmed(phone)
		},
	}.run(t)
}

func TestSharedRefreshTokenDoesNotReviveOrUpgradeOtherSignIns(t *testing.T) {
	t.Parallel()
	dexScenarios{
		"a refusal ends all sign-ins for good": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			idle, bob := c.deliver(c.exchange(ana)), c.deliver(c.exchange("okta/bob"))
			delete(c.valid, idle.RefreshToken)
			c.wantEnded(laptop)

			c.wantConfirmed(c.deliver(c.exchange(ana)), bob)
			c.wantEnded(laptop, idle)
			for _, in := range []*iapmeshv1.SignIn{laptop, idle} {
				ends := func(cutoff offline.Cutoff) bool { return cutoff.Ended && cutoff.Name == in.SessionId }
				refusal := offline.Refusal("okta", in.SessionId, in.SignedInAt.AsTime())
				if !slices.ContainsFunc(c.cutoffs, ends) || !slices.Contains(c.cutoffs, refusal) {
					c.t.Errorf("sign-in %s: cutoffs = %v, want both a refusal and an ending so that proxies learn of them",
						in.SessionId, c.cutoffs)
				}
			}
		},
		"an ended sign-in is delivered again": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			clear(c.valid)
			c.wantEnded(laptop)
			synctest.Wait()
			ended := slices.IndexFunc(c.cutoffs, func(cutoff offline.Cutoff) bool { return cutoff.Ended })
			cutoff := state.PutSignInCutoffs(c.cutoffs[ended].AddTo(nil, time.Now()))
			view, _ := state.Build([]store.Entry{cutoff}, c.view.Revision)
			view.Config, view.Keyring = c.view.Config, c.view.Keyring
			c.view = view

			c.deliver(c.exchange(ana))
			c.wantEnded(c.deliver(laptop))
		},
		"MFA, device and age": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			phone := c.exchange(ana)
			phone.Identity = &iapmeshv1.UserIdentity{Subject: ana, Amr: []string{"mfa"}, Acr: []string{"phr"},
				AuthTime: phone.SignedInAt, Device: &iapmeshv1.Device{Authority: "phones", Id: "p1", Ca: "ab",
					Serial: "01", Until: state.Stamp(time.Now().Add(time.Hour))}}
			c.deliver(phone)

			got, err := c.renew(laptop)
			if who := got.GetIdentity(); err != nil || len(slices.Concat(who.Amr, who.Acr)) > 0 ||
				who.Device != nil || who.AuthTime != nil || !got.SignedInAt.AsTime().Equal(laptop.SignedInAt.AsTime()) {
				c.t.Errorf("Renew of the laptop = %v, error %v; want its own sign-in time, without the phone's MFA or device",
					got, err)
			}
			time.Sleep(resource.MaxSession - untilRecheck)
			c.wantEnded(laptop)
		},
		"restore": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			c.view.Revision.Epoch++
			c.view.Keyring.Restoration = &keyring.Restoration{Phase: keyring.RestorationConfirmed,
				SessionsFrom: c.view.Revision}
			c.wantConfirmed(c.deliver(c.exchange(ana)))
			c.wantEnded(laptop)
		},
		"private node": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			private := &keyring.Node{ID: "site", Roles: c.proxy.Roles, State: keyring.NodeActive, Private: true}
			c.view.Keyring.Nodes[private.ID] = private
			forged := c.exchange("okta/bob")
			forged.Identity.Subject = ana
			if err := c.currentLeader().Keep(c.t.Context(), private, forged); err != nil {
				c.t.Fatal(err)
			}
			time.Sleep(untilRecheck)
			c.wantEnded(forged)
			c.wantConfirmed(laptop)
		},
		"other presets": func(c dexCluster, laptop *iapmeshv1.SignIn) {
			c.setPreset("okta")
			phone := c.deliver(c.exchange(ana))
			c.wantEnded(laptop)
			c.wantConfirmed(phone)

			phone.RenewalKey = ""
			if err := c.currentLeader().Keep(c.t.Context(), c.proxy, phone); !fault.Is(err, fault.Invalid) {
				c.t.Errorf("Keep of a refresh token without a renewal key: got error %v, want Invalid", err)
			}
		},
		"the token expires": func(c dexCluster, _ *iapmeshv1.SignIn) {
			time.Sleep(resource.MaxSession)
			if err := c.currentLeader().Sweep(c.t.Context()); err != nil || c.sessions() > 0 {
				c.t.Errorf("after Sweep: %d records left, error %v; want no records and no error", c.sessions(), err)
			}
		},
	}.run(t)
}
