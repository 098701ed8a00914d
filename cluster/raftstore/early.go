package raftstore

import (
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// earlyRequests are those that arrive while this member consults the others. It must not answer them yet, but
// each says where its sender is.
type earlyRequests struct {
	senders  chan Server
	released chan struct{}
	patience time.Duration // of a sender
	ending   <-chan struct{}
}

func newEarlyRequests(patience time.Duration, ending <-chan struct{}) *earlyRequests {
	return &earlyRequests{senders: make(chan Server), released: make(chan struct{}), patience: patience,
		ending: ending}
}

// release passes on the requests that are held, and all later ones.
func (e *earlyRequests) release() { close(e.released) }

// hold calls pass once requests are released, unless the sender has given up by then. A connection carries
// no further request meanwhile, so their order stays.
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
	var senders chan<- Server // nil: there is nothing to tell
	if request, ok := rpc.Command.(raft.WithRPCHeader); ok {
		header := request.GetRPCHeader()
		sender, senders = Server{ID: string(header.ID), Addr: string(header.Addr)}, e.senders
	}
	late := time.After(e.patience)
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
