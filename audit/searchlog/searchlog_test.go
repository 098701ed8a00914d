package searchlog

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestFilterFormatsSearchRequestAsKeyValuePairs(t *testing.T) {
	t.Parallel()
	for want, req := range map[string]proto.Message{
		"all":                       &iapmeshv1.FetchRequest{},
		"node=n starts=2":           &iapmeshv1.FetchRequest{Node: "n", Starts: []*iapmeshv1.FetchStart{{}, {}}},
		"user=a@b limit=5":          &iapmeshv1.QueryRequest{User: "a@b", Limit: 5, ReportCoverage: true},
		"follow=true routes=a,b":    &iapmeshv1.QueryRequest{Follow: true, Routes: []string{"a", "b"}},
		"from=1970-01-01T00:00:01Z": &iapmeshv1.SummarizeRequest{From: timestamppb.New(time.Unix(1, 0))},
		`text="x user=bob\x1b"`:     &iapmeshv1.QueryRequest{Text: "x user=bob\x1b"},
		`text="ana"`:                &iapmeshv1.QueryRequest{Text: strings.Repeat("\t", 200) + "ana"},
	} {
		if got := Filter(req); got != want {
			t.Errorf("Filter = %s, want %s", got, want)
		}
	}
}

func TestLongValuesDoNotDisplaceOtherFields(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("<", 100_000)
	filter := Filter(&iapmeshv1.QueryRequest{User: long, Text: "ana", Routes: slices.Repeat([]string{long}, 50),
		FirstEvents: true})

	got := Search{Filter: filter}.Record(time.Time{}).Detail["filter"]
	if !strings.Contains(got, `…" text=ana `) || !strings.HasSuffix(got, ",…+43 first_events=true") {
		t.Errorf("recorded filter = %s, want the long values truncated, and text and first_events kept", got)
	}
}

func TestDelayedRecordIncludesSearchStartTime(t *testing.T) {
	t.Parallel()
	s := Search{Time: time.Unix(0, 0)}
	for delay, want := range map[time.Duration]string{time.Second: "", time.Hour: "1970-01-01T00:00:00Z"} {
		if got := s.Record(s.Time.Add(delay)).Detail["searched_at"]; got != want {
			t.Errorf("searched_at of a record delayed by %v = %q, want %q", delay, got, want)
		}
	}
}

func TestMergerRecordsEachSearchOnce(t *testing.T) {
	t.Parallel()
	var merger Merger
	for _, step := range []struct {
		name, aggregator, id, admin, filter string
		second                              int64
		err                                 error
		writes                              bool
	}{
		{"full spool", "a", "1", "ana", "all", 0, errors.New("full"), true},
		{"retry after a failure", "a", "1", "ana", "all", 0, nil, true},
		{"retry after a lost response", "a", "1", "ana", "all", 0, nil, false},
		{"second aggregator", "b", "2", "ana", "all", 1, nil, false},
		{"repeated search", "b", "3", "ana", "all", 2, nil, true},
		{"other filter", "c", "4", "ana", "user=x", 2, nil, true},
		{"other administrator", "c", "5", "bob", "all", 2, nil, true},
		{"much later", "c", "6", "ana", "all", 60, nil, true},
	} {
		req := &iapmeshv1.RecordReadingRequest{Admin: step.admin, Search: &iapmeshv1.AuditSearch{
			Id: step.id, Filter: step.filter, Time: timestamppb.New(time.Unix(step.second, 0))}}

		wrote := false
		err := merger.Record(step.aggregator, req, func() error {
			wrote = true
			return step.err
		})
		if wrote != step.writes || !errors.Is(err, step.err) {
			t.Errorf("%s: Record wrote = %t with error %v, want wrote = %v and error %v",
				step.name, wrote, err, step.writes, step.err)
		}
	}
}

// testQueue is a running queue whose writes fail while full is set.
type testQueue struct {
	*Queue
	stop          func()
	log           strings.Builder
	metrics       *prometheus.Registry
	full          atomic.Bool
	written, lost atomic.Int64
}

func startQueue(t *testing.T) *testQueue {
	t.Helper()
	q := &testQueue{metrics: prometheus.NewRegistry()}
	q.Queue = NewQueue(Config{Gap: func(string) { q.lost.Add(1) }, Registerer: q.metrics,
		Logger: slog.New(slog.NewTextHandler(&q.log, nil))})

	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- q.Run(ctx) }()
	q.stop = func() {
		cancel()
		<-done
	}
	return q
}

func (q *testQueue) search(filter string) {
	s := Search{By: audit.Actor{Subject: "admin/ana"}, Action: audit.ActionSearch, Filter: filter}
	q.Add(s, func(context.Context) error {
		if q.full.Load() {
			return errors.New("full")
		}
		q.written.Add(1)
		return nil
	})
}

func TestQueueIsBoundedAndCountsDroppedRecords(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		q := startQueue(t)
		q.search("first")
		if q.written.Load() != 1 {
			t.Error("Add returned before the search's record was written, want it written first")
		}

		q.full.Store(true)
		began := time.Now()
		for range 1 + maxWaiting { // one more than the queue's capacity, because Run holds one record while it retries
			q.search("delayed")
		}
		q.search("dropped")
		if took := time.Since(began); took > maxDelay {
			t.Errorf("the searches waited for %v, want at most maxDelay", took)
		}

		q.full.Store(false)
		time.Sleep(2 * retryEvery)
		if written, lost := q.written.Load(), q.lost.Load(); written != 2+maxWaiting || lost != 1 {
			t.Errorf("%d records written and %d lost, want maxWaiting+2 written and 1 lost", written, lost)
		}

		q.stop()
		if log := q.log.String(); strings.Count(log, "filter=delayed") != 1+maxWaiting ||
			!strings.Contains(log, `not recorded" by=admin/ana action=audit.search filter=dropped`) {
			t.Errorf("log = %.500s, want every delayed search and the dropped search listed", log)
		}
		if metrics, err := q.metrics.Gather(); err != nil || metrics[0].Metric[0].Counter.GetValue() != 1 {
			t.Errorf("Gather = %v, %v, want the counter of dropped records at 1", metrics, err)
		}
	})
}

func TestQueueWritesOrCountsRecordsAtShutdown(t *testing.T) {
	t.Parallel()
	for staysFull, wantLost := range map[bool]int64{false: 0, true: 2} {
		synctest.Test(t, func(t *testing.T) {
			q := startQueue(t)
			q.full.Store(true)
			q.search("first")
			q.search("second")
			synctest.Wait()

			q.full.Store(staysFull)
			q.stop()
			if written, lost := q.written.Load(), q.lost.Load(); lost != wantLost || written+lost != 2 {
				t.Errorf("spool stays full = %t: %d records written and %d lost, want %v of the 2 lost and the rest written",
					staysFull, written, lost, wantLost)
			}
		})
	}
}
