// Package reachability replaces a leader that other nodes cannot connect to. Neither Raft nor etcd detects
// this fault, because the leader keeps its lease over outbound connections.
//
// The leader asks a few nodes, called witnesses, to probe all control nodes. It hands over leadership only if
// more witnesses can reach another control node and that node can win the election, so a persistent fault
// does not cause repeated elections. See docs/decisions/0100.
package reachability

import (
	"context"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// dialTimeout is the timeout for each of a probe's two connection attempts.
const dialTimeout = 2 * time.Second

// Prober serves ReachabilityService. All fields are required.
type Prober struct {
	iapmeshv1.UnimplementedReachabilityServiceServer

	NodeID    string
	Keyring   func() *keyring.Snapshot                   // returns nil until the node has a view
	Caller    func(context.Context) (string, error)      // returns the ID of the calling node
	Handshake func(context.Context, *keyring.Node) error // opens and closes an authenticated connection
	Dial      func(ctx context.Context, network, address string) (net.Conn, error)
	CanLead   func() bool
}

// ProbeControlNodes implements ReachabilityService.
func (p *Prober) ProbeControlNodes(
	ctx context.Context, _ *iapmeshv1.ProbeControlNodesRequest,
) (*iapmeshv1.ProbeControlNodesResponse, error) {
	caller, err := p.Caller(ctx)
	if err != nil {
		return nil, err
	}

	if k := p.Keyring(); k == nil || !k.IsControl(caller) {
		return nil, fault.New(fault.Denied, "probe control nodes: node %s is not a control node", caller)
	}
	return p.Probe(ctx), nil
}

// Probe connects to all other control nodes. It opens new connections, because a stateful firewall keeps
// established ones working. The node must have a view.
func (p *Prober) Probe(ctx context.Context) *iapmeshv1.ProbeControlNodesResponse {
	resp := &iapmeshv1.ProbeControlNodesResponse{CanLead: p.CanLead()}

	var mu sync.Mutex
	var probes sync.WaitGroup
	for _, n := range p.Keyring().ControlNodes() {
		probes.Go(func() {
			reached := n.ID == p.NodeID || p.completesHandshake(ctx, n)
			blocked := !reached && !p.acceptsTCP(ctx, n)

			mu.Lock()
			defer mu.Unlock()
			switch {
			case reached:
				resp.Reached = append(resp.Reached, n.ID)
			case blocked:
				resp.Blocked = append(resp.Blocked, n.ID)
			}
		})
	}
	probes.Wait()
	return resp
}

func (p *Prober) completesHandshake(ctx context.Context, n *keyring.Node) bool {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	return p.Handshake(ctx, n) == nil
}

// acceptsTCP reports whether n accepts a TCP connection. This distinguishes an overloaded node from a blocked
// one, because the kernel accepts connections even for a busy process.
func (p *Prober) acceptsTCP(ctx context.Context, n *keyring.Node) bool {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()

	conn, err := p.Dial(ctx, "tcp", n.Addresses.Mesh)
	if err != nil {
		return false
	}
	conn.Close()
	return true
}
