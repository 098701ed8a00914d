// Package hollow runs thousands of simulated proxies in one process, to measure the load that a large mesh
// puts on its control nodes and aggregators. See docs/decisions/0082.
//
// A hollow node has its own keys, address and connections. It uses a real node's code to join, follow,
// report, rotate its session key and ship its audit log, so its peers cannot distinguish it from an idle
// proxy. It receives every change but decodes only a few records, so its view does not grow with the mesh. It
// serves no users, listens only for sites (Pool.HoldSpares), and does not gossip.
//
// The caller provides the real nodes, and an in-memory directory for each hollow node's few files.
package hollow

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Spec describes a hollow node.
type Spec struct {
	Name, Region string
	Address      netip.Addr // the local source address for the node's connections
	Key          string     // the provisioning key
	DialOut      bool       // the node is a site (a proxy with dial_out)
	Gateway      netip.Addr // if set, the source address of the join, as behind a NAT gateway
	WholeView    bool       // the node decodes all records; see site.go
}

// node is one hollow node that has joined.
type node struct {
	directory seal.Directory
	address   netip.Addr
	dialsOut  bool
	id        *identity.Identity
	filter    *filter
	logger    *slog.Logger

	mesh         Mesh
	handshakes   handshakes   // shared by the pool
	statusChecks handshakes   // a separate semaphore for dialToAsk
	mayAsk       *atomic.Bool // see Pool.LetAsk
	pingAlways   *atomic.Bool // see Pool.PingAlways
	asks         atomic.Int64 // number of calls to dialToAsk

	headStart atomic.Pointer[iapmeshv1.Change] // set by shareState; may be nil
}

// join enrolls the node and confirms the join, but does not start the node. Every running node would receive
// each join's commits, so joining all nodes before starting any keeps the cost of a join independent of the
// number of nodes. It adds one to attempts for each attempt to join.
func (n *node) join(ctx context.Context, s Spec, attempts *atomic.Int64) error {
	n.dialsOut, n.filter.all = s.DialOut, s.WholeView
	secret, err := keyring.ParseSecret(s.Key)
	if err != nil {
		return err
	}

	n.id, err = identity.Open(ctx, identity.Config{Directory: n.directory, Name: s.Name, Region: s.Region,
		Roles: []string{string(keyring.RoleProxy)}})
	if err != nil {
		return err
	}

	member, err := n.id.Member()
	if err != nil {
		return err
	}

	// Each control node limits the rate of joins with one key, so spread them as a load balancer would.
	first := int(s.Address.As4()[3]) % len(n.mesh.ControlNodes)
	addresses := slices.Concat(n.mesh.ControlNodes[first:], n.mesh.ControlNodes[:first])
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		attempts.Add(1)
		if !s.Gateway.IsValid() {
			return n.dial(ctx, network, address)
		}
		// Bypass the pool's limit on handshakes, which would hide the control node's limits for one address.
		return (&net.Dialer{LocalAddr: &net.TCPAddr{IP: s.Gateway.AsSlice()}}).DialContext(ctx, network, address)
	}
	e, err := enroll.Join(ctx, enroll.Request{
		Addresses: addresses, Secret: secret, JoinID: [16]byte(n.id.JoinID), NodeKey: n.id.NodeKey(),
		SessionKey: n.id.SessionKey(), SealingKey: member.Key.PublicKey(), Name: s.Name, Region: s.Region,
		Roles: roles(), Advertise: n.addresses(), Logger: n.logger,
		Pinned: func(pin [32]byte) peer.Pinned { return peer.Pinned{Pin: pin, NetDial: dial} },
	})
	if err != nil {
		return err
	}

	contact := identity.Contact{Certificate: e.Certificate.Leaf.Raw, Bundle: e.Certificate.Certificate[1:]}
	for _, c := range e.ControlNodes {
		n.filter.keep(state.NodePath(c.NodeId))
		contact.ControlNodes = append(contact.ControlNodes,
			leaderclient.ControlNode{NodeID: c.NodeId, Region: c.Region, Address: c.Address})
	}
	if err := n.id.Enroll(e.NodeID, e.MeshID, e.TrustDomain, e.Revision, contact); err != nil {
		return err
	}

	n.filter.keep(state.NodePath(e.NodeID))
	n.filter.keep(state.NodePath(n.mesh.Aggregator))
	n.filter.keep(state.SigningKeyPath(session.KIDOf(n.id.SessionKey().Public().(ed25519.PublicKey))))
	return n.confirm(ctx)
}

func (n *node) confirm(ctx context.Context) error {
	dialer, err := n.id.Dialer(peer.DialConfig{NetDial: n.dial})
	if err != nil {
		return err
	}
	leader := &leaderclient.Client{Dialer: dialer, ControlNodes: n.id.ControlNodes}
	defer leader.Close()
	_, err = leader.Mesh("confirm the join").Confirm(ctx, &iapmeshv1.ConfirmRequest{})
	return err
}

// leave is the equivalent of `iapmesh leave`.
func (n *node) leave(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	options := membership.LeaveOptions{Dial: peer.DialConfig{NetDial: n.dial}}
	if _, err := membership.Leave(ctx, n.directory, options); err != nil {
		return fmt.Errorf("%s: %w", n.id.Name, err)
	}
	return nil
}

// dial connects from the node's own address, because control nodes apply per-address limits, and each address
// has its own range of ephemeral ports.
func (n *node) dial(ctx context.Context, network, address string) (net.Conn, error) {
	return n.handshakes.dial(ctx, n.netDialer(), network, address)
}

func (n *node) netDialer() *net.Dialer {
	return &net.Dialer{LocalAddr: &net.TCPAddr{IP: n.address.AsSlice()}}
}

// dialToAsk connects to a control node to check whether this node was removed or the mesh was restored. Nodes
// check when the leader has not responded recently. A pool runs only one check at a time, because more would
// delay the leader's responses further.
func (n *node) dialToAsk(ctx context.Context, network, address string) (net.Conn, error) {
	n.asks.Add(1)
	if !n.mayAsk.Load() || len(n.statusChecks) > 0 {
		return nil, fault.New(fault.Unavailable, "hollow nodes do not ask now")
	}
	return n.statusChecks.dial(ctx, n.netDialer(), network, address)
}

func (n *node) addresses() *iapmeshv1.Addresses {
	if n.dialsOut {
		return state.AddressesProto(keyring.Addresses{DialOut: true})
	}
	at := func(port uint16) string { return netip.AddrPortFrom(n.address, port).String() }
	return state.AddressesProto(keyring.Addresses{Mesh: at(7443), Gossip: at(7946), Proxy: at(443)})
}

func roles() []iapmeshv1.Role { return []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY} }
