package console

import (
	"context"
	"maps"
	"sync"
	"time"
)

const (
	// waitForReading is how long a page waits. What takes longer comes by an event.
	waitForReading = 1500 * time.Millisecond
	forgetReading  = 24 * time.Hour
	readers        = 2 // so that a long proof does not keep out everything else
	maxWaiting     = 16
)

// readings are results that need a long look at the audit log. All pages and their streams share them, so
// that more administrators do not mean more work for the aggregators.
type readings struct {
	now  func() time.Time
	jobs chan func(context.Context)

	mu    sync.Mutex
	named map[string]*reading // guarded by mu
}

type reading struct {
	result
	running chan struct{} // closed when the next result is there; nil: nobody reads now
}

// result is the last that was read. At is zero if there is none yet.
type result struct {
	Value   any
	Err     error
	At      time.Time
	Took    time.Duration
	Reading bool // a newer one is on its way
}

func newReadings(now func() time.Time) *readings {
	return &readings{now: now, jobs: make(chan func(context.Context), maxWaiting), named: map[string]*reading{}}
}

func (rs *readings) run(ctx context.Context) error {
	var group sync.WaitGroup
	for range readers {
		group.Go(func() {
			for {
				select {
				case <-ctx.Done():
					return
				case job := <-rs.jobs:
					job(ctx)
				}
			}
		})
	}
	group.Wait()
	return nil
}

// last returns the last result of this name, and begins nothing.
func (rs *readings) last(name string) result {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	r := rs.named[name]
	if r == nil {
		return result{}
	}
	out := r.result
	out.Reading = r.running != nil
	return out
}

// get returns the result of this name. If that is older than maxAge, and than restFactor times as long as it
// took, it has a new one read, and waits a moment for that.
func (rs *readings) get(
	ctx context.Context, name string, maxAge time.Duration, read func(context.Context) (any, error),
) result {
	if last := rs.last(name); !last.Reading && rs.now().Sub(last.At) >= max(maxAge, restFactor*last.Took) {
		rs.begin(ctx, name, read)
	}
	return rs.last(name)
}

// begin has a new result read, unless that is under way, and waits a moment for it.
func (rs *readings) begin(ctx context.Context, name string, read func(context.Context) (any, error)) {
	rs.mu.Lock()
	maps.DeleteFunc(rs.named, func(_ string, r *reading) bool {
		return r.running == nil && rs.now().Sub(r.At) > forgetReading
	})
	if rs.named[name] == nil {
		rs.named[name] = &reading{}
	}
	r := rs.named[name]
	job := func(ctx context.Context) {
		began := time.Now()
		value, err := read(ctx)
		rs.mu.Lock()
		defer rs.mu.Unlock()
		close(r.running)
		r.result, r.running = result{Value: value, Err: err, At: rs.now(), Took: time.Since(began)}, nil
	}
	if r.running == nil {
		select {
		case rs.jobs <- job:
			r.running = make(chan struct{})
		default: // too many wait: the next event of the page tries again
		}
	}
	running := r.running
	rs.mu.Unlock()
	select {
	case <-running:
	case <-ctx.Done():
	case <-time.After(waitForReading):
	}
}
