package leaderclient

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/diag/legacy"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ControlNode says where a control node is. Nodes store it in node.json.
type ControlNode struct {
	NodeID  string `json:"node_id"`
	Region  string `json:"region"`
	Address string `json:"address"` // of its mesh port
}

// ControlNodes are the control nodes that a view trusts.
func ControlNodes(v *keyring.Snapshot) []ControlNode {
	var out []ControlNode
	for _, n := range v.ControlNodes() {
		if n.Addresses.Mesh != "" {
			out = append(out, ControlNode{NodeID: n.ID, Region: n.Region, Address: n.Addresses.Mesh})
		}
	}
	return out
}

// RetryEvery is how long a call waits before it asks all control nodes again.
const RetryEvery = 150 * time.Millisecond

// maxAnswer bounds a message of a control node, and how much it may send ahead.
const maxAnswer = 16 << 20

// The more nodes look for a leader, the more they spread their attempts.
const (
	jitterPerNode = time.Millisecond
	maxJitter     = 5 * time.Second
)

// Client is a node's way to the leader. The leader calls itself in the same way: see docs/decisions/0081.
type Client struct {
	Dialer       *peer.Dialer
	ControlNodes func() []ControlNode
	// Leader is who leads, as far as this node's store knows. Nil, or an empty id: that is not known.
	Leader func() (id, address string)
	// Protocol is what the control nodes are asked to speak; default peer.ProtoMesh.
	Protocol string
	// Nodes is how many nodes look for a new leader at the same moment as this one. It may be nil.
	Nodes func() int
	// Patience replaces the few seconds that a connection, a ping and the answer to a report may take. It is for
	// nodes that share their cores with thousands of others. 0: those few seconds.
	Patience time.Duration

	mu    sync.Mutex
	conns map[ControlNode]*grpc.ClientConn // guarded by mu
	last  ControlNode                      // who led when it last answered; guarded by mu

	outage atomic.Pointer[outage] // set while Track finds no leader
}

// Func is one call. It may be made again, of another control node, after it returned Unavailable.
type Func func(context.Context, iapmeshv1.MeshServiceClient, ...grpc.CallOption) error

// Call makes a call of the leader. It looks for one until ctx ends. what begins the error's text.
func (c *Client) Call(ctx context.Context, what string, f Func) error {
	return c.callFor(ctx, what,
		func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			return f(ctx, iapmeshv1.NewMeshServiceClient(conn), o...)
		})
}

// Mesh returns a client that makes each unary call as Call does. It is not for streams.
func (c *Client) Mesh(what string) iapmeshv1.MeshServiceClient {
	return iapmeshv1.NewMeshServiceClient(rpc.Conn(func(ctx context.Context, f rpc.Func) error {
		return c.callFor(ctx, what, f)
	}))
}

func (c *Client) callFor(ctx context.Context, what string, f rpc.Func) error {
	if err := c.CallConn(ctx, f); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}

// CallConn is Call for any service.
func (c *Client) CallConn(
	ctx context.Context, f func(context.Context, grpc.ClientConnInterface, ...grpc.CallOption) error,
) error {
	watch := c.newLeaderWatch(ctx)
	for {
		if o := c.outage.Load(); o != nil {
			if err := o.awaitTurn(ctx); err != nil {
				return err
			}
		}

		answered, errs, err := c.round(ctx, func(n ControlNode, conn *grpc.ClientConn, o grpc.CallOption) error {
			return watch.attempt(ctx, n, func(ctx context.Context) error { return f(ctx, conn, o) })
		})
		if answered {
			return err
		}
		if pause(ctx, RetryEvery, c.jitter(ctx)) != nil {
			return noLeader(ctx, errs)
		}
	}
}

