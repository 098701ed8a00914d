package searchlog

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	maxWaiting  = 1000
	maxDelay    = 250 * time.Millisecond // how long a search waits for its record
	retryEvery  = time.Second
	flushWithin = time.Second // at shutdown
)

// Config configures a Queue. All fields are required.
type Config struct {
	Gap        func(reason string) // counts one lost record in the audit log
	Logger     *slog.Logger        // must not suppress repeated messages
	Registerer prometheus.Registerer
}

// Queue holds searches in memory until their records are written. Before a search runs, it has been written
// to either the audit log or the node's own log, so even a crash cannot lose it silently.
type Queue struct {
	cfg     Config
	waiting chan *entry
	dropped prometheus.Counter

	failing atomic.Bool  // the last write failed
	gaps    atomic.Int64 // dropped searches not yet reported to the audit log
}

type entry struct {
	search  Search
	write   func(context.Context) error
	written chan struct{}
}

// NewQueue returns an empty queue.
func NewQueue(cfg Config) *Queue {
	return &Queue{cfg: cfg, waiting: make(chan *entry, maxWaiting),
		dropped: promauto.With(cfg.Registerer).NewCounter(prometheus.CounterOpts{
			Name: "iapmesh_audit_searches_unrecorded_total",
			Help: "Searches of the audit log whose record was dropped because too many records were waiting.",
		})}
}

// Add queues a call to write, which is retried until it succeeds, and waits briefly for it. Add takes no
// context, because a client must not be able to cancel its own record.
func (q *Queue) Add(s Search, write func(context.Context) error) {
	e := &entry{search: s, write: write, written: make(chan struct{})}
	select {
	case q.waiting <- e:
	default:
		q.drop(s)
		return
	}

	if !q.failing.Load() {
		select {
		case <-e.written:
			return
		case <-time.After(maxDelay):
		}
	}
	q.logger(s).Info("a search of the audit log is waiting to be recorded")
}

// Run writes the records in order until ctx is canceled, and then makes a final attempt to flush them.
func (q *Queue) Run(ctx context.Context) error {
	var current *entry
	for ctx.Err() == nil {
		switch {
		case current == nil:
			select {
			case current = <-q.waiting:
			case <-ctx.Done():
			}
		case q.write(ctx, current):
			current = nil

			// Report dropped searches only after a successful write, because those reports could otherwise use the
			// reserved space of a full spool.
			q.reportGaps()
		default:
			_ = wait.Sleep(ctx, retryEvery) // the loop checks ctx
		}
	}

	q.flush(context.WithoutCancel(ctx), current)
	return nil
}

// flush writes current, which may be nil, and all waiting records. After a failure, it drops the rest.
func (q *Queue) flush(ctx context.Context, current *entry) {
	ctx, cancel := context.WithTimeout(ctx, flushWithin)
	defer cancel()

	var rest []*entry
	if current != nil {
		rest = append(rest, current)
	}
	for range len(q.waiting) {
		rest = append(rest, <-q.waiting)
	}

	for len(rest) > 0 && q.write(ctx, rest[0]) {
		rest = rest[1:]
	}
	for _, e := range rest {
		q.drop(e.search)
	}
	q.reportGaps()
}

func (q *Queue) write(ctx context.Context, e *entry) (ok bool) {
	err := e.write(ctx)
	wasFailing := q.failing.Swap(err != nil)

	if err == nil {
		close(e.written)
	} else if !wasFailing && ctx.Err() == nil {
		q.cfg.Logger.Warn("cannot record searches of the audit log; retrying", "error", err)
	}
	return err == nil
}

func (q *Queue) drop(s Search) {
	q.logger(s).Warn("a search of the audit log was not recorded")
	q.dropped.Inc()
	q.gaps.Add(1)
}

func (q *Queue) reportGaps() {
	for range q.gaps.Swap(0) {
		q.cfg.Gap("searches of the audit log were not recorded; see this node's log")
	}
}

func (q *Queue) logger(s Search) *slog.Logger {
	return q.cfg.Logger.With("by", s.By.Subject, "action", s.Action, "filter", s.Filter)
}
