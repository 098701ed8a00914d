package node

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/pires/go-proxyproto"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/gossip"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/links"
	"github.com/iapmesh/iapmesh/node/control/leader/reachability"
	"github.com/iapmesh/iapmesh/node/control/leader/statusrelay"
	"github.com/iapmesh/iapmesh/node/proxy/drain"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// meshNetwork accepts connections from other nodes on the mesh port, and opens connections to them.
type meshNetwork struct {
	*local
	parts
	views    *viewSource
	dialer   *peer.Dialer
	dials    *links.Recorder // the outcomes of dialer's dials
	port     *peer.Port
	entrance *entrance.Server
	hub      *reverse.Hub // holds the connections of dial-out proxies; nil on such a proxy

	// These functions return addresses to which a node may have moved. They are set by connectCallbacks. Only
	// control nodes receive reports.
	reportedAddresses func(id string) keyring.Addresses
	gossipMembers     func() []gossip.Member

	// adminRefused is set once the audit log is open, which is before the port accepts connections.
	adminRefused func(*keyring.Admin, net.Addr, error)
}

func openNetwork(ctx context.Context, self *local, views *viewSource) (*meshNetwork, error) {
	m := &meshNetwork{local: self, views: views, dials: links.NewRecorder(self.env.Now),
		reportedAddresses: func(string) keyring.Addresses { return keyring.Addresses{} }}
	bundle, err := m.id.Bundle()
	if err != nil {
		return nil, err
	}
	bundled := func() *peer.Bundle { return bundle }

	m.dialer, err = peer.NewDialer(peer.DialConfig{
		Identity: m.cert, Trust: views, Bundle: bundled, NetDial: m.env.NetDial, Addresses: m.fallbackAddresses,
		LookupHost: m.env.LookupHost, Via: m.via, Clock: m.env.Now, Logger: m.logger, Observe: m.dials.Observe,
	})
	if err != nil {
		return nil, err
	}

	listener := newNoListener()
	if !m.config.DialOut {
		if listener, err = new(net.ListenConfig).Listen(ctx, "tcp", m.config.Listen.Mesh); err != nil {
			return nil, fault.New(fault.Unavailable, "listen.mesh: %w", err)
		}
	}
	m.stop.ownPort(listener)
	m.port, err = peer.NewPort(peer.Config{Listener: listener, Identity: m.cert, Trust: views, Bundle: bundled,
		Clock: m.env.Now, Logger: m.logger, Registerer: m.registry, AdminSessionKey: views.adminSessionKey,
		AdminRefused: func(admin *keyring.Admin, remote net.Addr, why error) { m.adminRefused(admin, remote, why) },
		// Give a revoked follower time to receive the change that revokes it.
		Linger: map[string]time.Duration{peer.ProtoMesh: time.Second}})
	if err != nil {
		return nil, err
	}
	m.addTask(stageFoundation, "mesh port", m.port.Run)

	if !m.config.DialOut {
		m.hub, err = reverse.NewHub(m.reverseNode(), m.config.HasRole(keyring.RoleProxy), m.registry)
		if err != nil {
			return nil, err
		}
		m.addTask(stageBackground, "spare connections", m.hub.Run)
	}
	return m, m.openEntrance()
}

// reverseNode configures this node's end of the reverse connections that dial-out proxies open.
func (m *meshNetwork) reverseNode() reverse.Node {
	return reverse.Node{ID: m.id.NodeID, Views: m.views.Source, Planner: &reverse.Planner{}, Port: m.port,
		Dialer: m.dialer, Logger: m.quiet, Patience: m.env.Patience}
}

