package raftstore

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// poolSize is how many idle connections raft keeps to each member.
const poolSize = 4

// streamLayer lets raft dial by our Transport. Raft names a target by one string alone; ours is the member's
// id, so that the connections that it keeps are to a member and not to an address.
type streamLayer struct {
	Transport
	addrs    sync.Map // raft.ServerID → raft.ServerAddress: the latest that raft's configuration had
	answered sync.Map // raft.ServerID → answer: the last of each member to this one, which led
	pace     pace

	// end is called before raft shuts down. From then on this member sends nothing, whatever raft waits for.
	end    context.CancelFunc
	ended  context.Context
	ending <-chan struct{} // of ended
}

func (s *streamLayer) init(t Transport) {
	s.Transport = t
	s.ended, s.end = context.WithCancel(context.Background())
	s.ending = s.ended.Done()
}

// dialedConn is closed when the member ends.
type dialedConn struct {
	net.Conn
	forget func() bool
}

func (c dialedConn) Close() error {
	c.forget()
	return c.Conn.Close()
}

// answer is what a member last said to the leader.
type answer struct {
	at   time.Time // when it came
	sent time.Time // when the question was sent
	term uint64    // in which the member takes this one for the leader; 0: it does not
}

// target is what raft is to call a member.
func (s *streamLayer) target(id raft.ServerID, addr raft.ServerAddress) raft.ServerAddress {
	s.addrs.Store(id, addr)
	return raft.ServerAddress(id)
}

// Dial gives up when this member ends. Raft's shutdown waits for it, and a member that is down would delay it
// by 10 seconds or more.
func (s *streamLayer) Dial(target raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	known, _ := s.addrs.Load(raft.ServerID(target))
	addr, _ := known.(raft.ServerAddress) // always there: raft dials whom it was told to call
	var conn net.Conn
	var err error
	dialed := make(chan struct{})
	go func() {
		defer close(dialed)
		conn, err = s.Transport.Dial(string(target), string(addr), timeout)
	}()
	select {
	case <-dialed:
		if err != nil {
			return nil, err
		}
		return dialedConn{conn, context.AfterFunc(s.ended, func() { conn.Close() })}, nil
	case <-s.ending:
	}
	go func() {
		if <-dialed; err == nil {
			_ = conn.Close()
		}
	}()
	return nil, fault.New(fault.Unavailable, "dial %s: this node is stopping", addr)
}

// retryTransport repeats a call that met a dead connection. Raft's pool notices that a member has restarted
// only when it uses the connection, and then gives up: a candidate would lose one election for each dead
// connection to each voter, and a new leader its first heartbeats. Every call is safe to repeat.
type retryTransport struct {
	*raft.NetworkTransport
	stream  *streamLayer
	inbound inbound
}

// Consumer implements raft.Transport.
func (t *retryTransport) Consumer() <-chan raft.RPC { return t.inbound.requests }

// receive shows each request to note and passes it on, until the member ends.
func (t *retryTransport) receive(early *earlyRequests, note func(request any)) {
	pass := func(rpc raft.RPC) {
		note(rpc.Command)
		t.inbound.pass(rpc)
	}
	for {
		select {
		case rpc := <-t.NetworkTransport.Consumer():
			early.hold(rpc, pass)
		case <-t.stream.ending:
			return
		}
	}
}

// SetHeartbeatHandler implements raft.Transport. It does without raft's handler: see inbound.heartbeat.
func (t *retryTransport) SetHeartbeatHandler(func(raft.RPC)) {
	t.NetworkTransport.SetHeartbeatHandler(t.inbound.heartbeat)
}

func retry(call func() error) error {
	var err error
	for range poolSize + 1 {
		if err = call(); !dead(err) {
			return err
		}
	}
	return err
}

// dead reports whether err is what a connection says that the other end has closed. A failed dial is not.
func dead(err error) bool {
	if dialing, ok := errors.AsType[*net.OpError](err); ok && dialing.Op == "dial" {
		return false
	}
	for _, closed := range []error{io.EOF, io.ErrUnexpectedEOF, io.ErrClosedPipe, net.ErrClosed, syscall.EPIPE,
		syscall.ECONNRESET} {
		if errors.Is(err, closed) {
			return true
		}
	}
	return false
}

// AppendEntries implements raft.Transport. Heartbeats are such, several a second.
func (t *retryTransport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest,
	resp *raft.AppendEntriesResponse,
) error {
	if isHeartbeat(args) {
		last, _ := t.stream.answered.Load(id)
		a, _ := last.(answer)
		t.stream.pace.wait(a.sent, t.stream.ending)
		if r := t.inbound.raft.Load(); r != nil && (r.State() != raft.Leader || r.CurrentTerm() != args.Term) {
			resp.Success = false
			return nil // raft is about to end these heartbeats; a late one would delay the election
		}
	}
	sent := time.Now()
	err := retry(func() error {
		return t.NetworkTransport.AppendEntries(id, t.stream.target(id, target),
			args, resp)
	})
	if err == nil {
		a := answer{at: time.Now(), sent: sent}
		if resp.Success && resp.Term == args.Term {
			a.term = args.Term
		}
		t.stream.answered.Store(id, a)
	}
	return err
}

// RequestVote implements raft.Transport.
func (t *retryTransport) RequestVote(
	id raft.ServerID, target raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	return retry(func() error {
		return t.NetworkTransport.RequestVote(id, t.stream.target(id, target),
			args, resp)
	})
}

// RequestPreVote implements raft.WithPreVote.
func (t *retryTransport) RequestPreVote(
	id raft.ServerID, target raft.ServerAddress, args *raft.RequestPreVoteRequest,
	resp *raft.RequestPreVoteResponse,
) error {
	return retry(func() error {
		return t.NetworkTransport.RequestPreVote(id, t.stream.target(id, target),
			args, resp)
	})
}

// TimeoutNow implements raft.Transport.
func (t *retryTransport) TimeoutNow(
	id raft.ServerID, target raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse,
) error {
	return retry(func() error {
		return t.NetworkTransport.TimeoutNow(id, t.stream.target(id, target), args,
			resp)
	})
}

// AppendEntriesPipeline implements raft.Transport. It is not repeated: raft falls back to AppendEntries.
func (t *retryTransport) AppendEntriesPipeline(
	id raft.ServerID, target raft.ServerAddress,
) (raft.AppendPipeline, error) {
	return t.NetworkTransport.AppendEntriesPipeline(id, t.stream.target(id, target))
}

// InstallSnapshot implements raft.Transport. It is not repeated: the data can be read once.
func (t *retryTransport) InstallSnapshot(
	id raft.ServerID, target raft.ServerAddress, args *raft.InstallSnapshotRequest,
	resp *raft.InstallSnapshotResponse, data io.Reader,
) error {
	return t.NetworkTransport.InstallSnapshot(id, t.stream.target(id, target), args, resp, data)
}
