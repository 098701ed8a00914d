package denial

import (
	"cmp"
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	forwardWithin = 8 * time.Second // timeout for all nodes
	nodeWait      = 3 * time.Second // timeout for one node, including connecting
	maxInFlight   = 256             // concurrent calls, counted separately for gossiping and other nodes
)

// Send delivers the denial to one node. Its errors are gRPC statuses.
type Send func(context.Context, *keyring.Node) (*iapmeshv1.DenyResponse, error)

// Forward sends a denial to the nodes, and adds the outcome to own, which is this node's response. Gossip
// alone would miss regions without a running control node, and nodes that do not gossip, such as proxies
// behind NAT.
//
// Every node either accepts the denial or is reported as unreached. Gossip membership does not count as
// confirmation, because nodes do not relay a denial that they know to be committed. Nodes that gossip cannot
// reach are called first, and concurrency is bounded regardless of the size of the mesh.
//
// Forward uses at most half of the time until ctx's deadline, since a caller may send several denials within
// one deadline. It continues if ctx is canceled.
func Forward(ctx context.Context, own *iapmeshv1.DenyResponse, nodes []*keyring.Node, send Send) {
	within := forwardWithin
	if deadline, ok := ctx.Deadline(); ok {
		within = min(within, time.Until(deadline)/2)
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), within)
	defer cancel()

	f := &fanout{send: send, results: map[string]error{}, gossiped: map[member]bool{}}
	f.record(&keyring.Node{ID: own.NodeId, Region: own.Region}, own, nil)
	nodes = interleave(nodes)

	// Contact the gossiping nodes and the other nodes separately, each with their own concurrency limit, so
	// that thousands of dead nodes in one group cannot use up the time for the other group.
	var kinds sync.WaitGroup
	for _, kind := range []bool{true, false} {
		ofKind := slices.DeleteFunc(slices.Clone(nodes), func(n *keyring.Node) bool { return gossips(n) != kind })
		kinds.Go(func() { f.sendAll(ctx, ofKind) })
	}
	kinds.Wait()

	f.report(own, nodes)
}

// report adds the outcome to own. Nodes that gossip should reach, but that were not contacted in time, are
// listed last.
func (f *fanout) report(own *iapmeshv1.DenyResponse, nodes []*keyring.Node) {
	regions, unreached := map[string]bool{own.Region: true}, map[string]bool{}
	var notAsked []*iapmeshv1.UnreachedNode
	for _, n := range slices.SortedFunc(slices.Values(nodes), keyring.CompareNodes) {
		if f.reached(n) {
			regions[n.Region] = true
			continue
		}

		unreached[n.Name] = true
		missed := &iapmeshv1.UnreachedNode{NodeId: n.ID, Name: n.Name, Region: n.Region,
			Reason: reason(f.results[n.ID])}
		if !n.Addresses.DialOut {
			missed.Address = n.Addresses.Mesh
		}
		if f.gossipReaches(n) { // the node may be down, since gossip still lists a dead node for a while
			missed.Reason += "; if it is running, it should receive the revocation by gossip"
		}

		if f.gossipReaches(n) && f.results[n.ID] == nil {
			notAsked = append(notAsked, missed)
		} else {
			own.Unreached = append(own.Unreached, missed)
		}
	}

	own.Unreached = append(own.Unreached, notAsked...)
	own.ReachedRegions = slices.Sorted(maps.Keys(regions))
	own.PassedOn = slices.DeleteFunc(slices.Clone(own.PassedOn),
		func(name string) bool { return unreached[name] })
}

func gossips(n *keyring.Node) bool { return n.Addresses.Gossip != "" }

// interleave orders nodes round-robin by region, with unresponsive nodes last. The order is otherwise random,
// so that a second attempt does not run out of time at the same nodes.
func interleave(nodes []*keyring.Node) []*keyring.Node {
	nodes = slices.Clone(nodes)
	rand.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })

	rank, taken := map[string]int{}, map[string]int{}
	for _, n := range nodes {
		if n.Silent || n.State == keyring.NodeExpired {
			rank[n.ID] = len(nodes)
			continue
		}
		rank[n.ID] = taken[n.Region]
		taken[n.Region]++
	}

	slices.SortStableFunc(nodes, func(a, b *keyring.Node) int { return cmp.Compare(rank[a.ID], rank[b.ID]) })
	return nodes
}

// member identifies a node in DenyResponse.PassedOn.
type member struct{ region, name string }

// fanout tracks the delivery of one denial.
type fanout struct {
	send Send

	mu       sync.Mutex
	results  map[string]error // by node ID; nil if the node has accepted the denial
	gossiped map[member]bool
}

// sendAll calls the nodes in order, but leaves the nodes that gossip is known to reach until last.
func (f *fanout) sendAll(ctx context.Context, nodes []*keyring.Node) {
	var calls errgroup.Group
	calls.SetLimit(maxInFlight)
	call := func(n *keyring.Node) {
		calls.Go(func() error {
			if ctx.Err() != nil || f.reached(n) {
				return nil
			}

			ctx, cancel := context.WithTimeout(ctx, nodeWait)
			defer cancel()
			resp, err := f.send(ctx, n)
			f.record(n, resp, err)
			return nil
		})
	}

	var last []*keyring.Node
	for _, n := range nodes {
		if f.gossipReaches(n) {
			last = append(last, n)
		} else {
			call(n)
		}
	}
	for _, n := range last {
		call(n)
	}
	_ = calls.Wait() // the errors are in results
}

func (f *fanout) record(n *keyring.Node, resp *iapmeshv1.DenyResponse, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.results[n.ID] = err
	for _, name := range resp.GetPassedOn() {
		f.gossiped[member{n.Region, name}] = true
	}
}

func (f *fanout) reached(n *keyring.Node) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	err, called := f.results[n.ID]
	return called && err == nil
}

// gossipReaches reports whether a node is likely to get the denial from a node that has accepted it.
func (f *fanout) gossipReaches(n *keyring.Node) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	switch status.Code(f.results[n.ID]) {
	case codes.OK, codes.Unavailable, codes.DeadlineExceeded:
		return gossips(n) && f.gossiped[member{n.Region, n.Name}]
	default: // the node has rejected the denial, and will also reject the gossiped copy
		return false
	}
}

// reason explains why a node was not reached. The error is nil if the node was not called.
func reason(err error) string {
	switch s := status.Convert(err); s.Code() {
	case codes.OK:
		return "time ran out before it was contacted"
	case codes.Unavailable, codes.DeadlineExceeded:
		return "it is down or unreachable"
	default:
		return health.Clip("it rejected the revocation: " + s.Message())
	}
}
