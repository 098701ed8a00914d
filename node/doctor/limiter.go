package doctor

import (
	"context"
	"sync"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// pause is the minimum interval between the start of one run and the start of the next.
const pause = 2 * time.Second

// limiter allows one run at a time and enforces the pause between runs, so that no caller can flood a server.
// Concurrent callers share a run. A later caller never gets an old result.
type limiter struct {
	mu      sync.Mutex
	running *run      // guarded by mu
	began   time.Time // when the last run started; guarded by mu
}

type run struct {
	done   chan struct{}
	checks []*iapmeshv1.Check
}

// do runs work with a timeout of limit and returns its checks. The caller must not modify them.
func (g *limiter) do(
	ctx context.Context, limit time.Duration, work func(context.Context) []*iapmeshv1.Check,
) ([]*iapmeshv1.Check, error) {
	g.mu.Lock()
	if r := g.running; r != nil {
		g.mu.Unlock()
		select {
		case <-r.done:
			return r.checks, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	r, wait := &run{done: make(chan struct{})}, max(0, pause-time.Since(g.began))
	g.running, g.began = r, time.Now().Add(wait)
	g.mu.Unlock()

	<-time.After(wait)
	// Other callers may be waiting for this run, so it must not be canceled with the first caller.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), limit)
	defer cancel()
	r.checks = work(ctx)
	g.mu.Lock()
	g.running = nil
	g.mu.Unlock()
	close(r.done)
	return r.checks, nil
}

// results collects checks from concurrent goroutines.
type results struct {
	sync.WaitGroup
	mu     sync.Mutex
	checks []*iapmeshv1.Check // guarded by mu
}

func (r *results) add(checks ...*iapmeshv1.Check) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.checks = append(r.checks, checks...)
}

// all waits for the goroutines to finish and returns their checks.
func (r *results) all() []*iapmeshv1.Check {
	r.Wait()
	return r.checks
}

// slots is a semaphore that limits concurrency.
type slots chan struct{}

// take acquires a slot. It reports false if ctx is done first.
func (s slots) take(ctx context.Context) bool {
	select {
	case s <- struct{}{}:
		if ctx.Err() != nil {
			s.free()
			return false
		}
		return true
	case <-ctx.Done():
		return false
	}
}

func (s slots) free() { <-s }
