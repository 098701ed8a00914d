package collect_test

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// receiver is a fake export destination that records the entries it receives.
type receiver struct {
	mu      sync.Mutex
	failing bool
	calls   int
	taken   []collect.Entry
}

func (r *receiver) send(_ context.Context, entries []collect.Entry) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls++
	if r.failing {
		return errors.New("no answer")
	}
	r.taken = append(r.taken, entries...)
	return nil
}

func (r *receiver) fail(on bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failing = on
}

func (r *receiver) attempts() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.calls
}

// paths returns the paths of the node's decision records, in the order in which they were received.
func (r *receiver) paths(node string) (all []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range r.taken {
		if e.Record.Kind == audit.KindDecision && e.ID.Node == node {
			all = append(all, e.Record.Path)
		}
	}
	return all
}

// export runs an exporter until stop is called or the test ends.
func export(t *testing.T, a *collect.Aggregator, send func(context.Context, []collect.Entry) error) (stop func()) {
	t.Helper()
	e, err := a.NewExporter("siem", send)
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		if err := e.Run(ctx); !errors.Is(err, context.Canceled) {
			t.Errorf("exporter stopped with error %v, want context.Canceled", err)
		}
	})
	stop = func() { cancel(); running.Wait() }
	t.Cleanup(stop)
	return stop
}

func TestExportResumesAfterReceiverFailure(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	agg := serve(t, dir)
	var running atomic.Pointer[server] // atomic, because the shippers read it while the test replaces the aggregator
	running.Store(agg)
	current, spool := running.Load, t.TempDir()
	n1, n2 := start(t, "n1", spool, current), start(t, "n2", t.TempDir(), current)
	n1.append(t, decisions(0, 1200)...)

	r := &receiver{failing: true}
	stop := export(t, agg.Aggregator, r.send)
	waittest.Eventually(t, "the exporter has made two attempts", func() bool { return r.attempts() >= 2 })
	n2.append(t, decisions(0, 10)...)
	waittest.Eventually(t, "all records are acknowledged although the export fails",
		func() bool { return n1.Depth()+n2.Depth() == 0 })

	r.fail(false)
	waittest.Eventually(t, "all records of n2 are exported",
		func() bool { return slices.Equal(r.paths("n2"), numbers(0, 10)) })
	waittest.Eventually(t, "all records of n1 are exported",
		func() bool { return slices.Equal(r.paths("n1"), numbers(0, 1200)) })

	// A restarted node begins a new run, and a restarted exporter resumes where it stopped.
	stop()
	n1.stop()
	n1 = start(t, "n1", spool, current)
	n1.append(t, decisions(1200, 1300)...)
	waittest.Eventually(t, "all records are acknowledged", func() bool { return n1.Depth() == 0 })

	agg.stop()
	agg = serve(t, dir)
	running.Store(agg)
	export(t, agg.Aggregator, r.send)
	n1.append(t, decisions(1300, 1310)...)
	waittest.Eventually(t, "every record of n1 is exported exactly once",
		func() bool { return slices.Equal(r.paths("n1"), numbers(0, 1310)) })
	if got := r.paths("n2"); !slices.Equal(got, numbers(0, 10)) {
		t.Errorf("exported paths of n2 = %v, want 0 to 9, each once", got)
	}
}

