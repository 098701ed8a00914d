package node

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// stage determines when a task stops. All tasks start together, and the stages stop one at a time in reverse
// order, so a task can rely on the earlier stages until it returns.
type stage int

const (
	// stageFoundation stops last. It has the audit exports, and also the mesh port, etcd and the spool, which a
	// leader needs while it stops.
	stageFoundation    stage = iota
	stageAuditIngest         // the aggregator's server, which also receives this node's last records
	stageAuditShipping       // the shipper, which outlives everything that writes audit records
	stageBackground          // replication, leadership and periodic work
	stageServing             // servers for users, administrators and other nodes
	stageCount
)

// task is a function that runs until its context is canceled. If it returns earlier, even without an error,
// the node stops.
type task struct {
	name string // for errors and logs
	run  func(context.Context) error
}

// warningSource returns a component's current problems. It is called once a second, so it must not block on a
// disk or the network.
type warningSource func() []*iapmeshv1.Warning

// parts holds the tasks, services and warning sources that a role or another component contributes to the
// node. The component's constructor fills it in.
type parts struct {
	tasks    [stageCount][]task
	services []func(nodes, admins *grpc.Server) // each registers gRPC services on the mesh port
	warnings []warningSource
}

func (p *parts) addTask(s stage, name string, run func(context.Context) error) {
	p.tasks[s] = append(p.tasks[s], task{name, run})
}

func (p *parts) include(others ...parts) {
	for _, other := range others {
		for s, tasks := range other.tasks {
			p.tasks[s] = append(p.tasks[s], tasks...)
		}
		p.services = append(p.services, other.services...)
		p.warnings = append(p.warnings, other.warnings...)
	}
}

// runStages runs all tasks until ctx is canceled or the node fails, and then stops the stages in reverse
// order.
func (s *shutdown) runStages(ctx context.Context, stages ...[]task) error {
	type running struct {
		group *errgroup.Group
		stop  context.CancelFunc
	}
	started := make([]running, 0, len(stages))
	for _, tasks := range stages {
		stageCtx, stop := context.WithCancel(s.abandoned)
		g, groupCtx := errgroup.WithContext(stageCtx)
		for _, t := range tasks {
			g.Go(func() error { return s.run(groupCtx, t) })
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

// run runs one task, and fails the node if the task fails or returns early.
func (s *shutdown) run(ctx context.Context, t task) error {
	s.mu.Lock()
	s.running[t.name] = true
	s.mu.Unlock()
	err := t.run(ctx)
	s.mu.Lock()
	delete(s.running, t.name)
	s.mu.Unlock()

	switch {
	case err != nil && (ctx.Err() == nil || !errors.Is(err, context.Canceled)):
		err = fmt.Errorf("%s: %w", t.name, err)
	case err == nil && ctx.Err() == nil:
		err = fault.New(fault.Internal, "%s: exited unexpectedly", t.name)
	default:
		return nil
	}
	s.fail(err)
	return err
}