// round tries a call at each control node until one answers. See Search.round.
func (c *Client) round(
	ctx context.Context, try func(ControlNode, *grpc.ClientConn, grpc.CallOption) error,
) (answered bool, errs []error, answer error) {
	var decided error // Unavailable, but by the leader's own decision: nobody else is asked
	answered, errs, answer = Search[ControlNode]{
		Candidates: c.Candidates,
		Ask: func(_ context.Context, n ControlNode) (leader []ControlNode, err error) {
			conn, err := c.conn(n)
			if err != nil {
				return nil, err
			}
			var trailer metadata.MD
			err = legacy.Error(fault.FromStatus(try(n, conn, grpc.Trailer(&trailer))))
			if err == nil {
				c.found(n)
				return nil, nil
			}
			if len(trailer.Get(peer.DecidedTrailer)) > 0 {
				decided = err
				return nil, nil
			}
			if id, address := LeaderFrom(trailer); address != "" {
				leader = []ControlNode{{NodeID: id, Address: address}}
			}
			return leader, err
		},
	}.round(ctx)
	return answered, errs, cmp.Or(decided, answer)
}

// found notes that a control node has answered as the leader.
func (c *Client) found(n ControlNode) {
	c.mu.Lock()
	c.last = n
	c.mu.Unlock()

	c.endOutage()
}

// jitter is zero for a call with a deadline: such calls are few, and a user may wait for one.
func (c *Client) jitter(ctx context.Context) time.Duration {
	if _, urgent := ctx.Deadline(); urgent || c.Nodes == nil {
		return 0
	}
	return min(time.Duration(c.Nodes())*jitterPerNode, maxJitter)
}

// LeaderFrom reads from an answer's trailer who leads; empty if it does not say.
func LeaderFrom(trailer metadata.MD) (id, address string) {
	for _, v := range trailer.Get(peer.LeaderTrailer) {
		id, address, _ = strings.Cut(v, " ")
	}
	return id, address
}

// Candidates are the control nodes to ask, the likeliest leader first.
func (c *Client) Candidates() []ControlNode {
	var all []ControlNode
	if c.Leader != nil {
		id, address := c.Leader()
		all = append(all, ControlNode{NodeID: id, Address: address})
	}
	c.mu.Lock()
	all = append(all, c.last)
	c.mu.Unlock()
	var out []ControlNode
	for _, n := range append(all, c.ControlNodes()...) {
		n.Region = "" // it is not known of all, and must not tell them apart
		if n.Address != "" && !slices.Contains(out, n) {
			out = append(out, n)
		}
	}
	return out
}

// Node returns the client of one control node. Its connection stays open.
func (c *Client) Node(n ControlNode) (iapmeshv1.MeshServiceClient, error) {
	conn, err := c.conn(n)
	if err != nil {
		return nil, err
	}
	return iapmeshv1.NewMeshServiceClient(conn), nil
}

func (c *Client) conn(n ControlNode) (*grpc.ClientConn, error) {
	n.Region = ""
	c.mu.Lock()
	defer c.mu.Unlock()
	conn := c.conns[n]
	if conn == nil {
		options := append(c.Dialer.DialOptions(cmp.Or(c.Protocol, peer.ProtoMesh), n.NodeID),
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second,
				Timeout: cmp.Or(c.Patience, 5*time.Second), PermitWithoutStream: true}),
			// Short: control nodes are few, and a leader that comes back must hear from all nodes at once.
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff: backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2,
					MaxDelay: cmp.Or(c.Patience, 2*time.Second)},
				MinConnectTimeout: cmp.Or(c.Patience, 3*time.Second),
			}),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxAnswer)),
			// With windows that adapt, gRPC sends a ping after each answer, which the control node must answer, too.
			grpc.WithStaticStreamWindowSize(maxAnswer), grpc.WithStaticConnWindowSize(maxAnswer),
		)
		var err error
		if conn, err = grpc.NewClient("passthrough:///"+n.Address, options...); err != nil {
			return nil, fault.New(fault.Internal, "connect to %s: %w", n.Address, err)
		}
		if c.conns == nil {
			c.conns = map[ControlNode]*grpc.ClientConn{}
		}
		c.conns[n] = conn
	}
	return conn, nil
}

// Close ends all connections.
func (c *Client) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, conn := range c.conns {
		_ = conn.Close() // it reports only that it was closed before
	}
	c.conns = nil
}
