package raftstore

import (
	"context"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/store"
)

// leadership tracks whether this member is the leader, as last reported by raft.
type leadership struct {
	mu      sync.Mutex
	lost    chan struct{} // closed when the current leadership is lost; nil if this member is not the leader
	changed chan struct{} // closed at the next leadership change
	ended   bool
}

func (l *leadership) init() { l.changed = make(chan struct{}) }

// follow processes raft's leadership notifications until stop is closed. Raft blocks until a notification is
// received, so follow must keep draining notify.
func (l *leadership) follow(notify <-chan bool, stop <-chan struct{}) {
	for {
		select {
		case isLeader := <-notify:
			l.set(isLeader)
		case <-stop:
			l.end()
			return
		}
	}
}

func (l *leadership) set(isLeader bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.setLocked(isLeader)
}

// check detects a loss of leadership that raft has not reported. Raft sends the notification only after it
// has stored the new term, so none arrives while the disk hangs.
func (l *leadership) check(r *raft.Raft) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lost != nil && r.State() != raft.Leader {
		l.setLocked(false)
	}
}

// setLocked records a leadership change and wakes up waiters. The caller must hold mu.
func (l *leadership) setLocked(isLeader bool) {
	if l.lost != nil {
		close(l.lost)
		l.lost = nil
	}
	if isLeader && !l.ended {
		l.lost = make(chan struct{})
	}
	close(l.changed)
	l.changed = make(chan struct{})
}

// end marks leadership as lost and ignores any later election win.
func (l *leadership) end() {
	l.mu.Lock()
	l.ended = true
	l.mu.Unlock()
	l.set(false)
}

func (l *leadership) get() (lost, changed <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lost, l.changed
}

// leadRetryDelay is the delay before the leader's tasks restart after a failed leadership transfer. A failed
// attempt to confirm leadership is retried after a tenth of this delay.
const leadRetryDelay = 250 * time.Millisecond

// RunAsLeader implements store.Store. When f starts, local reads include every commit from earlier terms.
func (s *Store) RunAsLeader(ctx context.Context, f func(context.Context, store.Term) error) error {
	for {
		term, lost, err := s.awaitLeadership(ctx)
		if err != nil {
			return err
		}

		leading, cancel := context.WithCancel(ctx)
		go func() { // exits when f returns
			select {
			case <-lost:
				cancel()
			case <-leading.Done():
			}
		}()

		err = f(leading, term)
		cancel()
		if ctx.Err() != nil {
			return ctx.Err()
		}

		select {
		case <-lost:
			continue
		default:
		}

		s.cfg.Logger.Warn("the leader's background tasks stopped unexpectedly while it was still the leader",
			"term", uint64(term), "error",
			err)
		if err := s.TransferLeadership(ctx); err != nil {
			if err := s.pause(ctx, leadRetryDelay); err != nil { // no other member can take over, so rerun f
				return err
			}
		}
	}
}

// awaitLeadership blocks until a quorum confirms that this member is the leader. It returns the term and a
// channel that is closed when leadership is lost.
func (s *Store) awaitLeadership(ctx context.Context) (store.Term, <-chan struct{}, error) {
	for {
		lost, changed := s.leadership.get()
		if lost == nil {
			select {
			case <-changed:
				continue
			case <-ctx.Done():
				return 0, nil, ctx.Err()
			case <-s.closed:
				return 0, nil, ctxOrClosedErr(ctx)
			}
		}

		r, err := s.running()
		if err != nil {
			if err := s.pause(ctx, leadRetryDelay/10); err != nil { // Run is about to set s.raft
				return 0, nil, err
			}
			continue
		}

		term := r.CurrentTerm()
		if s.QuorumRound(ctx) == nil && r.State() == raft.Leader && r.CurrentTerm() == term {
			select {
			case <-lost:
				continue
			default:
				return store.Term(term), lost, nil
			}
		}

		if err := s.pause(ctx, leadRetryDelay/10); err != nil {
			return 0, nil, err
		}
	}
}

func (s *Store) pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-s.closed:
		return ctxOrClosedErr(ctx)
	}
}

// ctxOrClosedErr returns the error for a caller that finds the store closed. It prefers ctx's error, because
// the cancellation that stops Run also stops the store's callers, which may notice the closed store first.
func ctxOrClosedErr(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	return errClosed()
}
