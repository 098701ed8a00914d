package web

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/console/internal/ui"
)

const (
	// cacheWait is how long a page waits for a query. Slower results arrive in a live update.
	cacheWait    = 1500 * time.Millisecond
	cacheExpiry  = 24 * time.Hour
	cacheWorkers = 2 // more than one, so that verifying the audit log does not block other queries
	maxWaiting   = 16
)

// Cache runs slow queries in the background and shares their results between requests, so that more open
// pages do not cause more load on the aggregators.
type Cache struct {
	now  func() time.Time
	jobs chan func(context.Context)

	mu    sync.Mutex
	named map[string]*cacheEntry // guarded by mu
}

type cacheEntry struct {
	Cached
	running chan struct{} // closed when the query finishes; nil if none is running
}

// Cached is the latest result of a query. At is zero if there is none yet.
type Cached struct {
	Value   any
	Err     error
	At      time.Time
	Took    time.Duration
	Loading bool // a refresh is in progress
}

// NewCache returns an empty Cache.
func NewCache(now func() time.Time) *Cache {
	return &Cache{now: now, jobs: make(chan func(context.Context), maxWaiting), named: map[string]*cacheEntry{}}
}

// Run executes queries until ctx is canceled.
func (c *Cache) Run(ctx context.Context) error {
	var group sync.WaitGroup
	for range cacheWorkers {
		group.Go(func() {
			for {
				select {
				case <-ctx.Done():
					return
				case job := <-c.jobs:
					job(ctx)
				}
			}
		})
	}
	group.Wait()
	return nil
}

// Last returns the latest result without starting a query.
func (c *Cache) Last(name string) Cached {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := c.named[name]
	if r == nil {
		return Cached{}
	}
	out := r.Cached
	out.Loading = r.running != nil
	return out
}

// Get returns the cached result of the named query. It first calls Refresh if the result is older than both
// maxAge and restFactor times the query's duration, so slow queries run less often.
func (c *Cache) Get(
	ctx context.Context, name string, maxAge time.Duration, read func(context.Context) (any, error),
) Cached {
	if last := c.Last(name); !last.Loading && c.now().Sub(last.At) >= max(maxAge, restFactor*last.Took) {
		c.Refresh(ctx, name, read)
	}
	return c.Last(name)
}

// Refresh starts a query unless it is already running, and briefly waits for its result.
func (c *Cache) Refresh(ctx context.Context, name string, read func(context.Context) (any, error)) {
	c.mu.Lock()
	maps.DeleteFunc(c.named, func(_ string, r *cacheEntry) bool {
		return r.running == nil && c.now().Sub(r.At) > cacheExpiry
	})

	if c.named[name] == nil {
		c.named[name] = &cacheEntry{}
	}
	r := c.named[name]

	job := func(ctx context.Context) {
		began := time.Now()
		value, err := read(ctx)
		c.mu.Lock()
		defer c.mu.Unlock()
		close(r.running)
		r.Cached, r.running = Cached{Value: value, Err: err, At: c.now(), Took: time.Since(began)}, nil
	}

	if r.running == nil {
		select {
		case c.jobs <- job:
			r.running = make(chan struct{})
		default: // the queue is full, so the next live update retries
		}
	}
	running := r.running
	c.mu.Unlock()

	select {
	case <-running:
	case <-ctx.Done():
	case <-time.After(cacheWait):
	}
}

// StatsMaxAge is how long pages reuse cached statistics.
const StatsMaxAge = 10 * time.Second

// LastUpdated returns a sentence stating when a result was loaded, or "" if it is less than a minute old.
func (r *Request) LastUpdated(cached Cached) string {
	if r.Now().Sub(cached.At) < time.Minute {
		return ""
	}
	return "Last updated " + ui.OnTime(cached.At, r.Now()) + "."
}
