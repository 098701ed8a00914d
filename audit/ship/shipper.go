// Package ship sends a node's audit spool to an aggregator, and fails over between aggregators.
//
// Records stay in the spool until an aggregator acknowledges them, and are sent again if a stream breaks.
// Package audit/collect implements the receiving side.
package ship

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxRuns is the largest number of runs that a ShipHello may list.
const MaxRuns = 10_000

// Config configures a Shipper. Spool, Aggregators and Connect are required.
type Config struct {
	Spool *spool.Spool
	// Aggregators lists the aggregators in order of preference. It blocks until the mesh has one.
	Aggregators func(ctx context.Context) ([]string, error)
	// Connect opens an authenticated connection for one stream. release closes the connection.
	Connect func(ctx context.Context,
		aggregator string) (client iapmeshv1.AuditIngestServiceClient, release func(), err error)
	MaxBackoff time.Duration // maximum delay between attempts; 15 s if zero
	// Linger is how long to keep sending to a reachable aggregator during shutdown; 3 s if zero.
	Linger     time.Duration
	StallAfter time.Duration // the timeout for an aggregator's response; 5 s if zero
	Logger     *slog.Logger
	Now        func() time.Time
}

// Shipper sends a spool to the most preferred aggregator that works.
type Shipper struct {
	cfg       Config
	failover  *failover
	connected atomic.Pointer[string] // the current aggregator, or nil
	reachable atomic.Bool            // whether the latest attempt to connect succeeded
	reconnect chan struct{}          // signaled to skip the backoff
	mu        sync.Mutex
	// changed is closed and replaced after each acknowledgement and when a stream ends. It is guarded by mu.
	changed chan struct{}
}

// New returns a Shipper. Call Run to start it.
func New(cfg Config) *Shipper {
	cfg.MaxBackoff = cmp.Or(cfg.MaxBackoff, 15*time.Second)
	fallback.Logger(&cfg.Logger)
	fallback.Clock(&cfg.Now)
	cfg.Linger = cmp.Or(cfg.Linger, 3*time.Second)
	cfg.StallAfter = cmp.Or(cfg.StallAfter, stallAfter)
	return &Shipper{cfg: cfg, failover: &failover{now: cfg.Now}, changed: make(chan struct{}),
		reconnect: make(chan struct{}, 1)}
}

// Run sends records until its context is canceled, and reconnects whenever a stream breaks. Before returning,
// it flushes the spool if it can connect, because this node may never start again.
func (s *Shipper) Run(ended context.Context) error {
	ctx, stop := context.WithCancel(context.WithoutCancel(ended))
	defer stop()
	cancelDrain := context.AfterFunc(ended, func() {
		defer stop()
		drainCtx, cancel := context.WithTimeout(ctx, s.cfg.Linger)
		defer cancel()

		// The stream may just have broken: aggregators close the connections of a node when it is removed.
		wait.Signal(s.reconnect)
		_ = s.drain(drainCtx, s.reachable.Load) // the next start ships the rest
	})
	defer cancelDrain()

	var rechecks sync.WaitGroup
	defer rechecks.Wait()
	rechecks.Go(func() { s.recheck(ended) })

	failures := map[string]retrylog.Streak{} // by aggregator
	backoff := wait.Backoff{First: 200 * time.Millisecond, Max: s.cfg.MaxBackoff}
	for ctx.Err() == nil {
		names, err := s.cfg.Aggregators(ctx)
		if err != nil || len(names) == 0 {
			s.setUnreachable()
			if ctx.Err() == nil {
				s.cfg.Logger.Warn("no aggregator is available; audit records stay on this node", "error", err)
			}
		} else {
			name, started := s.failover.pick(names), s.cfg.Now()
			var progress bool
			progress, err = s.stream(ctx, name)
			if ctx.Err() != nil {
				break
			}
			// A stream that outlasts the response timeout was working, even if there was nothing to send.
			if progress || s.cfg.Now().Sub(started) > 2*s.cfg.StallAfter {
				delete(failures, name)
			}
			if progress {
				backoff.Reset()
			} else if ended.Err() != nil {
				s.setUnreachable() // do not delay shutdown for an aggregator that accepts no records
			}

			var refused *refusedRun
			switch {
			case errors.Is(err, errSwitch):
				continue
			case errors.As(err, &refused):
				err = s.repeat(ctx, refused)
			default:
				s.failover.recordFailure(name, started, err)
			}
			if err != nil {
				streak := failures[name]
				s.cfg.Logger.Log(ctx, streak.Fail(s.cfg.Now()), "connection to the aggregator lost; trying again",
					"aggregator", name, "error", err, "retry_in", backoff.Pause().String())
				failures[name] = streak
			}
		}

		pause := backoff.Next()
		select {
		case <-time.After(pause/2 + rand.N(pause)): //nolint:gosec // jitter
		case <-s.reconnect:
		case <-ctx.Done():
		}
	}
	return nil
}

