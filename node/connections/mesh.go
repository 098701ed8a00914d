package connections

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/fleet/fanout"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	listWithin = 8 * time.Second // timeout for all proxies, including the wait for a free slot
	nodeWait   = 3 * time.Second // timeout for one proxy, including connecting
	maxCalls   = 2               // concurrent list calls; end calls have a separate, equal limit

	maxAnswer = 4 << 20 // bytes per proxy, enough for maxPerNode connections
	maxListed = 10_000  // maximum connections in a list
)

// Config configures a Mesh. All fields except Patience are required.
type Config struct {
	Views views
	Dial  func(*keyring.Node) (*grpc.ClientConn, error) // connects to a node's NodeConnectionService
	// Note records an action that changes no state, and so needs no leader. txn.Writer.NoteOfRequest implements
	// it.
	Note func(ctx context.Context, a action.Action, by, id string, detail map[string]string)

	Patience time.Duration // extra time that a proxy may take to respond, for tests
}

// Mesh serves ConnectionService on a control node.
type Mesh struct {
	iapmeshv1.UnimplementedConnectionServiceServer

	cfg             Config
	listing, ending chan struct{} // semaphores that limit concurrent queries of the proxies
}

// NewMesh returns a new Mesh.
func NewMesh(cfg Config) *Mesh {
	return &Mesh{cfg: cfg, listing: make(chan struct{}, maxCalls), ending: make(chan struct{}, maxCalls)}
}

// ListConnections implements ConnectionService.
func (m *Mesh) ListConnections(
	ctx context.Context, req *iapmeshv1.ListConnectionsRequest,
) (*iapmeshv1.ListConnectionsResponse, error) {
	found, err := m.find(ctx, m.listing, req)
	if err != nil {
		return nil, err
	}
	resp := &iapmeshv1.ListConnectionsResponse{Connections: withoutRelays(found.connections),
		Unanswered: found.unanswered, Truncated: found.truncated}
	resp.Complete = len(resp.Unanswered) == 0 && !resp.Truncated
	return resp, nil
}

// withoutRelays omits a relaying proxy's entry for a connection if the next proxy has also listed that
// connection.
func withoutRelays(all []*iapmeshv1.Connection) []*iapmeshv1.Connection {
	type relay struct{ id, node string }
	taken := map[relay]bool{}
	for _, c := range all {
		if c.FromNodeId != "" && c.FromNodeId != c.NodeId {
			taken[relay{c.Id, c.FromNodeId}] = true
		}
	}
	return slices.DeleteFunc(slices.Clone(all), func(c *iapmeshv1.Connection) bool {
		return !c.AtServer && c.FromNodeId == "" && taken[relay{c.Id, c.NodeId}]
	})
}

// responses collects the results of querying all proxies.
type responses struct {
	view *state.View

	mu          sync.Mutex
	connections []*iapmeshv1.Connection
	unanswered  []*iapmeshv1.UnansweredNode
	truncated   bool
}

// find returns the matching connections of all trusted proxies. It first acquires a slot in sem, which is a
// semaphore.
func (m *Mesh) find(
	ctx context.Context, sem chan struct{}, filter *iapmeshv1.ListConnectionsRequest,
) (*responses, error) {
	if max(len(filter.GetUser()), len(filter.GetRoute()), len(filter.GetId())) > maxText {
		return nil, fault.New(fault.Invalid, "a filter is longer than %d bytes", maxText)
	}

	req := &iapmeshv1.ListNodeConnectionsRequest{Filter: &iapmeshv1.ListConnectionsRequest{
		User: filter.GetUser(), Route: filter.GetRoute(), Id: filter.GetId()}} // copied to drop unknown fields
	if req.Filter.Id != "" {
		id, err := parseID(req.Filter.Id)
		if err != nil {
			return nil, err
		}
		req.Filter.Id = id
	}

	ctx, cancel := context.WithTimeout(ctx, listWithin+m.cfg.Patience)
	defer cancel()
	select {
	case sem <- struct{}{}:
		defer func() { <-sem }()
	case <-time.After(listWithin - nodeWait):
		return nil, fault.New(fault.Exhausted, "other connection queries are in progress: try again")
	case <-ctx.Done():
		return nil, fault.Wrap(fault.Unavailable, ctx.Err())
	}

	a := &responses{view: m.cfg.Views.Load()}
	if a.view == nil {
		return nil, errNoView
	}

	proxies := slices.DeleteFunc(slices.Clone(a.view.Keyring.TrustedNodes()),
		func(n *keyring.Node) bool { return !n.HasRole(keyring.RoleProxy) })
	fanout.Each(proxies, func(n *keyring.Node) {
		resp, err := call(ctx, m, n, iapmeshv1.NodeConnectionServiceClient.ListNodeConnections, req)
		a.add(n, resp, err)
	})

	a.keepNewest()
	slices.SortFunc(a.unanswered, func(a, b *iapmeshv1.UnansweredNode) int {
		return cmp.Or(strings.Compare(a.Region, b.Region), strings.Compare(a.Node, b.Node))
	})
	if req.Filter.Id != "" {
		return a, a.keepOnly(req.Filter.Id)
	}
	return a, nil
}

// call invokes one RPC on a proxy.
func call[Req, Resp any](
	ctx context.Context, m *Mesh, n *keyring.Node,
	method func(iapmeshv1.NodeConnectionServiceClient, context.Context, *Req, ...grpc.CallOption) (*Resp, error),
	req *Req,
) (*Resp, error) {
	ctx, cancel := context.WithTimeout(ctx, nodeWait+m.cfg.Patience)
	defer cancel()
	return fanout.Call(ctx, m.cfg.Dial, n, func(conn *grpc.ClientConn) (*Resp, error) {
		return method(iapmeshv1.NewNodeConnectionServiceClient(conn), ctx, req, grpc.MaxCallRecvMsgSize(maxAnswer))
	})
}

// whyUnanswered returns a human-readable reason for a failed call to a proxy.
func whyUnanswered(err error) string {
	switch failure := fanout.Explain(err); {
	case status.Code(err) == codes.DeadlineExceeded:
		return "it did not respond in time"
	case failure.Unreachable:
		parts := strings.Split(failure.Cause, ": ") // the last part is the root cause
		return plainText("it cannot be reached: " + parts[len(parts)-1])
	default:
		return plainText(failure.Cause)
	}
}

func (a *responses) add(n *keyring.Node, resp *iapmeshv1.ListNodeConnectionsResponse, err error) {
	if err == nil {
		sanitize(resp)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if err != nil {
		a.unanswered = append(a.unanswered,
			&iapmeshv1.UnansweredNode{Node: n.Name, NodeId: n.ID, Region: n.Region, Reason: whyUnanswered(err)})
		return
	}
	for _, c := range resp.Connections {
		c.Node, c.NodeId, c.Region = n.Name, n.ID, n.Region
	}
	a.connections, a.truncated = append(a.connections, resp.Connections...), a.truncated || resp.Truncated
	if len(a.connections) > 2*maxListed {
		a.keepNewest()
	}
}

func (a *responses) keepNewest() {
	slices.SortFunc(a.connections, func(a, b *iapmeshv1.Connection) int {
		return cmp.Or(b.StartedAt.AsTime().Compare(a.StartedAt.AsTime()), strings.Compare(a.Id, b.Id),
			strings.Compare(a.NodeId, b.NodeId))
	})
	if len(a.connections) > maxListed {
		a.connections, a.truncated = slices.Delete(a.connections, maxListed, len(a.connections)), true
	}
}
