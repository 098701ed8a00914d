package gate

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// A connection is a request that administrators can list and end: a tunnel, or a connection to a pod. Admit
// recognizes connections, so protocols need no extra code. Other requests incur no overhead.

// Connection describes an open connection.
type Connection struct {
	ID, Protocol, Route       string
	Subject, Email, SessionID string // empty for an anonymous caller
	Account, Server           string // empty if unknown
	Source                    netip.Addr
	Started                   time.Time
	Via                       string // the ID of the node that the user connected to; empty for this node
	AtServer                  bool   // this node is connected directly to the server
}

// EndedError indicates that an administrator has ended the connection. Its kind is Denied.
type EndedError struct {
	By     string // the administrator, for the audit record
	Reason string // recorded and shown to the user
}

func (e *EndedError) Error() string { return "ended by " + e.By + ": " + e.Reason }

func (*EndedError) Unwrap() error { return ErrDenied }

// connection is the additional state of a Permit whose request is a connection.
type connection struct {
	cancel context.CancelCauseFunc
	closed chan struct{}
	server atomic.Pointer[string]     // the upstream to which this node has connected, or nil
	ended  atomic.Pointer[EndedError] // set by the first administrator to end the connection

	leftRunning atomic.Bool // see Permit.LeftRunning

	mu   sync.Mutex
	idle *IdleTimer // nil until Permit.WatchIdle is called
}

// connections is the set of open permits that are connections.
type connections struct {
	mu   sync.Mutex
	open map[*Permit]struct{} // not keyed by ID, because a relaying node chooses its request's ID
}

// protocolOf returns the protocol of a connection, or "" if the request is not a connection.
func protocolOf(r *Request) string {
	switch {
	case !r.Stream:
		return ""
	case r.Method == MethodConnect && r.Route.Gateway() != "":
		return r.Route.Gateway()
	case r.Method == MethodConnect:
		return scheme.TCP
	case r.Route.Kubernetes == nil || r.Method == "GET": // a watch or a log stream
		return ""
	}
	if kind := resource.KubernetesConnection(r.Path.Clean); kind != "" {
		return kind
	}
	return "kubernetes" // any other connection, such as a console provided by an API extension
}

// beginConnection marks the permit as a connection, and returns the context that End cancels. The connection
// is not listed until connections.add is called.
func (p *Permit) beginConnection(ctx context.Context) context.Context {
	p.connection = &connection{closed: make(chan struct{})}
	ctx, p.connection.cancel = context.WithCancelCause(ctx)
	return ctx
}

func (c *connections) add(p *Permit) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open == nil {
		c.open = map[*Permit]struct{}{}
	}
	c.open[p] = struct{}{}
}

// remove unregisters a connection and marks it as closed. It may be called more than once.
func (c *connections) remove(p *Permit) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, open := c.open[p]; open {
		delete(c.open, p)
		p.connection.cancel(nil)
		close(p.connection.closed)
	}
}

func (c *connections) all() []*Permit {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Keys(c.open))
}

// Reached records that this node has connected directly to the application, rather than to another node. If a
// connection passes through several nodes, it is listed under this node.
func (p *Permit) Reached(upstream string) {
	if p.connection != nil {
		p.connection.server.Store(new(upstream))
	}
}

// LeftRunning records that a gateway could not cancel the running statement of a connection that has ended.
func (p *Permit) LeftRunning() {
	if p.connection != nil {
		p.connection.leftRunning.Store(true)
	}
}

// outcomeReason returns the reason for the final audit record, with a note if a statement was left running.
func (c *connection) outcomeReason(reason string) string {
	if c == nil || !c.leftRunning.Load() {
		return reason
	}
	return strings.TrimPrefix(reason+"; its statement was not cancelled, and may still run", "; ")
}

// IsConnection reports whether the request is a tunnel or a connection to a pod.
func (p *Permit) IsConnection() bool { return p.connection != nil }

// CountConnections returns the number of connections that have not been closed yet.
func (g *Gate) CountConnections() int {
	g.connections.mu.Lock()
	defer g.connections.mu.Unlock()
	return len(g.connections.open)
}

// Connections returns the connections that still have access, in no particular order.
func (g *Gate) Connections() []Connection {
	var out []Connection
	for _, p := range g.connections.all() {
		if p.ctx.Err() == nil {
			out = append(out, p.describeConnection())
		}
	}
	return out
}

func (p *Permit) describeConnection() Connection {
	r := p.current()
	c := Connection{ID: r.ID, Protocol: protocolOf(r), Route: r.Route.Name, Account: r.Op.Account,
		Source: r.Caller.Source, Started: p.admitted}
	if s := p.Session(); s != nil {
		c.Subject, c.Email, c.SessionID = s.Identity.Subject, s.Identity.Email, s.ID
	}
	if r.Caller.Via != nil {
		c.Via = r.Caller.Via.ID
	}

	upstream := p.connection.server.Load()
	c.AtServer = upstream != nil
	switch {
	case r.Route.IsFleet():
		c.Server = policy.ServerOf(r.Host)
	case r.Route.Kubernetes != nil:
		c.Server = objectOf(r.Path.Clean)
	case upstream != nil:
		_, c.Server, _ = strings.Cut(*upstream, "://")
	}
	return c
}

// objectOf returns NAMESPACE/NAME for a path such as /api/v1/namespaces/shop/pods/web-0/exec. It returns any
// other path unchanged.
func objectOf(path string) string {
	_, rest, _ := strings.Cut(path, "/namespaces/")
	if parts := strings.SplitN(rest, "/", 4); len(parts) == 4 {
		return parts[0] + "/" + parts[2]
	}
	return path
}

// End ends access for the connection with the given ID after a delay, and reports whether the connection was
// found. Its final record contains the reason, even if it ends for another cause during the delay. With no
// delay, access has ended when End returns, and End waits until the connection is closed or ctx is done. The
// clean result reports whether the connection closed by then without leaving a statement running.
func (g *Gate) End(ctx context.Context, id string, why *EndedError, delay time.Duration) (found, clean bool) {
	all := slices.DeleteFunc(g.connections.all(), func(p *Permit) bool { return p.request.ID != id })
	for _, p := range all {
		c := p.connection
		c.ended.CompareAndSwap(nil, why)
		if delay > 0 {
			time.AfterFunc(delay, func() { c.cancel(c.ended.Load()) })
		} else {
			c.cancel(c.ended.Load())
		}
	}

	clean = delay == 0 && len(all) > 0
	for i := 0; delay == 0 && i < len(all); i++ {
		select {
		case <-all[i].connection.closed:
			clean = clean && !all[i].connection.leftRunning.Load()
		case <-ctx.Done():
			clean = false
		}
	}
	return len(all) > 0, clean
}
