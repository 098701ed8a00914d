package login_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

func TestOverdueRenewalWaitsForNewLeader(t *testing.T) {
	t.Parallel()
	noLeader := fault.New(fault.Unavailable, "no leader responded")
	for name, tc := range map[string]struct {
		outageSeconds   int64
		newLeader, want error
	}{
		"new leader confirms": {4, nil, nil},
		"new leader refuses":  {4, signins.ErrOver, signins.ErrOver},
		"no new leader":       {4, noLeader, noLeader},
		"long outage":         {60, nil, noLeader},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			mesh.stopClock()
			r := mesh.idleBrowser("secret")
			mesh.clock.Add(2 * 3600)
			mesh.loseLeader()
			mesh.clock.Add(tc.outageSeconds)
			mesh.keepSignIn()

			elected := time.Now().Add(7 * time.Second)
			asked := false
			mesh.leader.beforeRenewal = func(ctx context.Context) error {
				deadline, _ := ctx.Deadline()
				if !asked || deadline.Before(elected) {
					asked = true
					return noLeader
				}
				return tc.newLeader
			}

			if _, _, err := mesh.startRenewal(r).Wait(t.Context()); !errors.Is(err, tc.want) {
				t.Errorf("renewal: got error %v, want %v", err, tc.want)
			}
		})
	}
}

func TestRenewalIsRetriedOneSecondAfterFailover(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	mesh.loseLeader()
	mesh.wantRenewal(mesh.startRenewal(mesh.requestWithRenewalCookie()), false)

	mesh.keepSignIn()
	mesh.clock.Add(1)

	mesh.wantRenewal(mesh.startRenewal(mesh.requestWithRenewalCookie()), true)
}

func TestRateLimitExhaustedByFailoverDoesNotSignUsersOut(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	mesh.loseLeader()
	mesh.renewTogether(200, fault.New(fault.Unavailable, "no leader responded"))

	n := mesh.startRenewal(mesh.requestWithRenewalCookie())
	if n == nil {
		t.Fatal("no renewal was started, as if the browser had no renewal cookie; want a renewal")
	}
	if _, _, err := n.Wait(t.Context()); !fault.Is(err, fault.Exhausted) {
		t.Errorf("renewal over the rate limit: got error %v, want Exhausted", err)
	}
}
