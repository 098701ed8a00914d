package retrylog

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// Tasks logs the failures of the leader's background tasks. A task that is interrupted by an election fails
// once, so only a task that keeps failing causes a warning. It is safe for concurrent use.
type Tasks struct {
	quiet *slog.Logger

	mu      sync.Mutex
	failing map[string]Streak // guarded by mu
}

// NewTasks returns a Tasks that warns about each task at most once per minute.
func NewTasks(logger *slog.Logger) *Tasks {
	return &Tasks{quiet: Limit(logger), failing: map[string]Streak{}}
}

// Result records the outcome of one run of a task. It ignores a run that ended because ctx was canceled.
func (t *Tasks) Result(ctx context.Context, task string, err error) {
	if ctx.Err() != nil {
		return
	}

	level := t.record(task, err)
	if err != nil {
		t.quiet.Log(ctx, level, "leader task failed, will retry", "task", task, "error", err)
	}
}

func (t *Tasks) record(task string, err error) slog.Level {
	t.mu.Lock()
	defer t.mu.Unlock()

	if err == nil {
		delete(t.failing, task)
		return slog.LevelDebug
	}

	streak := t.failing[task]
	level := streak.Fail(time.Now())
	t.failing[task] = streak
	return level
}
