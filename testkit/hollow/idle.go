package hollow

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	probeSleep = 5 * time.Millisecond
	lateAfter  = 50 * time.Millisecond
	idleWithin = 10 * time.Second // other processes may keep the CPU busy indefinitely
)

// awaitIdle waits until the process has caught up with its work, which it detects by waking from short sleeps
// on time. Starting nodes any faster would delay the reports of running nodes.
func awaitIdle(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, idleWithin)
	defer cancel()
	for punctual := 0; punctual < 3; punctual++ {
		began := time.Now()
		if wait.Sleep(ctx, probeSleep) != nil {
			return
		}
		if time.Since(began) > lateAfter {
			punctual = -1
		}
	}
}
