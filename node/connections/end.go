package connections

import (
	"context"
	"slices"
	"sync"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/fleet/fanout"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// EndConnection implements ConnectionService. It queries all proxies, because a compromised proxy could claim
// the connection and falsely confirm that it ended. After the query, it never returns Unavailable, because
// clients would retry the call.
func (m *Mesh) EndConnection(
	ctx context.Context, req *iapmeshv1.EndConnectionRequest,
) (*iapmeshv1.EndConnectionResponse, error) {
	id, err := parseID(req.Id)
	if err != nil {
		return nil, err
	}
	if err := checkReason(req.Reason); err != nil {
		return nil, err
	}

	found, err := m.find(ctx, m.ending, &iapmeshv1.ListConnectionsRequest{Id: id})
	if err != nil {
		return nil, err
	}

	listed := found.connections
	if len(listed) == 0 {
		return nil, found.notFound(id)
	}
	if id != listed[0].Id && (len(found.unanswered) > 0 || found.truncated) {
		return nil, fault.New(fault.Invalid, "some proxies did not respond in full, so %s may also match "+
			"another connection: specify the full ID. The connection that was found has the ID %s", id, listed[0].Id)
	}

	id = listed[0].Id
	c, by := withoutRelays(listed)[0], txn.Caller(ctx)
	atServer, relays := found.nodesOf(listed)
	m.cfg.Note(ctx, action.EndConnection, by, id, map[string]string{"connection": id, "reason": req.Reason,
		"user": c.Subject, "email": c.Email, "route": c.Route, "node": c.NodeId})

	ctx = context.WithoutCancel(ctx) // the action is already recorded, so finish even if the caller disconnects
	e := &ending{Mesh: m, confirmed: map[string]bool{}, clean: map[string]bool{}, failed: map[string]error{}}
	now := &iapmeshv1.EndNodeConnectionRequest{Id: id, Reason: req.Reason, By: by}
	if len(atServer) > 0 {
		later := &iapmeshv1.EndNodeConnectionRequest{Id: id, Reason: req.Reason, By: by, Later: true}
		e.send(ctx, relays, later)
		e.send(ctx, atServer, now)
	}
	e.send(ctx, relays, now)

	resp := &iapmeshv1.EndConnectionResponse{Connection: c, Unanswered: found.unanswered}
	for _, n := range slices.Concat(atServer, relays) {
		if err := e.failed[n.ID]; err != nil {
			return nil, fault.New(fault.Conflict, "connection %s may still be open: %s has not confirmed that "+
				"it ended (%s)", id, n.Name, whyUnanswered(err))
		}
		if e.confirmed[n.ID] {
			resp.ConfirmedBy = append(resp.ConfirmedBy, n.Name)
		}
	}
	if len(resp.ConfirmedBy) == 0 {
		return nil, fault.New(fault.NotFound, "connection %s has already ended", id)
	}

	// Only a proxy that is connected directly to the server can cancel a statement.
	if c.Protocol == scheme.MySQL || c.Protocol == scheme.Postgres {
		resp.StatementMayRun = len(atServer) == 0 ||
			slices.ContainsFunc(atServer, func(n *keyring.Node) bool { return !e.clean[n.ID] })
	}
	return resp, nil
}

func (a *responses) notFound(id string) error {
	if len(a.unanswered) == 0 {
		return fault.New(fault.NotFound, "no connection %s is open", id)
	}
	names := make([]string, len(a.unanswered))
	for i, n := range a.unanswered {
		names[i] = n.Node
	}
	return fault.New(fault.Conflict, "connection %s was not found, but may be open on a proxy that did "+
		"not respond: %s", id, health.Some(names))
}

// nodesOf returns the distinct proxies that listed these connections, split into those connected directly to
// the server and those that only relay.
func (a *responses) nodesOf(listed []*iapmeshv1.Connection) (atServer, relays []*keyring.Node) {
	seen := map[string]bool{}
	for _, c := range listed {
		switch n := a.view.Keyring.Nodes[c.NodeId]; {
		case seen[n.ID]:
		case c.AtServer:
			atServer = append(atServer, n)
		default:
			relays = append(relays, n)
		}
		seen[c.NodeId] = true
	}
	return atServer, relays
}

// ending collects the proxies' responses to a request to end a connection. The maps are keyed by node ID.
type ending struct {
	*Mesh

	mu        sync.Mutex
	confirmed map[string]bool  // the proxy had the connection when it received the request
	clean     map[string]bool  // the proxy closed the connection and left no statement running
	failed    map[string]error // the error from the last call to the proxy
}

func (e *ending) send(ctx context.Context, nodes []*keyring.Node, req *iapmeshv1.EndNodeConnectionRequest) {
	ctx, cancel := context.WithTimeout(ctx, nodeWait+e.cfg.Patience)
	defer cancel()

	fanout.Each(nodes, func(n *keyring.Node) {
		resp, err := call(ctx, e.Mesh, n, iapmeshv1.NodeConnectionServiceClient.EndNodeConnection, req)
		e.mu.Lock()
		defer e.mu.Unlock()
		e.confirmed[n.ID], e.failed[n.ID] = e.confirmed[n.ID] || resp.GetFound(), err
		e.clean[n.ID] = resp.GetClosedCleanly()
	})
}
