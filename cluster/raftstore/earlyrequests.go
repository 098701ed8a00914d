package raftstore

import (
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// earlyRequests holds raft requests that arrive while checkWithPeers is running. The member must not respond
// to them yet, but each request reveals its sender's current address.
type earlyRequests struct {
	senders    chan Server
	released   chan struct{}
	rpcTimeout time.Duration // how long a sender waits for a response
	ending     <-chan struct{}
}

func newEarlyRequests(rpcTimeout time.Duration, ending <-chan struct{}) *earlyRequests {
	return &earlyRequests{senders: make(chan Server), released: make(chan struct{}), rpcTimeout: rpcTimeout,
		ending: ending}
}

// release forwards all held requests and lets later requests through immediately.
func (e *earlyRequests) release() { close(e.released) }

// hold calls pass once requests are released, unless the sender has timed out by then. Ordering is preserved,
// because a connection delivers no further request while one is held.
func (e *earlyRequests) hold(rpc raft.RPC, pass func(raft.RPC)) {
	select {
	case <-e.released:
		pass(rpc)
	default:
		go e.wait(rpc, pass)
	}
}

func (e *earlyRequests) wait(rpc raft.RPC, pass func(raft.RPC)) {
	var sender Server
	var senders chan<- Server // nil if the sender is unknown or was already reported
	if request, ok := rpc.Command.(raft.WithRPCHeader); ok {
		header := request.GetRPCHeader()
		sender, senders = Server{ID: string(header.ID), Addr: string(header.Addr)}, e.senders
	}

	late := time.After(e.rpcTimeout)
	for {
		select {
		case senders <- sender:
			senders = nil
		case <-e.released:
			pass(rpc)
			return
		case <-late:
			rpc.Respond(nil, fault.New(fault.Unavailable, "this control node does not vote yet"))
			return
		case <-e.ending:
			return
		}
	}
}
