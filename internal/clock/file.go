package clock

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
)

// saveEvery is how often the clock is saved. A crash can lose this much running time, which only delays a
// confirmation.
const saveEvery = time.Minute

// Load restores the state that Run saved, and treats the time since then as a jump. If the file is missing
// or unusable, the defaultTime argument is used as the last known time.
func (c *Clock) Load(path string, defaultTime time.Time) error {
	var saved history
	err := atomicfile.ReadJSON(path, &saved)
	if err == nil && saved.Believed.IsZero() {
		err = errors.New("it contains no timestamp")
	}
	if err != nil {
		saved = history{Believed: defaultTime.UTC()}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.history, c.read = saved, c.now()
	c.advance()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("read %s: %w", path, err)
	}
	return nil
}

// Run saves the clock's state for Load. It saves immediately, after each jump, every minute, and when ctx is
// canceled.
func (c *Clock) Run(ctx context.Context, path string, failed func(error)) {
	save := func() {
		if err := atomicfile.WriteJSON(path, c.saved()); err != nil {
			failed(err)
		}
	}
	defer save()
	tick := time.NewTicker(saveEvery)
	defer tick.Stop()
	for {
		save()
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-c.changed:
		}
	}
}

func (c *Clock) saved() history {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.advance()
	h := c.history
	h.Steps = slices.Clone(h.Steps)
	return h
}
