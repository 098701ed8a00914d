package control_test

import (
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	nodeclock "github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const oneDay = 24 * time.Hour

// allUpgradedNodesReport is allNodesReport for nodes with all features.
func (w *fixture) allUpgradedNodesReport() {
	(&sshFixture{regionFixture: &regionFixture{fixture: w}}).allNodesReport()
}

// jumpClock moves only the wall clock by d, and waits for the leader to run its periodic tasks.
func (w *fixture) jumpClock(d time.Duration) {
	w.t.Helper()
	w.clock.jump(d)
	w.allUpgradedNodesReport()
	w.settled()
}

// settledState waits until the leader has no more work to do, and returns the revision of every key in the
// store.
func (w *fixture) settledState() (all map[string]string) {
	w.t.Helper()
	waittest.Eventually(w.t, "the stored state has stopped changing", func() bool {
		before := all
		w.allUpgradedNodesReport()
		w.settled()
		entries, _, err := w.engine.List(w.t.Context(), "")
		must.Do(w.t, err)
		all = map[string]string{}
		for _, e := range entries {
			all[e.Key] = e.Revision.String()
		}
		return maps.Equal(before, all) && len(w.pendingRecords()) == 0
	})
	return all
}

// writeTimestampedRecords writes one record of each kind that contains a timestamp. It returns the ID of a
// provisioning key that expires in an hour.
func (w *requestFixture) writeTimestampedRecords(name string) (key string) {
	w.t.Helper()
	ctx := w.t.Context()
	key = w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Ttl = durationpb.New(time.Hour) }).ID()
	w.rotate(w.issue(nil).ID())
	w.boot = w.issue(nil)
	w.proxyIn("eu-west", name)

	must.Do(w.t, errOf2(w.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, name, false)))
	w.write(state.PutLifted(&keyring.Revocation{Kind: keyring.RevokeSubject, Value: "okta/" + name}, "admin/ana",
		w.WriteTime()))

	admin, err := keyring.NewAdmin(name, keyring.Owner, public(newKey(w.t)), w.WriteTime())
	must.Do(w.t, err)
	w.write(state.PutAdmin(&admin))
	must.Do(w.t, w.answer("bob", w.asks("root", time.Hour), iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED))

	must.Do(w.t, errOf3(w.Secrets.RotateAuthority(ctx, "admin/ana", false)))
	must.Do(w.t, errOf2(w.Secrets.RotateGossipKey(ctx, "admin/ana", false)))
	must.Do(w.t, errOf2(w.Secrets.RotateRecipientGroup(ctx, "admin/ana", keyring.GroupProxies)))
	return key
}

// The test compares the whole stored state, so it also covers leader tasks that are added later.
func TestUnconfirmedClockJumpChangesNoRecord(t *testing.T) {
	t.Parallel()
	w := startRequests(t)
	w.run(w.service.Run)
	w.jumpClock(0)
	key := w.writeTimestampedRecords("early")
	before, ca := w.settledState(), w.view().Keyring.ActiveAuthority().Serial

	for _, jump := range []time.Duration{oneDay, 45 * oneDay, 400 * oneDay, -400 * oneDay} {
		for _, d := range []time.Duration{jump, -jump} {
			w.jumpClock(d)
			if diff := cmp.Diff(before, w.settledState()); diff != "" {
				t.Fatalf("the stored state changed after a clock jump of %s (-before +after):\n%s", d, diff)
			}
		}
	}

	w.jumpClock(500 * oneDay)
	late := newJoiner(t, w.boot, "late", "eu-west", iapmeshv1.Role_ROLE_PROXY)
	late.body.Features = feature.All().Names()
	wantKind(t, "a key that has expired by the new time", errOf2(w.Provision.Join(t.Context(), late.attempt())),
		fault.Denied, "expired")

	w.clock.advance(nodeclock.Hold)
	waittest.Eventually(w.t, "the leader has expired and rotated records after the new time was confirmed", func() bool {
		w.allUpgradedNodesReport()
		k := w.view().Keyring
		return w.key(key).State == keyring.KeyExpired && k.Revocations[keyring.RevokeSession]["early"] == nil &&
			len(k.Lifted) == 0 && k.ActiveAuthority().Serial != ca && len(w.view().AccessRequests()) == 0
	})
}

