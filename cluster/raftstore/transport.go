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

// streamLayer adapts Transport to raft.StreamLayer. Raft identifies a dial target by a single string. We use
// the member's ID for that string, so that raft pools connections by member rather than by address.
type streamLayer struct {
	Transport
	addrs     sync.Map // maps raft.ServerID to its latest raft.ServerAddress in raft's configuration
	responses sync.Map // maps raft.ServerID to the last peerResponse received while this member was leader

	// end is called before raft shuts down. It stops all outgoing traffic, even if raft's shutdown is blocked.
	end    context.CancelFunc
	ended  context.Context
	ending <-chan struct{} // the Done channel of ended
}

func (s *streamLayer) init(t Transport) {
	s.Transport = t
	s.ended, s.end = context.WithCancel(context.Background())
	s.ending = s.ended.Done()
}

// dialedConn is an outgoing connection that is closed automatically when the member shuts down.
type dialedConn struct {
	net.Conn
	forget func() bool
}

func (c dialedConn) Close() error {
	c.forget()
	return c.Conn.Close()
}

// peerResponse records a member's last response to the leader.
type peerResponse struct {
	at   time.Time // when the response arrived
	sent time.Time // when the request was sent
	term uint64    // term in which the member acknowledged our leadership; 0 if it did not
}

// target records a member's address and returns the dial target to give raft, which is the member's ID.
func (s *streamLayer) target(id raft.ServerID, addr raft.ServerAddress) raft.ServerAddress {
	s.addrs.Store(id, addr)
	return raft.ServerAddress(id)
}

// Dial connects to the member whose ID is target. It returns early when this member shuts down, because
// raft's shutdown waits for pending dials, and an unreachable member would delay it by 10 seconds or more.
func (s *streamLayer) Dial(target raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	known, _ := s.addrs.Load(raft.ServerID(target))
	addr, _ := known.(raft.ServerAddress) // always present, because s.target stored it before raft dials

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
		<-dialed
		if err == nil {
			_ = conn.Close()
		}
	}()
	return nil, fault.New(fault.Unavailable, "dial %s: this node is stopping", addr)
}

// retryTransport retries RPCs that fail on a dead pooled connection. Raft only notices that a peer has
// restarted when it uses a pooled connection, and then it does not retry. A candidate would lose one election
// per dead connection to each voter, and a new leader would lose its first heartbeats. All of the retried
// RPCs are idempotent.
type retryTransport struct {
	*raft.NetworkTransport
	stream  *streamLayer
	inbound inbound
}

// Consumer implements raft.Transport.
func (t *retryTransport) Consumer() <-chan raft.RPC { return t.inbound.requests }

// receive passes each incoming request to the note callback and then forwards it to raft, until the member
// shuts down.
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

// SetHeartbeatHandler implements raft.Transport. It ignores raft's handler and installs inbound.heartbeat
// instead.
func (t *retryTransport) SetHeartbeatHandler(func(raft.RPC)) {
	t.NetworkTransport.SetHeartbeatHandler(t.inbound.heartbeat)
}

func retry(call func() error) error {
	var err error
	for range poolSize + 1 {
		if err = call(); !isDeadConn(err) {
			return err
		}
	}
	return err
}

// isDeadConn reports whether err indicates that the peer closed an established connection. It reports false
// for a failed dial.
func isDeadConn(err error) bool {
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

// AppendEntries implements raft.Transport. It also carries heartbeats, which are sent several times a second.
func (t *retryTransport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest,
	resp *raft.AppendEntriesResponse,
) error {
	if r := t.inbound.raft.Load(); isHeartbeat(args) && r != nil && !leadsTerm(r, args.Term) {
		resp.Success = false
		return nil // a heartbeat from a former leader would delay the election
	}

	sent := time.Now()
	err := retry(func() error {
		return t.NetworkTransport.AppendEntries(id, t.stream.target(id, target),
			args, resp)
	})
	if err == nil {
		a := peerResponse{at: time.Now(), sent: sent}
		if resp.Success && resp.Term == args.Term {
			a.term = args.Term
		}
		t.stream.responses.Store(id, a)
	} else if !isHeartbeat(args) {
		t.awaitMember(id, args.RPCHeader, args.Term)
	}
	return err
}

// isHeartbeat reports whether args is a heartbeat, using the same test as raft's transport.
func isHeartbeat(args *raft.AppendEntriesRequest) bool {
	return args.PrevLogEntry == 0 && len(args.Entries) == 0 && args.LeaderCommitIndex == 0
}

func leadsTerm(r *raft.Raft, term uint64) bool {
	return r.State() == raft.Leader && r.CurrentTerm() == term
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

// AppendEntriesPipeline implements raft.Transport. It does not retry, because raft falls back to
// AppendEntries.
func (t *retryTransport) AppendEntriesPipeline(
	id raft.ServerID, target raft.ServerAddress,
) (raft.AppendPipeline, error) {
	return t.NetworkTransport.AppendEntriesPipeline(id, t.stream.target(id, target))
}

// InstallSnapshot implements raft.Transport. It does not retry, because the snapshot data can be read only
// once.
func (t *retryTransport) InstallSnapshot(
	id raft.ServerID, target raft.ServerAddress, args *raft.InstallSnapshotRequest,
	resp *raft.InstallSnapshotResponse, data io.Reader,
) error {
	err := t.NetworkTransport.InstallSnapshot(id, t.stream.target(id, target), args, resp, data)
	if err != nil {
		t.awaitMember(id, args.RPCHeader, args.Term)
	}
	return err
}
