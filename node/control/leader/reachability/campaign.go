package reachability

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
)

const (
	abstainFor = time.Minute
	// maxVacancy is how long a node keeps abstaining while there is no leader. A leader that few nodes can
	// reach is better than none.
	maxVacancy = 3 * time.Second
)

// Campaign is the Engine for etcd, where the first node to campaign becomes the leader. A node that has
// handed over leadership abstains for a while, so that two blocked nodes cannot pass leadership back and
// forth.
type Campaign struct {
	Lead   func(context.Context) error // campaigns and then leads until its context is canceled
	Leader func() (id, address string)

	resign atomic.Pointer[context.CancelFunc]
}

// Run calls Lead until ctx is canceled, except while this node abstains.
func (c *Campaign) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		leading, resign := context.WithCancel(ctx)
		c.resign.Store(&resign)

		err := c.Lead(leading)
		handedOver := leading.Err() != nil && ctx.Err() == nil
		resign()
		if !handedOver {
			return err
		}

		c.abstain(ctx)
	}
	return ctx.Err()
}

func (c *Campaign) abstain(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, abstainFor)
	defer cancel()

	lastLed := time.Now()
	for range wait.Ticks(ctx, time.Second/4) {
		if id, _ := c.Leader(); id != "" {
			lastLed = time.Now()
		}
		if time.Since(lastLed) >= maxVacancy {
			return
		}
	}
}

// HandOver implements Engine. It cannot choose the successor.
func (c *Campaign) HandOver(context.Context, *keyring.Node) error {
	if resign := c.resign.Load(); resign != nil {
		(*resign)()
	}
	return nil
}

// Voters implements Engine.
func (*Campaign) Voters() ([]string, error) { return nil, nil }

// Unreached implements Engine. With etcd, replication needs no connections between control nodes.
func (*Campaign) Unreached(string) bool { return false }
