package raftstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// ErrDiskStalled is returned by Run if this member is the leader, a log write has taken longer than
// Config.DiskStall, and the other members can elect a leader without it. The member stops sending heartbeats
// to trigger that election. A member that is needed for a majority keeps waiting for its disk instead.
var ErrDiskStalled = fault.Wrap(fault.Internal,
	errors.New("the leader's disk stalled: a log write did not return"))

// ErrDiskFailed is returned by Run if a write to the log or the marker failed, which leaves the contents of
// the disk unknown.
var ErrDiskFailed = fault.Wrap(fault.Internal, errors.New("a write to the Raft log failed"))

// Run participates in the raft cluster until ctx is canceled. It then transfers leadership if this member is
// the leader, closes the store and returns nil. Run may be called only once.
//
// An error means that this member cannot continue and the process must exit. After ErrDiskStalled, goroutines
// that are blocked on the disk are leaked.
func (s *Store) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	notify := make(chan bool, 64)
	stop := make(chan struct{})
	wg.Go(func() { s.leadership.follow(notify, stop) })

	var r *raft.Raft
	rc := s.cfg.raftConfig(s.cfg.Logger, notify)
	early := newEarlyRequests(s.cfg.RPCTimeout, s.stream.ending)
	calls := s.listen(rc, early)
	err := s.checkWithPeers(ctx, early.senders)
	if err == nil {
		early.release()
		r, err = s.startRaft(rc, calls)
	}
	if r == nil {
		s.stream.end()
		_ = calls.Close() // Close logs any error and always returns nil
	}

	if err == nil {
		s.raft.Store(r)
		s.electSoleVoter(r, calls)
		wg.Go(func() { s.finishCatchUp(r, stop) })
		err = s.watchDisk(ctx)
	} else if errors.Is(err, ctx.Err()) {
		err = nil
	}

	s.leadership.end() // stop the leader's tasks before the handover, so they do not outlive the term
	if errors.Is(err, ErrDiskStalled) {
		s.stream.end()
		r.Shutdown() // do not wait for the shutdown, because the disk hangs
		go s.cfg.Logger.Error("the leader's disk hangs: this node has stopped leading, and ends", "dir", s.cfg.Dir)
		close(stop)
		return err
	}

	if err != nil && s.cfg.Ending != nil {
		s.cfg.Ending(err)
	}
	if r != nil {
		s.handOver(r)
		s.stream.end()
		err = errors.Join(err, ignoreClosed(r.Shutdown().Error()))
	}

	close(stop)
	wg.Wait()
	err = errors.Join(err, s.Close())
	return errors.Join(err, s.setAside(err))
}

// listen starts receiving raft requests from other members.
func (s *Store) listen(rc *raft.Config, early *earlyRequests) *retryTransport {
	stream := &s.stream
	net := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Logger:          rc.Logger,
		Stream:          stream,
		MaxPool:         poolSize,
		MaxRPCsInFlight: s.cfg.MaxRPCsInFlight,
		Timeout:         s.cfg.RPCTimeout,
	})
	calls := &retryTransport{NetworkTransport: net, stream: stream,
		inbound: inbound{raft: &s.raft, requests: make(chan raft.RPC), ending: stream.ending}}
	go calls.receive(early, func(request any) {
		if err := s.catchUp.updateTarget(request); err != nil {
			s.cfg.Logger.Error("cannot save the marker that this control node must catch up", "error", err)
		}
	})
	return calls
}

func (s *Store) startRaft(rc *raft.Config, calls *retryTransport) (*raft.Raft, error) {
	trans := &nudgingTransport{retryTransport: calls, pipelines: map[*nudgedPipeline]struct{}{}}
	s.fsm.onCommitted = func(n commitNotice) error {
		trans.nudge(n) // nudge first, so that followers sync their markers in parallel with ours
		s.log.sealed.staged.Store(n.commit)
		return s.markerWrites.track(func() error { return s.marker.set(n.commit) })
	}
	r, err := s.newRaft(rc, trans)
	if err != nil {
		return nil, fmt.Errorf("start raft: %w", err)
	}
	return r, nil
}

