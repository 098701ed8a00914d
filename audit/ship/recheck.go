package ship

import (
	"context"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// recheckAfter is the interval between probes of a failing aggregator.
	recheckAfter = 30 * time.Second
	// recheckTick is how often to check whether a probe is due. It is short enough for an idle node to return
	// to a restarted aggregator within reportAfter.
	recheckTick = 2 * time.Second
)

// recheck probes failed aggregators in the background until ctx ends. An aggregator that responds gets the
// next records, because only an acknowledgement proves that it can store them.
func (s *Shipper) recheck(ctx context.Context) {
	for range wait.Ticks(ctx, min(recheckTick, s.cfg.MaxBackoff)) {
		if s.connected.Load() == nil && !s.failover.anyFailing() {
			continue
		}

		names, err := s.cfg.Aggregators(ctx)
		if err != nil {
			continue
		}

		var probes sync.WaitGroup
		for _, name := range s.failover.overdue(names) {
			probes.Go(func() { s.failover.recordProbe(name, s.probe(ctx, name)) })
		}
		probes.Wait()

		// A stream switches aggregators only after an acknowledgement, and an idle log receives just one a
		// minute. Hasten the spool, so that the switch happens sooner.
		if current := s.connected.Load(); current != nil && s.failover.shouldSwitch(names, *current) {
			s.cfg.Spool.Hasten()
		}
	}
}

// probe checks an aggregator by opening an empty stream and waiting for its welcome message.
func (s *Shipper) probe(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.StallAfter)
	defer cancel()
	client, release, err := s.cfg.Connect(ctx, name)
	if err != nil {
		return err
	}
	defer release()
	stream, err := client.Ship(ctx)
	if err != nil {
		return fault.FromStatus(err)
	}
	hello := &iapmeshv1.ShipRequest_Hello{Hello: &iapmeshv1.ShipHello{}}
	_ = stream.Send(&iapmeshv1.ShipRequest{Message: hello}) // Recv reports any error
	if _, err := stream.Recv(); err != nil {
		return fault.FromStatus(err)
	}
	return nil
}

func (c *failover) anyFailing() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, f := range c.failed {
		if !f.since.IsZero() {
			return true
		}
	}
	return false
}

// overdue lists the failing aggregators that are due for a probe.
func (c *failover) overdue(names []string) (out []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, name := range names {
		if f := c.failed[name]; f != nil && !f.since.IsZero() && c.now().Sub(f.last).Abs() >= recheckAfter {
			out = append(out, name)
		}
	}
	return out
}

// recordProbe stores the result of a probe.
func (c *failover) recordProbe(name string, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f := c.failed[name]
	if f.since.IsZero() { // the aggregator recovered during the probe
		return
	}
	f.last, f.onTrial = c.now(), err == nil
	if err != nil {
		f.err = err
	}
}

// onTrial returns the first failed aggregator that has passed a probe, or "". The caller holds mu.
func (c *failover) onTrial(names []string) string {
	for _, name := range names {
		if f := c.failed[name]; f != nil && f.onTrial {
			return name
		}
	}
	return ""
}