// openEntrance creates this node's side of the tunnel endpoint, which is idle until the Settings enable it.
func (m *meshNetwork) openEntrance() (err error) {
	m.entrance, err = entrance.NewServer(entrance.Config{
		Node: m.id.NodeID,
		View: func() (*keyring.Snapshot, bool) {
			v := m.views.Load()
			if v == nil {
				return nil, false
			}
			return v.Keyring, v.Config.Settings != nil && v.Config.Settings.Entrance != ""
		},
		Dial: func(ctx context.Context, n *keyring.Node) (net.Conn, error) {
			c, err := m.dialer.Dial(ctx, peer.ProtoEntered, n.ID, n.Addresses.Mesh)
			if err != nil {
				return nil, err // avoid returning a nil *Conn in a non-nil interface
			}
			return c, nil
		},
		Serve: m.port.ServeEntered, Watch: reverse.Watch, Logger: m.quiet, Registerer: m.registry,
	})
	if err != nil || m.config.DialOut {
		return err
	}

	l, err := m.port.Listen(peer.ProtoEntered, peer.Entrance)
	if err != nil {
		return err
	}

	m.addTask(stageFoundation, "entrance", func(ctx context.Context) error {
		return m.entrance.Receive(ctx, l)
	})
	return nil
}

// recheckConnections closes the connections that the newest view no longer allows.
func (m *meshNetwork) recheckConnections() {
	m.port.Recheck()
	m.dialer.Recheck()
	m.entrance.Recheck()
}

// fallbackAddresses returns the addresses that the dialer tries if a node does not respond at its known
// address. They need not be trustworthy, because the TLS handshake authenticates the node.
func (m *meshNetwork) fallbackAddresses(id string) []string {
	if id == m.id.NodeID {
		return []string{m.addresses.Mesh}
	}
	var n *keyring.Node
	if view := m.views.Snapshot(); view != nil {
		n = view.Nodes[id]
	}

	out := []string{m.reportedAddresses(id).Mesh}
	if n != nil {
		out = append(out, n.Addresses.Mesh)
	}
	for _, member := range m.gossipMembers() {
		if member.NodeID == id {
			out = append(out, member.MeshAddr)
		}
	}
	if n == nil || n.HasRole(keyring.RoleControl) {
		out = append(out, m.config.Join.Addresses...)
	}
	return slices.DeleteFunc(out, func(addr string) bool { return addr == "" })
}

// dialNode returns a gRPC connection to a node, which may be a dial-out proxy.
func (m *meshNetwork) dialNode(n *keyring.Node) (*grpc.ClientConn, error) {
	target, options := n.Addresses.Mesh, m.dialer.DialOptions(peer.ProtoMesh, n.ID)
	if n.Addresses.DialOut {
		target, options = n.ID, append(options, grpc.WithContextDialer(m.hub.DialMesh))
	}
	conn, err := grpc.NewClient("passthrough:///"+target, options...)
	if err != nil {
		return nil, fault.New(fault.Internal, "connect to node %s: %w", n.Name, err)
	}
	return conn, nil
}

// proxyLostAfter is the timeout that aborts an upload or tunnel when its connection to another proxy is
// silently dropped while in use. These connections carry no pings, and TCP would keep retransmitting for 15
// minutes.
const proxyLostAfter = 50 * time.Second

// dialProxy connects to a proxy in another region.
func (m *meshNetwork) dialProxy(ctx context.Context, id string) (net.Conn, error) {
	n := m.views.Load().Keyring.Nodes[id]
	if n == nil {
		return nil, fault.New(fault.Unavailable, "node/%s is no longer in the mesh", id)
	}
	if n.Addresses.DialOut {
		return m.dialSite(ctx, id)
	}
	c, err := m.dialer.Dial(ctx, peer.ProtoProxy, id, n.Addresses.Mesh)
	if err != nil {
		return nil, err
	}

	reverse.CloseIfUnacknowledged(c, proxyLostAfter)
	return c, nil
}

// dialSite connects to a dial-out proxy over a reverse connection.
func (m *meshNetwork) dialSite(ctx context.Context, id string) (net.Conn, error) {
	switch {
	case m.hub == nil:
		return nil, fault.New(fault.Unavailable, "both nodes use dial_out, so neither can connect to the other")
	case upstream.IsProbe(ctx):
		return m.hub.Probe(ctx, id)
	}
	return m.hub.DialProxy(ctx, id)
}

func (m *meshNetwork) dialAggregator(n *keyring.Node) (*grpc.ClientConn, error) {
	return dialAggregator(m.dialer, n)
}

