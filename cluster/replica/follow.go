package replica

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	minBackoff = 50 * time.Millisecond
	maxBackoff = 2 * time.Second
	maxQueued  = 256 // limit on updates that are received but not yet applied
)

// Run streams changes from a control node, reconnecting whenever the stream fails, until ctx is canceled. It
// then closes the Replica and returns nil. Run may be called only once.
func (r *Replica) Run(ctx context.Context) error {
	backoff := wait.Backoff{First: minBackoff, Max: maxBackoff}
	var failures retrylog.Streak
	for ctx.Err() == nil {
		start := time.Now()
		source, got, err := r.followNext(ctx)
		if ctx.Err() != nil {
			break
		}

		if got.message && time.Since(start) > maxBackoff/2 {
			backoff.Reset()
			if got.currentPong {
				failures.Reset()
			}
		}

		r.cfg.Logger.Log(ctx, failures.Fail(r.cfg.Now()), "state replication from a control node stopped",
			"source", source,
			"revision", r.Revision().String(), "error", err)
		_ = wait.Sleep(ctx, wait.Jitter(backoff.Next()))
	}
	return r.Close()
}

// received describes what a control node sent before its stream ended.
type received struct {
	message     bool // any message
	currentPong bool // a pong from a control node that was not behind this node
}

func (r *Replica) followNext(ctx context.Context) (source string, got received, err error) {
	dialing, cancel := context.WithTimeout(ctx, r.cfg.Silence)
	defer cancel()
	client, source, err := r.cfg.Dial(dialing)
	if err != nil {
		return source, received{}, fmt.Errorf("dial: %w", err)
	}
	ctx, stop := context.WithCancelCause(ctx)
	s := &session{replica: r, ctx: ctx, stop: stop, updates: make(chan update, maxQueued)}
	err = s.run(client)
	return source, s.got, err
}

// session is a stream from one control node. One goroutine receives updates and queues them for another to
// apply, so that updates that arrive while the disk is busy are batched into one write.
type session struct {
	replica *Replica
	ctx     context.Context
	stop    context.CancelCauseFunc
	stream  grpc.BidiStreamingClient[iapmeshv1.FollowRequest, iapmeshv1.FollowResponse]
	updates chan update
	got     received // owned by receive until run returns

	mu        sync.Mutex
	nonce     uint64        // nonce of the last ping sent
	pingTimes [64]time.Time // send times of recent pings, in a ring indexed by nonce
}

// run opens the stream and applies its updates. It returns the error that ended the stream.
func (s *session) run(client iapmeshv1.MeshServiceClient) error {
	var wg sync.WaitGroup
	defer func() {
		s.stop(nil)
		wg.Wait()
	}()

	r := s.replica
	silenceTimer := time.AfterFunc(r.cfg.Silence, func() {
		s.stop(fault.New(fault.Unavailable, "the control node sent nothing for %v", r.cfg.Silence))
	})
	defer silenceTimer.Stop()

	var err error
	if s.stream, err = client.Follow(s.ctx); err != nil {
		return s.stopCause(err)
	}

	start := &iapmeshv1.FollowStart{After: revisionProto(r.Revision()), MeshId: r.cfg.MeshID, Scope: r.scope}
	if err := s.stream.Send(
		&iapmeshv1.FollowRequest{Message: &iapmeshv1.FollowRequest_Start{Start: start}}); err != nil {
		_, err = s.stream.Recv() // Send only returns io.EOF, and Recv returns the real error
		return s.stopCause(err)
	}

	wg.Go(s.ping)
	wg.Go(func() { s.stop(s.receive(silenceTimer)) })
	s.stop(s.apply())
	return s.stopCause(nil)
}

// stopCause returns the cause with which the session was stopped, which is more specific than gRPC's error.
// If there is no such cause, it converts the gRPC error err.
func (s *session) stopCause(err error) error {
	if cause := context.Cause(s.ctx); cause != nil {
		return cause
	}
	return fault.FromStatus(err)
}

