package hollow

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	nap        = 5 * time.Millisecond
	overslept  = 50 * time.Millisecond
	restWithin = 10 * time.Second // other programs may keep the cores busy for ever
)

// awaitRest returns when the process has caught up with its work, which shows in that it wakes up in time.
// Nodes that start faster than that would keep those that run from their reports.
func awaitRest(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, restWithin)
	defer cancel()
	for punctual := 0; punctual < 3; punctual++ {
		began := time.Now()
		if wait.Sleep(ctx, nap) != nil {
			return
		}
		if time.Since(began) > overslept {
			punctual = -1
		}
	}
}