// The test simulates a killed process by copying the aggregator's directory while the receiver holds a
// batch that it has not yet acknowledged.
func TestExportLosesNoRecordsWhenAggregatorIsKilled(t *testing.T) {
	t.Parallel()
	dir, killed := t.TempDir(), t.TempDir()
	agg := serve(t, dir)
	n := start(t, "n1", t.TempDir(), func() *server { return agg })
	n.append(t, decisions(0, 1200)...)
	waittest.Eventually(t, "all records are acknowledged", func() bool { return n.Depth() == 0 })

	var before receiver
	over := make(chan struct{})
	export(t, agg.Aggregator, func(ctx context.Context, entries []collect.Entry) error {
		if before.attempts() == 2 {
			return errors.New("the process is gone")
		}
		err := before.send(ctx, entries)
		if before.attempts() == 2 {
			defer close(over)
			return errors.Join(err, exec.CommandContext(t.Context(), "cp", "-a", dir+"/.", killed).Run())
		}
		return err
	})

	<-over
	var after receiver
	export(t, open(t, killed), after.send)
	waittest.Eventually(t, "the last record is exported",
		func() bool { return slices.Contains(after.paths("n1"), "1199") })

	first, second := before.paths("n1"), after.paths("n1")
	if len(first) == 0 || len(second) == 1200 || !slices.Contains(second, first[len(first)-1]) {
		t.Errorf("exported %d records before the kill and %d after, want the unacknowledged batch resent but no older batch",
			len(first), len(second))
	}
	if all := slices.Compact(slices.Sorted(slices.Values(append(first, second...)))); len(all) != 1200 {
		t.Errorf("distinct exported records = %d, want 1200", len(all))
	}
}

// A hostile node can write records of 64 KiB. A batch of 500 such records would take gigabytes in a
// receiver's format.
func TestExportLimitsBatchSize(t *testing.T) {
	t.Parallel()
	agg := serve(t, t.TempDir())
	n := start(t, "n1", t.TempDir(), func() *server { return agg })
	records := decisions(0, 490)
	for i := range records {
		records[i].Path = strings.Repeat("p", 2048)
		records[i].Policies = slices.Repeat([]string{strings.Repeat("q", 64)}, 16)
	}

	n.append(t, records...)
	waittest.Eventually(t, "all records are acknowledged", func() bool { return n.Depth() == 0 })

	var sent, largest atomic.Int64
	export(t, agg.Aggregator, func(_ context.Context, entries []collect.Entry) error {
		size := 0
		for _, e := range entries {
			size += len(e.Record.AppendJSON(nil))
		}
		largest.Store(max(largest.Load(), int64(size)))
		sent.Add(int64(len(entries)))
		return nil
	})

	waittest.Eventually(t, "all records are exported",
		func() bool { return sent.Load() == 491 }) // includes the run's start record
	if got := largest.Load(); got > 1<<20+audit.MaxBody {
		t.Errorf("largest batch = %d bytes, want at most 1 MiB plus one record", got)
	}
}

