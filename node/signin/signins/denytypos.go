package signins

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

// denyTypos caches the stored denies that misspell the name of a known user. The zero value is ready to use.
type denyTypos struct {
	outdated atomic.Bool // a user has signed in since the last comparison

	mu    sync.Mutex
	of    *resource.Configuration
	at    time.Time
	found []resource.Hazard
}

// in returns the typos in a configuration. Comparing reads every user, so sign-ins cause at most one
// comparison in each compareEach. If the users cannot be read, the last result stays.
func (d *denyTypos) in(
	c *resource.Configuration, now time.Time, users func(context.Context) ([]identity.Identity, error),
) []resource.Hazard {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.of == c && (!d.outdated.Load() || now.Sub(d.at).Abs() < compareEach) {
		return d.found
	}
	d.outdated.Store(false)

	if !c.DeniesNames() {
		d.of, d.at, d.found = c, now, nil
		return nil
	}

	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	known, err := users(ctx)
	if err != nil {
		d.outdated.Store(true)
		return d.found
	}

	d.of, d.at, d.found = c, now, c.DenyTypos(known)
	return d.found
}
