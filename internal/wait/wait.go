// Package wait provides context-aware sleeps, tickers and backoff for long-running loops.
package wait

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"
)

// Sleep waits for d and returns nil, or returns ctx.Err() if ctx is done first.
func Sleep(ctx context.Context, d time.Duration) error { return For(ctx, time.After(d)) }

// For waits until it receives from c or c is closed, and returns nil. It returns ctx.Err() if ctx is done
// first.
func For[T any](ctx context.Context, c <-chan T) error {
	select {
	case <-c:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Ticks returns an iterator that yields after each interval until ctx is done. Like time.Ticker, it drops
// ticks if the loop is slow.
func Ticks(ctx context.Context, interval time.Duration) func(yield func() bool) {
	return ticks(ctx, interval, false)
}

// NowAndTicks is like Ticks, but also yields once immediately, even if ctx is already done.
func NowAndTicks(ctx context.Context, interval time.Duration) func(yield func() bool) {
	return ticks(ctx, interval, true)
}

func ticks(ctx context.Context, interval time.Duration, now bool) func(yield func() bool) {
	return func(yield func() bool) {
		ticker := time.NewTicker(interval)
		defer ticker.Stop()
		for more := !now || yield(); more; more = yield() {
			select {
			case <-ticker.C:
			case <-ctx.Done():
				return
			}
		}
	}
}

// ChangesAndTicks is like NowAndTicks, but also yields after each change. changed returns a channel that
// signals the next change. It is called before each iteration, so a change during an iteration is not missed.
func ChangesAndTicks(
	ctx context.Context, changed func() <-chan struct{}, interval time.Duration,
) func(yield func() bool) {
	return func(yield func() bool) {
		ticker := time.NewTicker(interval)
		defer ticker.Stop()

		for next := changed(); yield(); next = changed() {
			select {
			case <-next:
			case <-ticker.C:
			case <-ctx.Done():
				return
			}
		}
	}
}

// Signal does a non-blocking send on c, which should have a buffer of one, to wake its receiver.
func Signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Backoff is an exponential backoff whose pause doubles from First up to Max.
type Backoff struct {
	First, Max time.Duration

	grown time.Duration
}

// Pause returns the current pause.
func (b *Backoff) Pause() time.Duration { return cmp.Or(b.grown, b.First) }

// Next returns the current pause, and doubles it for the next time.
func (b *Backoff) Next() time.Duration {
	pause := b.Pause()
	b.grown = min(2*pause, b.Max)
	return pause
}

// Reset sets the pause back to First.
func (b *Backoff) Reset() { b.grown = 0 }

// Jitter returns a random duration between d/2 and d, so that nodes do not act at the same moment.
func Jitter(d time.Duration) time.Duration {
	return d/2 + rand.N(d/2+1) //nolint:gosec // spreads load, keeps no secret
}
