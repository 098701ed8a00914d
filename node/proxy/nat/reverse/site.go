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
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
	"github.com/iapmesh/iapmesh/node/state"
)

// Views provides the node's current view of the mesh.
type Views interface {
	Load() *state.View // returns nil until the first view is available
	Changed() <-chan struct{}
}

// Node holds the components of a node that this package uses. All fields except Patience are required.
type Node struct {
	ID      string
	Views   Views
	Planner *Planner
	Port    *peer.Port
	Dialer  *peer.Dialer
	Logger  *slog.Logger
	// Patience is added to the timeouts, normally a few seconds, for dialing and pinging spare connections. It
	// is for nodes that share their CPU cores with thousands of other nodes.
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
		return nil, err // avoid a non-nil net.Conn that holds a nil *peer.Conn
	}
	return c, nil
}

// nodeOf returns the node at the other end of a connection, or nil if that node is no longer trusted.
func nodeOf(c net.Conn) *keyring.Node {
	own, err := peer.Of(c)
	if err != nil {
		return nil
	}
	who, _ := own.Peer() // on error, who.Node is nil
	return who.Node
}

// Site maintains a dial-out proxy's spare connections according to its Plan.
type Site struct {
	node      Node
	connector *Connector

	mu      sync.Mutex
	seen    *state.View // guarded by mu
	plan    *Plan       // computed from seen; guarded by mu
	chooser chooser     // guarded by mu
}

// NewSite returns a Site. It keeps no spare connections while paused returns true.
func NewSite(n Node, paused func() bool) *Site {
	s := &Site{node: n, plan: &Plan{}}

	linger := func(c net.Conn, proto string) {
		// Mark the connection before the greeting, because the caller sends a request as soon as the greeting
		// arrives.
		if proto == peer.ProtoProxy {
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
			if paused() {
				return nil, changed
			}
			return s.currentPlan().Wanted(s.connector.fails), changed
		}}
	return s
}

// Run maintains the spare connections until ctx is canceled. Connections that were already taken stay open.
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

// Link is the state of the site's connection to a node, and whether the node can use a relay instead.
type Link struct {
	State
	// Relayed indicates that the site is not connected to the node, but the node can reach it through a relay.
	Relayed bool
}

// Links returns the nodes that the site connects to. Nodes that cannot reach the site come first, then nodes
// that need a relay, then the rest.
func (s *Site) Links() []Link {
	plan, states := s.currentPlan(), s.connector.States()
	hasRelay := false
	for _, st := range states {
		hasRelay = hasRelay || st.Err == nil && plan.Has(st.Node)
	}

	var lost, rest []Link
	for _, st := range states {
		l := Link{st, st.Err != nil && hasRelay && s.node.Views.Load().Keyring.Nodes[st.Node] != nil}
		if l.Err != nil && !l.Relayed {
			lost = append(lost, l)
		} else {
			rest = append(rest, l)
		}
	}
	return append(lost, rest...)
}
