// Package gossip detects which nodes are reachable, and spreads small messages (denials) when there is no
// leader; see docs/decisions/0029-revocations-spread-by-gossip.md. It uses hashicorp/memberlist, with one
// pool per region and a WAN pool of control nodes that connects the regions.
//
// The package maintains these invariants:
//   - Gossip never grants access. It only provides addresses, and spreads messages that can be verified
//     independently.
//   - Every packet and stream is encrypted (AES-256-GCM) with the mesh's gossip keys and bound to its pool's
//     label, so traffic from different meshes and pools cannot mix.
//   - Both pools share one TCP and one UDP port (docs/decisions/0008-both-gossip-pools-share-a-port.md).
//   - Input from a peer can consume only a limited amount of memory.
//
// The caller interprets and authenticates messages (Config.Receive), and supplies keys and seeds from its
// view.
package gossip

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Names of the gossip pools.
const (
	PoolRegion = "region" // all nodes of one region
	PoolWAN    = "wan"    // control nodes of all regions
)

// Config configures a Mesh.
type Config struct {
	MeshID string
	Self   Self
	WAN    bool // also join the WAN pool, which connects the regions

	Listener   net.Listener   // owned by the Mesh once Run is called; see Listen
	PacketConn net.PacketConn // also owned by the Mesh; must use the same port as Listener
	Advertise  string         // host:port for other nodes; defaults to the listener's address
	NetDial    func(ctx context.Context, network, addr string) (net.Conn, error)
	// LookupHost resolves the host name in Advertise. If nil, net.DefaultResolver is used.
	LookupHost func(ctx context.Context, host string) ([]string, error)

	Keys [][]byte // 32-byte gossip keys; the first key encrypts, and all keys decrypt
	// Seeds returns the gossip addresses of other nodes in a pool. It is called periodically, and may be nil.
	Seeds func(pool string) []string

	// Receive is called once for each message from another node, always from the same goroutine. It reports
	// whether the message is authentic, in which case the message is forwarded. If nil, all messages are
	// rejected.
	Receive func(msg []byte) bool
	// Messages returns the messages that should still be sent to nodes that missed the original broadcast. It
	// may be nil.
	Messages func() [][]byte

	Logger     *slog.Logger          // if nil, logs are discarded
	Registerer prometheus.Registerer // if nil, metrics are not registered

	ProbeInterval  time.Duration // time between member probes; default 1s (region) or 3s (WAN)
	RejoinInterval time.Duration // time between attempts to join missing seeds; default 10s
	ReclaimTime    time.Duration // time until a dead node may return at a new address; default 30s
	LeaveTimeout   time.Duration // time allowed for announcing that this node leaves; default 5s
}

func (c Config) withDefaults() Config {
	if c.Advertise == "" && c.Listener != nil {
		c.Advertise = c.Listener.Addr().String()
	}
	if c.NetDial == nil {
		c.NetDial = new(net.Dialer).DialContext
	}
	if c.LookupHost == nil {
		c.LookupHost = net.DefaultResolver.LookupHost
	}

	if c.Seeds == nil {
		c.Seeds = func(string) []string { return nil }
	}
	if c.Receive == nil {
		c.Receive = func([]byte) bool { return false }
	}
	if c.Messages == nil {
		c.Messages = func() [][]byte { return nil }
	}

	fallback.Logger(&c.Logger)
	fallback.Positive(&c.RejoinInterval, 10*time.Second)
	fallback.Positive(&c.ReclaimTime, 30*time.Second)
	fallback.Positive(&c.LeaveTimeout, 5*time.Second)
	return c
}

