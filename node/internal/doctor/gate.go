package doctor

import (
	"context"
	"sync"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// pause is the shortest time from the start of one run to that of the next.
const pause = 2 * time.Second

// gate lets one run go on at a time, and keeps the pause, so that no caller can flood a server. Callers that
// overlap share a run. A later one never gets an old result.
type gate struct {
	mu      sync.Mutex
	running *run      // guarded by mu
	began   time.Time // of the last run; guarded by mu
}

type run struct {
	done   chan struct{}
	checks []*iapmeshv1.Check
}

// do returns the checks of work, which gets at most limit. The caller must not change them.
func (g *gate) do(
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
	// Others may wait for it, so it does not end with its first caller.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), limit)
	defer cancel()
	r.checks = work(ctx)
	g.mu.Lock()
	g.running = nil
	g.mu.Unlock()
	close(r.done)
	return r.checks, nil
}

// results collects the checks of goroutines.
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

// all waits for the goroutines.
func (r *results) all() []*iapmeshv1.Check {
	r.Wait()
	return r.checks
}

// slots limits how many things happen at once.
type slots chan struct{}

// take reports false if ctx has ended first.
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
