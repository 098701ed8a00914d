package collect_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/testkit/must"
)

type sendFunc = func(context.Context, []collect.Entry) error

// runExporter runs an exporter until stop is called or the test ends.
func runExporter(t *testing.T, a *copyingAggregator, send sendFunc) (e *collect.Exporter, stop func()) {
	t.Helper()
	e = must.Get(a.NewExporter("siem", send))

	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = e.Run(ctx) })
	stop = func() { cancel(); running.Wait() }
	t.Cleanup(stop)
	return e, stop
}

// statusAfter advances the fake clock by d, and returns the exporter's status.
func statusAfter(e *collect.Exporter, d time.Duration) collect.ExportStatus {
	time.Sleep(d)
	synctest.Wait()
	return e.Status()
}

func TestExportIsReportedStalledAfter90SecondsWithoutDelivery(t *testing.T) {
	t.Parallel()
	all, errDown := newRunFrames(t, 5, 40, "", nil), errors.New("connection refused")
	for name, c := range map[string]struct {
		send sendFunc
		want error
	}{
		"never connects": {func(context.Context, []collect.Entry) error { return errDown }, errDown},
		"rejects everything": {func(context.Context, []collect.Entry) error { return collect.ErrRefused },
			collect.ErrRefused},
		"never responds": {func(ctx context.Context, _ []collect.Entry) error {
			<-ctx.Done()
			return ctx.Err()
		}, nil},
		"accepts the same half of each retry": {func(_ context.Context, entries []collect.Entry) error {
			switch {
			case len(entries) > 20:
				return collect.ErrRefused
			case entries[0].ID.Seq > 0:
				return errDown
			}
			return nil
		}, errDown},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				a := startCopying(t, "agg-1", t.TempDir(), retention{})

				// The records come first, because a running exporter could send some of them in a smaller batch.
				arrived := time.Now()
				a.receive(t, all.part(0, 40))
				e, _ := runExporter(t, a, c.send)

				if s := statusAfter(e, 89*time.Second); !s.StalledSince.IsZero() || s.Waiting != 40 {
					t.Errorf("after 89 s: %+v, want 40 waiting records and no stall", s)
				}
				s := statusAfter(e, time.Second)
				if !s.StalledSince.Equal(arrived) || s.Waiting != 40 || !errors.Is(s.Err, c.want) {
					t.Errorf("after 90 s: %+v, want a stall since %v with the error %v", s, arrived, c.want)
				}
			})
		})
	}
}

func TestIdleExportIsNotReportedAsStalled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		a, r := startCopying(t, "agg-1", t.TempDir(), retention{}), &receiver{failing: true}
		e, _ := runExporter(t, a, r.send)
		if s := statusAfter(e, 5*time.Minute); s != (collect.ExportStatus{}) {
			t.Errorf("status of an idle exporter = %+v, want the zero value", s)
		}
	})
}

func TestExportStallStatusClearsAfterSuccessfulDelivery(t *testing.T) {
	t.Parallel()
	all := newRunFrames(t, 5, 50, "", nil)
	synctest.Test(t, func(t *testing.T) {
		a, r := startCopying(t, "agg-1", t.TempDir(), retention{}), &receiver{failing: true}
		a.receive(t, all.part(0, 40))
		e, _ := runExporter(t, a, r.send)
		if s := statusAfter(e, 2*time.Minute); s.StalledSince.IsZero() {
			t.Errorf("status while the receiver is down = %+v, want a stall", s)
		}

		r.fail(false)
		if s := statusAfter(e, 5*time.Minute); s != (collect.ExportStatus{}) {
			t.Errorf("status after the receiver recovered = %+v, want the zero value", s)
		}

		r.fail(true)
		a.receive(t, all.part(40, 50))
		if s := statusAfter(e, time.Minute); !s.StalledSince.IsZero() || s.Waiting != 10 {
			t.Errorf("status one minute into a new outage = %+v, want 10 waiting records and no stall: idle time must not count",
				s)
		}
	})
}

func TestSlowExportIsNotReportedAsStalled(t *testing.T) {
	t.Parallel()
	all := newRunFrames(t, 5, 40, "", nil)
	synctest.Test(t, func(t *testing.T) {
		a := startCopying(t, "agg-1", t.TempDir(), retention{})
		a.receive(t, all.part(0, 40))
		var accepted atomic.Int64
		e, _ := runExporter(t, a, func(ctx context.Context, entries []collect.Entry) error {
			if len(entries) > 10 {
				return collect.ErrRefused
			}
			defer accepted.Add(int64(len(entries)))
			return wait.Sleep(ctx, 80*time.Second)
		})

		for range 4 * 80 {
			if s := statusAfter(e, time.Second); !s.StalledSince.IsZero() {
				t.Fatalf("after %d accepted records: status = %+v, want no stall", accepted.Load(), s)
			}
		}
		if accepted.Load() != 40 {
			t.Errorf("the receiver has %d records, want 40", accepted.Load())
		}
	})
}

func TestDrainWaitsForLastRecordsUnlessExportFails(t *testing.T) {
	t.Parallel()
	all := newRunFrames(t, 5, 50, "", nil)
	for failing, left := range map[bool]uint64{false: 0, true: 10} {
		synctest.Test(t, func(t *testing.T) {
			a, r := startCopying(t, "agg-1", t.TempDir(), retention{}), &receiver{}
			a.receive(t, all.part(0, 40))
			e, stop := runExporter(t, a, r.send)
			synctest.Wait()

			r.fail(failing)
			a.receive(t, all.part(40, 50))
			if s := statusAfter(e, 0); s.Waiting != 0 {
				t.Errorf("status = %+v, want records in transit not counted as waiting", s)
			}

			began := time.Now()
			e.Drain(t.Context())
			stop()
			if s := e.Status(); s.Waiting != left || time.Since(began) > 2*time.Second {
				t.Errorf("failing=%v: status = %+v after draining for %v, want %d waiting records within 2s",
					failing, s, time.Since(began), left)
			}
		})
	}
}
