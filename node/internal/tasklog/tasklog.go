// Package tasklog logs the failures of the leader's background tasks. A task that is interrupted by an
// election fails once, so only a task that keeps failing causes a warning.
package tasklog

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/node/internal/quietlog"
)

// Log tracks the results of tasks by name. It is safe for concurrent use.
type Log struct {
	quiet *slog.Logger

	mu      sync.Mutex
	failing map[string]retrylog.Streak // guarded by mu
}

// New returns a Log that warns about each task at most once per minute.
func New(logger *slog.Logger) *Log {
	return &Log{quiet: quietlog.New(logger), failing: map[string]retrylog.Streak{}}
}

// Result records the outcome of one run of a task. It ignores a run that ended because ctx was canceled.
func (l *Log) Result(ctx context.Context, task string, err error) {
	if ctx.Err() != nil {
		return
	}

	level := l.record(task, err)
	if err != nil {
		l.quiet.Log(ctx, level, "leader task failed, will retry", "task", task, "error", err)
	}
}

func (l *Log) record(task string, err error) slog.Level {
	l.mu.Lock()
	defer l.mu.Unlock()

	if err == nil {
		delete(l.failing, task)
		return slog.LevelDebug
	}

	streak := l.failing[task]
	level := streak.Fail(time.Now())
	l.failing[task] = streak
	return level
}