func (s *Store) newRaft(rc *raft.Config, trans *nudgingTransport) (*raft.Raft, error) {
	if s.cfg.Bootstrap {
		self := raft.Configuration{Servers: []raft.Server{{ID: rc.LocalID, Address: trans.LocalAddr()}}}
		err := raft.BootstrapCluster(rc, s.log, s.wal, s.snaps, trans, self)
		if err != nil && !errors.Is(err, raft.ErrCantBootstrap) {
			return nil, fmt.Errorf("bootstrap: %w", err)
		}
	}
	return raft.NewRaft(rc, s.fsm, s.log, voteStore{s.wal, s.cfg.Writing}, s.snaps, trans)
}

// electSoleVoter starts an election at once if this member is the only voter. Raft would first wait for an
// election timeout, although no other member can be the leader.
func (s *Store) electSoleVoter(r *raft.Raft, calls *retryTransport) {
	isVoter := func(m raft.Server) bool { return m.Suffrage == raft.Voter }
	if s.countOtherVoters(r) > 0 || !slices.ContainsFunc(r.GetConfiguration().Configuration().Servers, isVoter) {
		return
	}

	request := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}
	calls.inbound.pass(raft.RPC{Command: request, RespChan: make(chan raft.RPCResponse, 1)})
}

// watchDisk monitors disk writes until ctx is canceled, and then returns nil. It returns ErrDiskFailed,
// ErrDiskStalled or ErrRewritten if this member cannot continue.
func (s *Store) watchDisk(ctx context.Context) error {
	interval := max(s.cfg.DiskStall/16, time.Millisecond)
	tick := time.NewTicker(interval)
	defer tick.Stop()

	// A stall must be seen on two consecutive checks; late is set by the first one. This avoids a false alarm
	// when the whole process was paused, because the write then finishes before the second check.
	late := false
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-s.rewritten:
			return ErrRewritten
		case <-tick.C:
		}

		if failed := cmp.Or(s.log.writes.failure(), s.markerWrites.failure()); failed != nil {
			return fmt.Errorf("%w: %w", ErrDiskFailed, failed)
		}

		r := s.raft.Load()
		s.leadership.check(r)
		busy := max(s.log.writes.busy(), s.markerWrites.busy())
		stalled := busy > s.cfg.DiskStall && r.State() == raft.Leader && s.countOtherVoters(r) > 1
		if stalled && late {
			return fmt.Errorf("%w for %v, in %s", ErrDiskStalled, busy.Round(time.Millisecond), s.cfg.Dir)
		}
		if late = stalled; late {
			tick.Reset(interval) // give the write a full interval before the next check
		}
	}
}

// handOverTimeout limits a leadership transfer, which raft does not even start while it is blocked on the
// disk.
const handOverTimeout = 3 * time.Second

// handOver transfers leadership before a planned shutdown, so that another member takes over within a round
// trip or two instead of after an election timeout.
func (s *Store) handOver(r *raft.Raft) {
	if r.State() != raft.Leader || s.countOtherVoters(r) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), handOverTimeout)
	defer cancel()
	if err := await(ctx, func() error { return r.LeadershipTransfer().Error() }); err != nil {
		s.stream.end() // stop sending first, because logging may also block on the disk
		// This is normal if the other members are stopping too. Otherwise, they hold an election.
		s.cfg.Logger.Info("cannot transfer the leadership before this node stops", "error", err)
	}
}

// countOtherVoters returns the number of voters other than this member.
func (s *Store) countOtherVoters(r *raft.Raft) (n int) {
	for _, server := range r.GetConfiguration().Configuration().Servers {
		if server.Suffrage == raft.Voter && string(server.ID) != s.cfg.NodeID {
			n++
		}
	}
	return n
}

// WriteSnapshot takes a Raft snapshot immediately and returns once it is on disk.
func (s *Store) WriteSnapshot(ctx context.Context) error {
	r, err := s.running()
	if err != nil {
		return err
	}
	return await(ctx, func() error { return r.Snapshot().Error() })
}

// running returns the raft instance, or Unavailable if the store has not started or has stopped.
func (s *Store) running() (*raft.Raft, error) {
	select {
	case <-s.closed:
		return nil, fault.New(fault.Unavailable, "this control node's store has stopped")
	default:
	}
	if r := s.raft.Load(); r != nil {
		return r, nil
	}
	return nil, fault.New(fault.Unavailable, "this control node's store has not started yet")
}