// latestTimes walks v and stores in found the latest value of each time.Time field, keyed by "Type.Field".
func latestTimes(v reflect.Value, name string, found map[string]time.Time) {
	switch {
	case v.Type() == reflect.TypeFor[time.Time]():
		if at := v.Interface().(time.Time); at.After(found[name]) {
			found[name] = at
		}
	case v.Kind() == reflect.Pointer && !v.IsNil():
		latestTimes(v.Elem(), name, found)
	case v.Kind() == reflect.Map || v.Kind() == reflect.Slice && v.Type().Elem().Kind() != reflect.Uint8:
		for _, each := range v.Seq2() {
			latestTimes(each, name, found)
		}
	case v.Kind() == reflect.Struct && strings.HasSuffix(v.Type().PkgPath(), "/keyring"):
		for field, value := range v.Fields() {
			if field.IsExported() {
				latestTimes(value, v.Type().Name()+"."+field.Name, found)
			}
		}
	}
}

func TestFutureTimestampsAreCorrectedAfterClockReset(t *testing.T) {
	t.Parallel()
	const ahead = 1000 * oneDay
	w := startRequests(t)
	w.jumpClock(0)

	w.jumpClock(ahead)
	key := w.writeTimestampedRecords("wrong")
	w.settledState()
	chain := w.certificate(w.firstNode)

	w.jumpClock(-ahead)
	w.settledState()
	now := w.clock.now()

	found := map[string]time.Time{}
	latestTimes(reflect.ValueOf(w.view().Keyring.Contents), "", found)
	maps.DeleteFunc(found, func(_ string, at time.Time) bool { return at.Before(now.Add(ahead)) })
	// Nodes replace their certificates themselves, and no decision depends on the other two fields.
	want := []string{"Node.CertExpiresAt", "Secret.At", "Use.At"}
	if diff := cmp.Diff(want, slices.Sorted(maps.Keys(found))); diff != "" {
		t.Errorf("fields that still hold a future timestamp (-want +got):\n%s", diff)
	}

	if left := w.key(key).ExpiresAt.Sub(now); left != time.Hour {
		t.Errorf("remaining lifetime of the key = %s, want 1h", left)
	}
	w.wantMemberFor("approved while the clock was ahead", time.Hour)
	for _, c := range chain {
		if now.Before(c.NotBefore) {
			t.Errorf("the certificate of %s is not valid before %s, want it to be valid now", c.Subject, c.NotBefore)
		}
	}
}

func TestRevocationWrittenWithSlowClockKeepsFullLifetime(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.jumpClock(0)

	w.jumpClock(-45 * oneDay)
	must.Do(t, errOf2(w.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, "stolen", false)))
	w.jumpClock(45 * oneDay)

	if r := w.view().Keyring.Revocations[keyring.RevokeSession]["stolen"]; r == nil ||
		r.ExpiresAt.Sub(w.clock.now()) < keyring.MaxSession {
		t.Errorf("revocation after the clock was corrected = %+v, want it to last at least MaxSession", r)
	}
}

func TestClockJumpIsNotConfirmedWhileProxyDisagrees(t *testing.T) {
	t.Parallel()
	w := start(t)
	proxy := w.joined(w.boot, "proxy", "eu-west", iapmeshv1.Role_ROLE_PROXY)
	w.jumpClock(0)
	w.jumpClock(oneDay)

	jumpAfterProxyOffset := func(off time.Duration) time.Duration {
		for range 2 {
			w.Reports.Set(proxy.id(), &iapmeshv1.NodeReport{Clock: timestamppb.New(w.clock.now().Add(off))})
			w.settled()
			w.clock.advance(nodeclock.Hold * 2 / 3)
		}
		return w.Clock.Read().Jump()
	}

	if jumpAfterProxyOffset(-oneDay) != oneDay {
		t.Error("the leader confirmed its clock jump although a proxy still reports the old time")
	}
	if jumpAfterProxyOffset(oneDay) != 0 { // a proxy whose clock is even further ahead does not dispute that the time has passed
		t.Error("the clock jump is still unconfirmed, want it confirmed when the proxy's clock is ahead")
	}
}

func TestBackwardClockJumpIsAcceptedAfterHoldPeriod(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.jumpClock(0)
	before := w.WriteTime()

	w.jumpClock(-oneDay)
	if at := w.WriteTime(); at.Before(before) {
		t.Errorf("write time after a backward jump = %s, want it not before the earlier write time %s", at, before)
	}

	w.clock.advance(nodeclock.Hold)
	if at := w.WriteTime(); !at.Equal(w.clock.now().Round(0)) {
		t.Errorf("write time after the hold period = %s, want the clock's time %s", at, w.clock.now())
	}
}
