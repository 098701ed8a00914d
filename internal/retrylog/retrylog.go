// Package retrylog keeps repeated failures from flooding the log.
//
// [Limit] decides how often a record is written: a failing disk or an unreachable node logs one line per
// minute rather than one per attempt.
//
// [Streak], [Repeats] and [Tasks] choose the level. Joins, elections and restarts make calls between nodes
// fail for a moment, so a failure becomes a warning only after it has lasted for [Grace].
package retrylog

import (
	"log/slog"
	"maps"
	"sync"
	"time"
)

// Grace is how long an operation may keep failing without a warning. It is long enough for a node to restart.
const Grace = time.Minute

// Streak tracks the consecutive failures of one operation. The zero value is ready to use. A Streak is not
// safe for concurrent use.
type Streak struct {
	since time.Time // time of the first failure; zero if the last attempt succeeded
}

// Fail records a failure and returns its log level: Info for the first failure, Debug for the retries within
// Grace, and Warn after that.
func (s *Streak) Fail(now time.Time) slog.Level {
	switch {
	case s.since.IsZero():
		s.since = now
		return slog.LevelInfo
	case now.Sub(s.since) < Grace:
		return slog.LevelDebug
	}
	return slog.LevelWarn
}

// Reset records a success.
func (s *Streak) Reset() { s.since = time.Time{} }

const (
	// maxGap is the longest pause within a streak of Repeats. It covers a 10s timeout and the retry delay.
	maxGap = 25 * time.Second
	// maxSubjects limits the memory of Repeats, because remote peers can influence what a library logs.
	maxSubjects = 200
)

// Repeats tracks the failures that a library logs. Libraries do not log their successes, so a streak ends
// when its failure stops repeating. The zero value is ready to use, and is safe for concurrent use.
type Repeats struct {
	mu      sync.Mutex
	streaks map[string]repeat // by subject; guarded by mu
}

type repeat struct {
	Streak
	last time.Time
}

// Fail is like [Streak.Fail], for the failures with the given subject.
func (r *Repeats) Fail(subject string, now time.Time) slog.Level {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.streaks == nil {
		r.streaks = map[string]repeat{}
	}
	maps.DeleteFunc(r.streaks, func(_ string, old repeat) bool { return now.Sub(old.last) > maxGap })
	if _, known := r.streaks[subject]; !known && len(r.streaks) >= maxSubjects {
		subject = "" // all subjects over the limit share one streak
	}

	streak := r.streaks[subject]
	level := streak.Fail(now)
	streak.last = now
	r.streaks[subject] = streak
	return level
}
