package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// A node stops within stop_delay and the sum of these two. The systemd unit and the chart allow 20 s.
const (
	stopWithin    = 18 * time.Second // in order: 11 s for open requests, the rest for records and leadership
	abandonWithin = time.Second      // all at once, for what was waiting for its turn
)

// errAbandoned says that goroutines of the node are left behind, so that the process must end.
var errAbandoned = fault.New(fault.Internal, "the node did not stop in time")

// shutdown is the one deadline of a node that stops, for whatever reason.
type shutdown struct {
	// failed ends, with the cause, when the node cannot go on. The first call of fail counts.
	failed context.Context
	fail   context.CancelCauseFunc
	// abandoned ends at the deadline. Ports must close with it: a thread that waits for a disk can keep the
	// process, and so its sockets, from ending.
	abandoned context.Context

	mu      sync.Mutex
	running map[string]bool // names of the parts that have not returned
}

// withDeadline returns the result of f. But from the end of ctx on it waits only for delay and stopWithin,
// and from a call of fail only for stopWithin. Then it leaves f behind, and returns errAbandoned.
func withDeadline(ctx context.Context, delay time.Duration, log *slog.Logger, f func(*shutdown) error) error {
	s := &shutdown{running: map[string]bool{}}
	s.failed, s.fail = context.WithCancelCause(context.WithoutCancel(ctx))
	defer s.fail(nil)
	abandoned, abandon := context.WithCancel(context.WithoutCancel(ctx))
	defer abandon()
	s.abandoned = abandoned
	done := make(chan error, 1)
	go func() { done <- f(s) }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
	case <-s.failed.Done():
		delay = 0
	}
	select {
	case err := <-done:
		return err
	case <-time.After(delay + stopWithin):
	}
	abandon()
	// Not awaited: the log may be on the disk that hangs.
	go log.Error("the node takes too long to stop: it closes its ports and ends", "waiting_for", s.waitsFor())
	select {
	case err := <-done:
		return err
	case <-time.After(abandonWithin):
	}
	return errors.Join(context.Cause(s.failed),
		fmt.Errorf("%w: it is still waiting for %s; check its disk", errAbandoned, s.waitsFor()))
}

// closeAtDeadline closes a port even if the part that serves it does not.
func (s *shutdown) closeAtDeadline(port io.Closer) {
	context.AfterFunc(s.abandoned, func() { port.Close() })
}

func (s *shutdown) waitsFor() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.running) == 0 {
		return "files in its data directory"
	}
	return strings.Join(slices.Sorted(maps.Keys(s.running)), ", ")
}

// part is something that runs as long as the node does.
type part struct {
	name string
	run  func(context.Context) error
}

// runStages runs all parts and ends them stage by stage, the last first: what serves, then what it stands on,
// so that the last records still reach the aggregator, or at least the disk, then the mesh port, so that a
// leader can still hand over. A part that ends takes everything with it.
func (s *shutdown) runStages(ctx context.Context, stages ...[]part) error {
	type running struct {
		group *errgroup.Group
		stop  context.CancelFunc
	}
	started := make([]running, 0, len(stages))
	for _, parts := range stages {
		stageCtx, stop := context.WithCancel(s.abandoned)
		g, groupCtx := errgroup.WithContext(stageCtx)
		for _, p := range parts {
			g.Go(func() error { return s.run(groupCtx, p) })
		}
		started = append(started, running{g, stop})
	}
	select {
	case <-ctx.Done():
	case <-s.failed.Done():
	}
	var errs []error
	for _, r := range slices.Backward(started) {
		r.stop()
		errs = append(errs, r.group.Wait())
	}
	return errors.Join(errs...)
}

func (s *shutdown) run(ctx context.Context, p part) error {
	s.mu.Lock()
	s.running[p.name] = true
	s.mu.Unlock()
	err := p.run(ctx)
	s.mu.Lock()
	delete(s.running, p.name)
	s.mu.Unlock()
	switch {
	case err != nil && (ctx.Err() == nil || !errors.Is(err, context.Canceled)):
		err = fmt.Errorf("%s: %w", p.name, err)
	case err == nil && ctx.Err() == nil:
		err = fault.New(fault.Internal, "%s: exited unexpectedly", p.name)
	default:
		return nil
	}
	s.fail(err)
	return err
}