func TestExportMetricsCountSentAndWaitingRecords(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	agg := serve(t, dir)
	n := start(t, "n1", t.TempDir(), func() *server { return agg })
	n.append(t, decisions(0, 700)...)
	waittest.Eventually(t, "all records are acknowledged", func() bool { return n.Depth() == 0 })
	n.stop()
	agg.stop()

	registry := prometheus.NewRegistry()
	r := &receiver{failing: true}
	export(t, openWith(t, dir, registry), r.send)
	counts := func(sent, waiting float64) func() bool {
		return func() bool {
			families, err := registry.Gather()
			if err != nil {
				t.Fatal(err)
			}
			got := map[string]float64{}
			for _, f := range families {
				m := f.Metric[0]
				got[f.GetName()] = m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
			return got["iapmesh_audit_export_records_total"] == sent &&
				got["iapmesh_audit_export_waiting_records"] == waiting
		}
	}

	waittest.Eventually(t, "all wait", counts(0, 701)) // includes the run's start record
	r.fail(false)
	waittest.Eventually(t, "all are sent", counts(701, 0))
}

func TestExportContinuesPastDamagedFrame(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	agg := serve(t, dir)
	n := start(t, "n1", t.TempDir(), func() *server { return agg })
	n.append(t, decisions(0, 10)...)
	waittest.Eventually(t, "all records are acknowledged", func() bool { return n.Depth() == 0 })

	files, err := filepath.Glob(filepath.Join(dir, "n1", "*", "*.segment"))
	if err != nil || len(files) != 1 {
		t.Fatalf("segment files = %v, error %v; want exactly one file", files, err)
	}

	data, err := os.ReadFile(files[0])
	if err != nil {
		t.Fatal(err)
	}
	f, err := os.OpenFile(files[0], os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt([]byte{^data[len(data)-1]}, int64(len(data)-1)); err != nil {
		t.Fatal(err)
	}

	var r receiver
	export(t, agg.Aggregator, r.send)
	waittest.Eventually(t, "the records before the damage are exported",
		func() bool { return slices.Equal(r.paths("n1"), numbers(0, 10)) })
	n.append(t, decisions(10, 20)...)
	waittest.Eventually(t, "the records after the damage are exported",
		func() bool { return slices.Equal(r.paths("n1"), numbers(0, 20)) })
}

func TestExportSkipsRecordsThatReceiverRejects(t *testing.T) {
	t.Parallel()
	agg := serve(t, t.TempDir())
	n := start(t, "n1", t.TempDir(), func() *server { return agg })
	n.append(t, decisions(0, 20)...)
	waittest.Eventually(t, "all records are acknowledged", func() bool { return n.Depth() == 0 })

	var r receiver
	var broken atomic.Bool // while true, the receiver rejects every batch
	broken.Store(true)
	export(t, agg.Aggregator, func(ctx context.Context, entries []collect.Entry) error {
		bad := func(e collect.Entry) bool {
			return e.Record.Path == "0" || e.Record.Path == "13" || e.Record.Path == "20"
		}
		if broken.Load() || len(entries) > 4 || slices.ContainsFunc(entries, bad) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.calls++
			return collect.ErrRefused
		}
		return r.send(ctx, entries)
	})

	waittest.Eventually(t, "the exporter has made more than 10 attempts", func() bool { return r.attempts() > 10 })
	broken.Store(false)
	taken := func() []string { return slices.Compact(slices.Sorted(slices.Values(r.paths("n1")))) }
	want := slices.DeleteFunc(numbers(0, 20), func(path string) bool { return path == "0" || path == "13" })
	slices.Sort(want)
	waittest.Eventually(t, "all records except the rejected ones are exported",
		func() bool { return slices.Equal(taken(), want) })

	n.append(t, decisions(20, 21)...) // a rejected record that is alone in its batch
	waittest.Eventually(t, "record 20 is acknowledged", func() bool { return n.Depth() == 0 })
	n.append(t, decisions(21, 22)...)
	waittest.Eventually(t, "the record after the rejected one is exported",
		func() bool { return slices.Contains(taken(), "21") })
}

// Loki responds with 400 to a batch that contains an old record, and a first export starts with the oldest
// records. See https://grafana.com/docs/loki/latest/operations/request-validation-rate-limits/
func TestExportSkipsRecordsTooOldForReceiver(t *testing.T) {
	t.Parallel()
	agg := serve(t, t.TempDir())
	n := start(t, "n1", t.TempDir(), func() *server { return agg })

	var r receiver
	var oldest, refusals atomic.Int64 // oldest is the path of the oldest record that the receiver accepts
	stores := func(from, to int) {
		n.append(t, decisions(from, to)...)
		waittest.Eventually(t, "all records are acknowledged", func() bool { return n.Depth() == 0 })
	}
	hasAll := func(from, to int) func() bool {
		return func() bool {
			taken := r.paths("n1")
			return !slices.ContainsFunc(numbers(from, to), func(p string) bool { return !slices.Contains(taken, p) })
		}
	}

	oldest.Store(1100)
	stores(0, 2000)
	export(t, agg.Aggregator, func(ctx context.Context, entries []collect.Entry) error {
		for _, e := range entries {
			if path, _ := strconv.ParseInt(e.Record.Path, 10, 64); path < oldest.Load() {
				refusals.Add(1)
				return collect.ErrRefused
			}
		}
		return r.send(ctx, entries)
	})

	waittest.Eventually(t, "all newer records", hasAll(1100, 2000))
	if first := r.paths("n1")[0]; first == "1999" {
		t.Error("the newest record was exported first, want an older one: the receiver may reject older records after it")
	}

	// Now all stored records are too old, including the ones that the receiver has already accepted.
	oldest.Store(2010)
	before := refusals.Load()
	stores(2000, 2010)
	waittest.Eventually(t, "the receiver has rejected several more batches",
		func() bool { return refusals.Load() > before+6 })
	stores(2010, 2020)
	waittest.Eventually(t, "the records that came later", hasAll(2010, 2020))
}