func (c Config) validate() error {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fault.New(fault.Invalid, "gossip: "+format, args...))
	}

	if c.MeshID == "" || len(c.MeshID) > 64 {
		bad("mesh id: must have 1 to 64 bytes")
	}
	if c.Listener == nil || c.PacketConn == nil {
		bad("a listener and a packet connection are required")
	}
	host, _, err := net.SplitHostPort(c.Advertise)
	if ip := net.ParseIP(host); err != nil || host == "" || ip != nil && ip.IsUnspecified() {
		bad("advertise address %q: must be a host:port that other nodes can reach", c.Advertise)
	}
	if err := validKeys(c.Keys); err != nil {
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func validKeys(keys [][]byte) error {
	if len(keys) == 0 {
		return fault.New(fault.Invalid, "gossip: no key was given")
	}
	for i, k := range keys {
		if len(k) != 32 {
			return fault.New(fault.Invalid, "gossip: key %d has %d bytes, expected 32", i, len(k))
		}
	}
	return nil
}

// Mesh manages this node's membership in the gossip pools.
type Mesh struct {
	config   Config
	keys     *memberlist.Keyring
	metrics  *metrics
	socket   *socket
	pools    []*pool
	members  *members
	messages *messages
	meta     []byte // the encoded metadata that this node advertises
}

// New returns a Mesh that joins the pools when Run is called. It returns an Invalid error if c is invalid.
func New(c Config) (*Mesh, error) {
	c = c.withDefaults()
	if err := c.validate(); err != nil {
		return nil, err
	}

	keys, err := memberlist.NewKeyring(c.Keys, c.Keys[0])
	if err != nil {
		return nil, fault.New(fault.Invalid, "gossip: keys: %w", err)
	}
	meta, err := c.Self.encode()
	if err != nil {
		return nil, err
	}

	m := &Mesh{config: c, keys: keys, meta: meta, metrics: newMetrics(c.Registerer)}
	m.members = newMembers(m.metrics)
	m.messages = newMessages()
	m.socket = newSocket(c, m.metrics)

	m.addPool(PoolRegion, c.MeshID+"/region/"+c.Self.Region)
	if c.WAN {
		m.addPool(PoolWAN, c.MeshID+"/wan")
	}
	return m, nil
}

func (m *Mesh) addPool(name, label string) {
	p := &pool{mesh: m, name: name, label: label, transport: m.socket.transport(label)}
	p.queue = &memberlist.TransmitLimitedQueue{NumNodes: p.size, RetransmitMult: 4}
	m.pools = append(m.pools, p)
}

// Run participates in gossip until ctx is done, then leaves the pools gracefully.
func (m *Mesh) Run(ctx context.Context) error {
	var sockets, pools sync.WaitGroup
	for _, loop := range []func(){m.socket.accept, m.socket.receive} {
		sockets.Go(loop)
	}
	for _, p := range m.pools {
		pools.Go(func() { p.run(ctx) })
	}
	pools.Go(func() { m.deliver(ctx) })
	pools.Wait()
	m.socket.close()
	sockets.Wait()
	return nil
}

// Members returns the members of all pools, sorted by pool and then by node ID. The list includes this node,
// and nodes that left or failed within the last hour. A node that is in both pools is listed twice.
func (m *Mesh) Members() []Member { return m.members.list() }

// SetKeys replaces the gossip keys. The first key encrypts, and all keys decrypt. To rotate a key, append the
// new key on all nodes, then move it to the front on all nodes, and finally remove the old key.
func (m *Mesh) SetKeys(keys [][]byte) error {
	if err := validKeys(keys); err != nil {
		return err
	}

	for _, k := range keys {
		if err := m.keys.AddKey(slices.Clone(k)); err != nil {
			return fmt.Errorf("add gossip key: %w", err)
		}
	}

	if err := m.keys.UseKey(keys[0]); err != nil {
		return fmt.Errorf("use gossip key: %w", err)
	}

	// GetKeys returns the keyring's own slice, whose elements RemoveKey shifts.
	for _, have := range slices.Clone(m.keys.GetKeys()) {
		if !slices.ContainsFunc(keys, func(k []byte) bool { return slices.Equal(k, have) }) {
			if err := m.keys.RemoveKey(have); err != nil {
				return fmt.Errorf("remove gossip key: %w", err)
			}
		}
	}
	return nil
}

// Listen opens TCP and UDP sockets on the same port of addr. If the port is 0, it picks a free port.
func Listen(addr string) (net.Listener, net.PacketConn, error) {
	var err error
	for range 10 { // a port that is free for TCP may be in use for UDP
		var l net.Listener
		if l, err = net.Listen("tcp", addr); err != nil {
			break
		}
		var pc net.PacketConn
		if pc, err = net.ListenPacket("udp", l.Addr().String()); err == nil {
			return l, pc, nil
		}
		_ = l.Close()
		if _, port, _ := net.SplitHostPort(addr); port != "0" {
			break
		}
	}
	return nil, nil, fault.New(fault.Unavailable, "gossip: listen on %s: %w", addr, err)
}