func (s *session) ping() {
	for range wait.NowAndTicks(s.ctx, s.replica.cfg.PingEvery) {
		s.mu.Lock()
		s.nonce++
		nonce := s.nonce
		s.pingTimes[nonce%uint64(len(s.pingTimes))] = s.replica.cfg.Now()
		s.mu.Unlock()
		if err := s.stream.Send(
			&iapmeshv1.FollowRequest{
				Message: &iapmeshv1.FollowRequest_Ping{Ping: &iapmeshv1.Ping{Nonce: nonce}},
			}); err != nil {
			return // receive will report the stream's error
		}
	}
}

// receive reads messages until the stream ends. The silence timeout runs only while receive is waiting for a
// message.
func (s *session) receive(silenceTimer *time.Timer) error {
	r := s.replica
	var assemble assembler
	unanswered := time.AfterFunc(5*r.cfg.Silence,
		func() { s.stop(fault.New(fault.Unavailable, "the control node is not responding to pings")) })
	defer unanswered.Stop()
	var behindSince time.Time

	for {
		silenceTimer.Reset(r.cfg.Silence)
		m, err := s.stream.Recv()
		silenceTimer.Stop()
		if err != nil {
			return fault.FromStatus(err)
		}

		s.got.message = true
		switch m := m.GetMessage().(type) {
		case *iapmeshv1.FollowResponse_Change:
			u, whole, err := assemble.add(m.Change)
			if err != nil {
				return err
			}
			if whole {
				select {
				case s.updates <- u:
				case <-s.ctx.Done():
					return s.ctx.Err()
				}
			}
		case *iapmeshv1.FollowResponse_Pong:
			unanswered.Reset(5 * r.cfg.Silence)
			s.handlePong(m.Pong)
			// A control node may lag briefly while a commit replicates to it. Disconnect if the lag persists.
			if at := revisionOf(m.Pong.GetRevision()); !at.Before(r.Revision()) {
				behindSince, s.got.currentPong = time.Time{}, true
			} else if behindSince.IsZero() {
				behindSince = time.Now()
			} else if time.Since(behindSince) >= r.cfg.Silence {
				return fault.New(fault.Unavailable, "the control node is behind: it has revision %v, this node has %v",
					at, r.Revision())
			}
		}
	}
}

func (s *session) handlePong(p *iapmeshv1.Pong) {
	r := s.replica
	if p.GetLeaderId() != "" {
		r.leader.Store(&leader{p.GetLeaderId(), p.GetLeaderAddress()})
	}
	s.mu.Lock()
	n := uint64(len(s.pingTimes))
	known := p.GetNonce() != 0 && p.GetNonce() <= s.nonce && p.GetNonce()+n > s.nonce
	asked := s.pingTimes[p.GetNonce()%n]
	s.mu.Unlock()
	if known && !p.GetStale() && p.GetAgeMs() < 1<<40 {
		r.cfg.OnPong(asked, revisionOf(p.GetRevision()), time.Duration(p.GetAgeMs())*time.Millisecond)
	}
}

// apply applies queued updates in batches until the session ends.
func (s *session) apply() error {
	var retry <-chan time.Time // nil unless a failed disk write must be retried
	for {
		if retry == nil && !s.replica.disk.writable() {
			retry = time.After(diskRetryDelay)
		}

		select {
		case u := <-s.updates:
			if err := s.replica.apply(s.batch(u)); err != nil {
				return err
			}
		case <-retry:
			retry = nil
			s.replica.retryPersist()
		case <-s.ctx.Done():
			// Apply the updates that are already queued. One of them may revoke this node, and no control node
			// would send that update again.
			select {
			case u := <-s.updates:
				if err := s.replica.apply(s.batch(u)); err != nil {
					return err
				}
			default:
				return nil
			}
		}
	}
}

func (s *session) batch(first update) []update {
	batch, size := []update{first}, sizeOf(first)
	for size < batchBytes {
		select {
		case u := <-s.updates:
			batch = append(batch, u)
			size += sizeOf(u)
		default:
			return batch
		}
	}
	return batch
}

func sizeOf(u update) int {
	n := 64
	for _, e := range u.Entries {
		n += len(e.Key) + len(e.Value) + 64
	}
	return n
}