// handshake returns a function that checks whether a node accepts a TLS connection for one of the mesh port's
// protocols.
func (m *meshNetwork) handshake(protocol string) func(context.Context, *keyring.Node) error {
	return func(ctx context.Context, n *keyring.Node) error {
		conn, err := m.dialer.Dial(ctx, protocol, n.ID, n.Addresses.Mesh)
		if err == nil {
			_ = conn.Close() // nothing was sent
		}
		return err
	}
}

// dialPlain opens a connection without TLS.
func (m *meshNetwork) dialPlain(ctx context.Context, network, address string) (net.Conn, error) {
	if m.env.NetDial != nil {
		return m.env.NetDial(ctx, network, address)
	}
	return new(net.Dialer).DialContext(ctx, network, address)
}

// newProber returns a prober that tests which control nodes this node can reach.
func (m *meshNetwork) newProber(canLead func() bool) *reachability.Prober {
	return &reachability.Prober{NodeID: m.id.NodeID, Keyring: m.views.Snapshot, Caller: callerNode,
		CanLead: canLead, Dial: m.dialPlain, Handshake: m.handshake(peer.ProtoMesh)}
}

func (m *meshNetwork) checkEntrance(ctx context.Context, name string, pin [32]byte) (reached bool, _ error) {
	err := CheckEntrance(ctx, name, pin, m.env)
	return !errors.As(err, new(entrance.NotReachedError)), err
}

// connectOnce returns a gRPC connection that has completed its TLS handshake and never reconnects.
func (m *meshNetwork) connectOnce(ctx context.Context, id, address string) (statusrelay.Conn, error) {
	transport, err := m.dialer.Dial(ctx, peer.ProtoMesh, id, address)
	if err != nil {
		return nil, err
	}

	conn, err := grpc.NewClient("passthrough:///"+id, transport.DialOptions()...)
	if err != nil {
		_ = transport.Close()
		return nil, fault.New(fault.Internal, "connect to node %s: %w", id, err)
	}
	return singleConn{conn, transport}, nil
}

// singleConn is a gRPC connection whose Close also closes the transport, because gRPC takes ownership of the
// transport only when the first call starts.
type singleConn struct {
	*grpc.ClientConn
	transport *peer.Conn
}

func (c singleConn) Close() error {
	defer c.transport.Close()
	return c.ClientConn.Close()
}

// listenForUsers opens a listener that can be drained. Connections from the networks in listen.proxy_protocol
// must begin with a PROXY header (version 1 or 2). From other addresses, such a header is a protocol error.
func (l *local) listenForUsers(ctx context.Context, field, address string) (net.Listener, error) {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "%s: %w", field, err)
	}
	tcp := drain.NewListener(listener.(*net.TCPListener))
	l.stop.ownPort(tcp)
	return userListener{behindBalancers(tcp, l.config.Listen.ProxyProtocol, proxyproto.REQUIRE), tcp}, nil
}

// userListener reads PROXY headers, and exposes the underlying listener's Stopper.
type userListener struct {
	net.Listener
	drain.Stopper
}

// behindBalancers applies a PROXY header policy to connections from the given networks.
func behindBalancers(l net.Listener, networks []string, header proxyproto.Policy) net.Listener {
	var balancers []netip.Prefix
	for _, text := range networks {
		balancers = append(balancers, netip.MustParsePrefix(text)) // already checked by Validate
	}
	policy := func(o proxyproto.ConnPolicyOptions) (proxyproto.Policy, error) {
		from := o.Upstream.(*net.TCPAddr).AddrPort().Addr().Unmap().WithZone("")
		if slices.ContainsFunc(balancers, func(p netip.Prefix) bool { return p.Contains(from) }) {
			return header, nil
		}
		return proxyproto.SKIP, nil
	}
	return &proxyproto.Listener{Listener: l, ConnPolicy: policy}
}

// noListener never accepts a connection. It replaces the listeners of a dial-out proxy.
type noListener struct {
	closed chan struct{}
	close  func()
}

func newNoListener() net.Listener {
	closed := make(chan struct{})
	return &noListener{closed, sync.OnceFunc(func() { close(closed) })}
}

func (l *noListener) Accept() (net.Conn, error) { <-l.closed; return nil, net.ErrClosed }
func (l *noListener) Close() error              { l.close(); return nil }
func (l *noListener) Addr() net.Addr            { return &net.TCPAddr{} }
