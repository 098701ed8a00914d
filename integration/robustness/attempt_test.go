package robustness_test

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"slices"
	"sync"
	"testing"
)

// attempt is a testing.TB that records a failure instead of reporting it, and has its own cleanups.
// Shrinking needs this, because it plays many sequences that are expected to fail.
type attempt struct {
	testing.TB
	ctx context.Context

	mu       sync.Mutex
	failure  string // the first recorded failure
	cleanups []func()
}

// failureOf runs a test function and its cleanups, and returns the first failure, if any.
func failureOf(t testing.TB, test func(testing.TB)) string {
	ctx, cancel := context.WithCancel(t.Context())
	a := &attempt{TB: t, ctx: ctx}

	isolate(func() { test(a) })
	cancel()
	for _, cleanup := range slices.Backward(a.cleanups) {
		isolate(cleanup)
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	return a.failure
}

// isolate runs f in its own goroutine and waits for it, so that f may call runtime.Goexit.
func isolate(f func()) {
	var done sync.WaitGroup
	done.Go(f)
	done.Wait()
}

func (a *attempt) Context() context.Context { return a.ctx }

func (a *attempt) Cleanup(f func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.cleanups = append(a.cleanups, f)
}

func (a *attempt) TempDir() string {
	dir := a.TB.TempDir()
	a.Cleanup(func() { _ = os.RemoveAll(dir) }) // the real test retries the removal, and reports any error
	return dir
}

func (a *attempt) Errorf(format string, args ...any) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.failure == "" {
		a.failure = fmt.Sprintf(format, args...)
	}
}

func (a *attempt) Fatalf(format string, args ...any) {
	a.Errorf(format, args...)
	runtime.Goexit()
}

func (a *attempt) Fatal(args ...any) { a.Fatalf("%s", fmt.Sprint(args...)) }
