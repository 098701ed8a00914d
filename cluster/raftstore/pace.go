package raftstore

import (
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// pace throttles the leader's heartbeats on links with short round trips, because heartbeats are most of an
// idle cluster's work.
//
// Raft sends a heartbeat a tenth to a fifth of the heartbeat timeout after the previous response. With the
// longest round trip that our timeouts allow, that is at most one heartbeat per third of the timeout. Faster
// links need no higher rate.
type pace struct {
	every   time.Duration
	hurried atomic.Pointer[chan struct{}] // closed while a quorum round is waiting for heartbeats
}

// hurry disables heartbeat throttling until the returned function is called. Calls never overlap, because
// only one quorum round runs at a time.
func (p *pace) hurry() (done func()) {
	close(*p.hurried.Load())
	return p.relax
}

func (p *pace) relax() {
	calm := make(chan struct{})
	p.hurried.Store(&calm)
}

// wait blocks until the next heartbeat is due. The last argument is the time at which the previous heartbeat
// was sent.
func (p *pace) wait(last time.Time, ending <-chan struct{}) {
	select {
	case <-time.After(p.every - time.Since(last)):
	case <-*p.hurried.Load():
	case <-ending:
	}
}

// isHeartbeat reports whether args is a heartbeat, using the same test as raft's transport.
func isHeartbeat(args *raft.AppendEntriesRequest) bool {
	return args.PrevLogEntry == 0 && len(args.Entries) == 0 && args.LeaderCommitIndex == 0
}
