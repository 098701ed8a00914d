package signins_test

import (
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestMeshWithoutSettingsHasNoSessions(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	id, secret := c.signIn(ana, true)
	s, ctx, settings := c.currentLeader(), t.Context(), c.view.Config.Settings
	c.view.Config.Settings = nil

	for _, consents := range []bool{false, true} {
		got, err := s.ListSessions(ctx, &iapmeshv1.ListSessionsRequest{Consents: consents})
		if err != nil || got.Total != 0 {
			t.Errorf("ListSessions = %v, error %v; want no sessions", got, err)
		}
	}
	if got, err := s.ListConsents(ctx, &iapmeshv1.ListConsentsRequest{Subject: ana}); err != nil || len(got.Consents) > 0 {
		t.Errorf("ListConsents = %v, error %v; want no consents", got, err)
	}
	if got, err := s.IdentitiesOf(ctx, ana); err != nil || len(got) != 1 {
		t.Errorf("IdentitiesOf = %v, error %v; want only the last sign-in", got, err)
	}
	if got, err := s.Renew(ctx, id, host, secret); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Renew = %v, error %v; want Unavailable", got, err)
	}

	c.view.Config.Settings = settings
	if _, err := s.Renew(ctx, id, host, secret); err != nil {
		t.Errorf("Renew after the Settings were restored: got error %v, want none", err)
	}
}

func TestQueuedChecksAreDroppedWhenSettingsAreDeleted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.providerLatency = time.Second
		users := c.signInUsers("user", 33) // one more than the limit of concurrent checks
		time.Sleep(40 * time.Minute)

		var all sync.WaitGroup
		all.Go(func() { c.renewAtRate(users, 1000) })
		time.Sleep(c.providerLatency / 2)
		synctest.Wait()
		view, config := *c.view, *c.view.Config
		view.Config, config.Settings = &config, nil
		c.setView(&view)

		all.Wait()
		c.wantCalls(32)
	})
}

func TestNodeWithoutViewIsUnavailable(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	id, secret := c.signIn(ana, true)
	s, ctx := c.currentLeader(), t.Context()
	c.view = nil

	errs := map[string]error{}
	_, errs["ListSessions"] = s.ListSessions(ctx, nil)
	_, errs["ScanSessions"] = s.ScanSessions(ctx)
	_, errs["ListConsents"] = s.ListConsents(ctx, &iapmeshv1.ListConsentsRequest{Subject: ana})
	_, errs["IdentitiesOf"] = s.IdentitiesOf(ctx, ana)
	_, errs["Renew"] = s.Renew(ctx, id, host, secret)

	for method, err := range errs {
		if !fault.Is(err, fault.Unavailable) || !strings.Contains(err.Error(), "no view of the mesh") {
			t.Errorf("%s: got error %v, want Unavailable with \"no view of the mesh\"", method, err)
		}
	}
}