// Drain flushes the spool, and waits until an aggregator has acknowledged all records or ctx ends.
func (s *Shipper) Drain(ctx context.Context) error {
	wait.Signal(s.reconnect)
	return s.drain(ctx, func() bool { return true })
}

// drain waits until the spool is empty, and fails as soon as keepWaiting returns false.
func (s *Shipper) drain(ctx context.Context, keepWaiting func() bool) error {
	_ = wait.For(ctx, s.cfg.Spool.Hasten())
	for {
		s.mu.Lock()
		changed := s.changed
		s.mu.Unlock()

		left := s.cfg.Spool.Depth()
		if left == 0 {
			return nil
		}
		if !keepWaiting() {
			return fault.New(fault.Unavailable, "audit log: %d records have not been sent to an aggregator yet: "+
				"none is connected",
				left)
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return fault.New(fault.Unavailable, "audit log: %d records have not been sent to an "+
				"aggregator yet: %w", left,
				ctx.Err())
		}
	}
}

func (s *Shipper) setUnreachable() {
	s.reachable.Store(false)
	s.notify()
}

func (s *Shipper) notify() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.changed)
	s.changed = make(chan struct{})
}

// refusedRun is the error for a stream whose aggregator has different records with the same sequence numbers.
type refusedRun struct{ *iapmeshv1.ForkAlarm }

func (r *refusedRun) Error() string {
	return fmt.Sprintf("the aggregator has different records for run %s: %s", r.Run, r.Message)
}

// repeat copies the records that an aggregator has refused into a new run of the log. It does nothing unless
// the aggregator has identified exactly which records conflict, which it does only after the next stream has
// resent the run.
func (s *Shipper) repeat(ctx context.Context, refused *refusedRun) error {
	if !refused.Exact {
		return nil
	}
	run, err := audit.ParseRun(refused.Run)
	if err != nil {
		return err
	}
	s.cfg.Logger.Error(
		"another process has written to the same audit log: this virtual machine or its data directory was "+
			"copied while in use. The records are written again to a new log", "run", refused.Run, "from", refused.Seq)
	return s.cfg.Spool.Repeat(ctx, run, refused.Seq)
}

