package wait_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

func TestSleepReturnsEarlyWhenContextEnds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		began := time.Now()
		if err := wait.Sleep(ctx, time.Second); err != nil || time.Since(began) != time.Second {
			t.Errorf("Sleep(1s) returned after %s with error %v, want 1s and nil", time.Since(began), err)
		}

		err := wait.Sleep(ctx, time.Hour)
		if !errors.Is(err, context.DeadlineExceeded) || time.Since(began) != 3*time.Second {
			t.Errorf("Sleep(1h) returned %s after the start with error %v, want 3s and DeadlineExceeded",
				time.Since(began), err)
		}
	})
}

func TestChangesAndTicksSeesChangeDuringIteration(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 90*time.Second)
		defer cancel()
		began, changed := time.Now(), make(chan struct{})

		var turns []time.Duration
		for range wait.ChangesAndTicks(ctx, func() <-chan struct{} { return changed }, time.Minute) {
			turns = append(turns, time.Since(began))
			if len(turns) == 1 {
				close(changed)
				changed = make(chan struct{})
			}
		}

		if want := []time.Duration{0, 0, time.Minute}; !slices.Equal(turns, want) {
			t.Errorf("iterations at %v, want %v", turns, want)
		}
	})
}

func TestTicksYieldsAtEachIntervalUntilContextEndsOrBreak(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		ticks func(context.Context, time.Duration) func(func() bool)
		most  int
		want  []time.Duration
	}{
		"until the context ends": {wait.Ticks, 9, []time.Duration{2, 4}},
		"first at once":          {wait.NowAndTicks, 9, []time.Duration{0, 2, 4}},
		"break":                  {wait.Ticks, 1, []time.Duration{2}},
		"break at once":          {wait.NowAndTicks, 1, []time.Duration{0}},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 5)
			defer cancel()
			var got []time.Duration
			began := time.Now()

			for range c.ticks(ctx, 2) {
				if got = append(got, time.Since(began)); len(got) == c.most {
					break
				}
			}

			if !slices.Equal(got, c.want) {
				t.Errorf("%s: iterations at %v, want %v", name, got, c.want)
			}
		})
	}
}

func TestBackoffDoublesUpToMaxAndJitterStaysInRange(t *testing.T) {
	t.Parallel()
	b := wait.Backoff{First: 2, Max: 10}
	got := []time.Duration{b.Pause(), b.Next(), b.Next(), b.Next(), b.Next(), b.Next()}
	b.Reset()
	if got, want := append(got, b.Next()), []time.Duration{2, 2, 4, 8, 10, 10, 2}; !slices.Equal(got, want) {
		t.Errorf("backoff pauses = %v, want %v", got, want)
	}

	for _, d := range []time.Duration{0, 1, 2, time.Second} {
		if got := wait.Jitter(d); got < d/2 || got > d {
			t.Errorf("Jitter(%s) = %s, want between half of the argument and the argument", d, got)
		}
	}
}
