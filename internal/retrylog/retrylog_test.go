package retrylog_test

import (
	"log/slog"
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
)

func at(second int) time.Time { return time.Unix(1e9+int64(second), 0) }

func TestStreakWarnsOnlyWhileFailurePersists(t *testing.T) {
	t.Parallel()
	var streak retrylog.Streak
	fail := func(second int, want slog.Level) {
		t.Helper()
		if got := streak.Fail(at(second)); got != want {
			t.Errorf("the failure at %ds has level %v, want %v", second, got, want)
		}
	}

	fail(0, slog.LevelInfo)
	fail(59, slog.LevelDebug)
	fail(60, slog.LevelWarn)
	fail(600, slog.LevelWarn)

	streak.Reset()
	fail(601, slog.LevelInfo)
}

func TestRepeatsWarnsOnlyIfSameSubjectKeepsFailing(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		every   int // interval between failures, in seconds
		subject func(second int) string
		want    slog.Level
	}{
		"a failure that repeats":      {10, func(int) string { return "a" }, slog.LevelWarn},
		"an occasional failure":       {30, func(int) string { return "a" }, slog.LevelInfo},
		"one peer after another":      {10, func(s int) string { return strconv.Itoa(s / 50) }, slog.LevelDebug},
		"a new subject for each line": {10, strconv.Itoa, slog.LevelInfo},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var repeats retrylog.Repeats
			var worst, last slog.Level
			for second := 0; second <= 120; second += tc.every {
				last = repeats.Fail(tc.subject(second), at(second))
				worst = max(worst, last)
			}

			if last != tc.want || worst != max(tc.want, slog.LevelInfo) {
				t.Errorf("last level = %v, highest level = %v; want the last to be %v, and none higher than that or INFO",
					last, worst, tc.want)
			}
		})
	}
}

func TestRepeatsWarnsIfManyDistinctSubjectsFail(t *testing.T) {
	t.Parallel()
	var repeats retrylog.Repeats
	var worst slog.Level
	for i := range 9000 {
		worst = max(worst, repeats.Fail(strconv.Itoa(i), at(i/100)))
	}

	if worst != slog.LevelWarn {
		t.Errorf("highest level during a flood of subjects = %v, want WARN", worst)
	}
}
