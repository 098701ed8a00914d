package reverse

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/nat/entrance"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// Views is the node's view of the mesh.
type Views interface {
	Load() *state.View // nil: there is none yet
	Changed() <-chan struct{}
}

// Node has the parts of a node that this package works with. All but Patience are required.
type Node struct {
	ID      string
	Views   Views
	Planner *Planner
	Port    *peer.Port
	Dialer  *peer.Dialer
	Logger  *slog.Logger
	// Patience is added to the few seconds that a spare connection and its pings may take. It is for nodes
	// that share their cores with thousands of others.
	Patience time.Duration
}

// dial connects to the mesh port of another node.
func (n Node) dial(ctx context.Context, proto, id string) (net.Conn, error) {
	to := n.Views.Load().Keyring.Nodes[id]
	if to == nil {
		return nil, fault.New(fault.Unavailable, "node/%s is no longer in the mesh", id)
	}
	c, err := n.Dialer.Dial(ctx, proto, id, to.Addresses.Mesh)
	if err != nil {
		return nil, err // not a nil *peer.Conn
	}
	return c, nil
}

// nodeOf returns which node is at the other end of a connection; nil if it is no longer trusted.
func nodeOf(c net.Conn) *keyring.Node {
	own, err := peer.Of(c)
	if err != nil {
		return nil
	}
	who, _ := own.Peer() // after an error it has no node
	return who.Node
}

// Site keeps the spare connections of a proxy that dials out, as its Plan says.
type Site struct {
	node      Node
	connector *Connector

	mu      sync.Mutex
	seen    *state.View // guarded by mu
	plan    *Plan       // of seen; guarded by mu
	chooser chooser     // guarded by mu
}

// NewSite makes a site that has no connections while rests returns true.
func NewSite(n Node, rests func() bool) *Site {
	s := &Site{node: n, plan: &Plan{}}
	linger := func(c net.Conn, proto string) {
		if proto == peer.ProtoProxy { // before the greeting: the caller sends a request as soon as it can
			entrance.Linger(c)
		}
	}
	s.connector = &Connector{Logger: n.Logger, Patience: n.Patience,
		Adopt: func(c net.Conn, proto string, greeting []byte) error {
			linger(c, proto)
			return n.Port.Adopt(c, proto, greeting)
		},
		AdoptRelayed: func(c net.Conn, proto string, greeting []byte, caller netip.AddrPort) error {
			linger(c, proto)
			return n.Port.AdoptRelayed(c, proto, greeting, caller)
		},
		Dial: func(ctx context.Context, id string) (net.Conn, error) { return n.dial(ctx, peer.ProtoReverse, id) },
		Silent: func(id string) bool {
			other := n.Views.Load().Keyring.Nodes[id]
			return other != nil && (other.Silent || other.State == keyring.NodeExpired)
		},
		Nodes: func() ([]string, <-chan struct{}) {
			changed := n.Views.Changed()
			if rests() {
				return nil, changed
			}
			return s.currentPlan().Wanted(s.connector.fails), changed
		}}
	return s
}

// Run keeps the connections until ctx ends. Those that were taken go on.
func (s *Site) Run(ctx context.Context) error { return s.connector.Run(ctx) }

func (s *Site) currentPlan() *Plan {
	s.mu.Lock()
	defer s.mu.Unlock()
	v := s.node.Views.Load()
	if v != nil && (s.seen == nil || v.Config != s.seen.Config || !v.Keyring.SameNodes(s.seen.Keyring)) {
		s.plan = s.chooser.plan(s.node.Planner, v, s.node.ID)
	}
	s.seen = v
	return s.plan
}

// Link is a State with what follows from it.
type Link struct {
	State
	// Relayed says that there is no connection, but that the node can use a relay that has one.
	Relayed bool
}

// Links lists the nodes to which the site connects: first those that cannot reach it, then those that need a
// relay, then the rest.
func (s *Site) Links() []Link {
	plan, states := s.currentPlan(), s.connector.States()
	hasRelay := false
	for _, st := range states {
		hasRelay = hasRelay || st.Err == nil && plan.Has(st.Node)
	}
	var lost, rest []Link
	for _, st := range states {
		other := s.node.Views.Load().Keyring.Nodes[st.Node]
		l := Link{st, st.Err != nil && hasRelay && other != nil && UsesRelays(other)}
		if l.Err != nil && !l.Relayed {
			lost = append(lost, l)
		} else {
			rest = append(rest, l)
		}
	}
	return append(lost, rest...)
}