// stream sends records over one stream until it breaks, and reports whether any were acknowledged.
func (s *Shipper) stream(ctx context.Context, name string) (progress bool, err error) {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	timeout := &watchdog{end: end, after: s.cfg.StallAfter}
	defer timeout.disarm()
	defer func() {
		if cause := context.Cause(ctx); cause != nil {
			err = cause
		}
	}()

	welcomed := false
	defer func() {
		if !welcomed {
			s.setUnreachable()
		}
	}()

	timeout.arm()
	client, release, err := s.cfg.Connect(ctx, name)
	if err != nil {
		return false, err
	}
	defer release()

	g, streaming := errgroup.WithContext(ctx)
	stream, err := client.Ship(streaming)
	if err != nil {
		return false, fault.FromStatus(err)
	}

	next, err := s.hello(stream)
	if err != nil {
		return false, err
	}
	timeout.disarm()

	welcomed = true
	s.reachable.Store(true)
	s.connected.Store(&name)
	defer func() {
		s.connected.Store(nil)
		s.notify()
	}()

	g.Go(func() error { return s.send(streaming, stream, s.cfg.Spool.Reader(next), timeout) })
	g.Go(func() error {
		for {
			resp, err := stream.Recv()
			if err != nil {
				return fault.FromStatus(err)
			}
			timeout.disarm()

			if resp.GetAck() != nil {
				if err := s.acknowledge(resp.GetAck()); err != nil {
					return err
				}
				s.notify()
				progress = true
				s.failover.recordSuccess(name)
				if names, err := s.cfg.Aggregators(streaming); err == nil && s.failover.shouldSwitch(names, name) {
					return errSwitch
				}
			}
			if f := resp.GetFork(); f != nil {
				return &refusedRun{f}
			}
		}
	})
	err = g.Wait()
	return progress, err
}

func (s *Shipper) hello(stream iapmeshv1.AuditIngestService_ShipClient) (map[audit.Run]uint64, error) {
	hello := &iapmeshv1.ShipHello{}
	runs := s.cfg.Spool.Runs()
	for _, run := range runs[:min(len(runs), MaxRuns)] { // unlisted runs are sent from their beginning
		hello.Runs = append(hello.Runs, run.String())
	}
	err := stream.Send(&iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Hello{Hello: hello}})
	if err != nil {
		_, err = stream.Recv() // only Recv returns the stream's status
		return nil, fault.FromStatus(err)
	}

	first, err := stream.Recv()
	if err != nil {
		return nil, fault.FromStatus(err)
	}
	if first.GetWelcome() == nil {
		return nil, fault.New(fault.Invalid, "ship: the aggregator's first message is not a welcome")
	}

	next := map[audit.Run]uint64{}
	for _, p := range first.GetWelcome().GetPositions() {
		run, err := audit.ParseRun(p.GetRun())
		if err != nil {
			return nil, err
		}
		next[run] = p.GetNextSeq()
	}
	return next, nil
}

// send streams records and checkpoints from the spool. If Send fails, the receiver reports the cause.
func (s *Shipper) send(
	ctx context.Context, stream iapmeshv1.AuditIngestService_ShipClient, r *spool.Reader,
	timeout *watchdog,
) error {
	blocked := &watchdog{end: timeout.end, after: timeout.after} // detects a blocked Send
	for {
		item, err := r.Next(ctx)
		if err != nil {
			return err
		}

		req := &iapmeshv1.ShipRequest{}
		if item.Checkpoint != nil {
			req.Message = &iapmeshv1.ShipRequest_Checkpoint{
				Checkpoint: &iapmeshv1.ShipCheckpoint{Run: item.Run.String(), Note: item.Checkpoint},
			}
		} else {
			req.Message = &iapmeshv1.ShipRequest_Frames{Frames: &iapmeshv1.ShipFrames{
				Run: item.Run.String(), FirstSeq: item.First, Count: uint32(item.Count), Frames: item.Frames}}
		}

		if item.Checkpoint != nil {
			timeout.arm()
		}
		blocked.arm()
		err = stream.Send(req)
		blocked.disarm()
		if err != nil {
			<-ctx.Done()
			return errors.Join(err, ctx.Err())
		}
	}
}

func (s *Shipper) acknowledge(a *iapmeshv1.ShipAck) error {
	run, err := audit.ParseRun(a.GetRun())
	if err != nil {
		return err
	}
	if len(a.GetRoot()) != len(audit.Hash{}) {
		return fault.New(fault.Invalid, "ship: the acknowledged root has %d bytes", len(a.GetRoot()))
	}
	return s.cfg.Spool.Acknowledge(run, a.GetNextSeq(), audit.Hash(a.GetRoot()), a.GetNote())
}
