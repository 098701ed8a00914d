package healthcheck_test

import (
	"errors"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
)

var errDown = errors.New("down")

func newAddress() *healthcheck.Address {
	return &healthcheck.Address{Upstream: "http://app", Log: slog.New(slog.DiscardHandler)}
}

func TestStateKeepsFirstFailureTimeAndLatestError(t *testing.T) {
	t.Parallel()
	var s healthcheck.State
	began, later := time.Now(), errors.New("later")

	s.Suspect()
	if s.Status() != healthcheck.Suspect || s.Failure().Err != nil {
		t.Errorf("after Suspect: status = %d, failure = %v; want Suspect and no error", s.Status(), s.Failure())
	}

	s.Confirm(errDown, began)
	s.Suspect()
	s.Confirm(later, began.Add(time.Minute))
	if f := s.Failure(); !errors.Is(f.Err, later) || !f.Since.Equal(began) {
		t.Errorf("Failure = %v, want the latest error and the time of the first failure", f)
	}

	s.Pass()
	s.Confirm(errDown, began)
	if s.Status() != healthcheck.Healthy {
		t.Error("status after Pass and then Confirm is not Healthy; a check must not override a request that succeeded while it ran")
	}
}

func TestEjectionBacksOffAndEndsWithSlowStart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		a, now := newAddress(), func() int64 { return time.Now().UnixNano() }

		a.Unreachable(errDown)
		for _, ejection := range []time.Duration{time.Second, 2 * time.Second, 4 * time.Second} {
			time.Sleep(ejection - time.Nanosecond)
			early := a.Available(now())
			time.Sleep(time.Nanosecond)
			if early || !a.Available(now()) || a.Healthy() {
				t.Fatalf("want the address unhealthy, and available for a trial request exactly after %s", ejection)
			}
			a.Begin()
			a.Unreachable(errDown)
		}

		a.Responded()
		time.Sleep(5 * time.Second)
		if !a.Proven() || a.Share(now()) != 0.5 {
			t.Errorf("5s after recovery: Proven = %t, Share = %f; want true and 0.5", a.Proven(), a.Share(now()))
		}
	})
}

func TestWaitingRequestMakesOnlyItsHostSuspect(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := &healthcheck.Route{Hosts: map[string]bool{"a": true, "b": true}, States: new(healthcheck.States)}
		address, inUse := newAddress(), func(*healthcheck.Address) bool { return true }

		r.Subject(address, "a").Begin(time.Now())
		r.Subject(address, "b").Begin(time.Now())
		r.Observe(r.Subject(address, "b"), "b", "/", &http.Response{StatusCode: http.StatusOK})
		time.Sleep(5 * time.Second)

		if due := r.Due(inUse, 5*time.Second); len(due) != 1 || r.Host(due[0]) != "a" {
			t.Errorf("%d subjects are due, want only the one for host a", len(due))
		}
	})
}

func TestHealthStateIsSharedUnderWildcardAndDroppedForUnusedAddress(t *testing.T) {
	t.Parallel()
	r, address := &healthcheck.Route{States: new(healthcheck.States)}, newAddress()

	s := r.Subject(address, "one.example.com")
	if r.Subject(address, "two.example.com") != s {
		t.Error("two hosts under a wildcard have separate subjects, want one shared subject")
	}

	s.Fail(errDown, time.Now())
	r.Due(func(*healthcheck.Address) bool { return false }, time.Second)
	if f := r.Failure(address.Upstream); f.Err != nil {
		t.Errorf("failure of an address that the route no longer uses = %v, want none", f)
	}
}

func TestBriefNodeOutageLogsNoWarning(t *testing.T) {
	for name, tc := range map[string]struct {
		isNode        bool
		down, warning int // seconds per outage, and expected warnings per outage
	}{
		"application":          {false, 1, 1},
		"restarting node":      {true, 59, 0},
		"node that stays down": {true, 200, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			var log strings.Builder
			a := &healthcheck.Address{IsNode: tc.isNode, Log: slog.New(slog.NewTextHandler(&log, nil))}

			for range 2 {
				for range tc.down {
					a.Unreachable(errDown)
					time.Sleep(time.Second)
				}
				a.Connected()
			}

			if got := strings.Count(log.String(), "level=WARN"); got != 2*tc.warning {
				t.Errorf("%s: %d warnings for two outages, want %d:\n%s", name, got, 2*tc.warning, &log)
			}
		})
	}
}
