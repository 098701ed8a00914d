package peer_test

import (
	"context"
	"net"
	"net/netip"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/loopback"
)

// boundView is a view in which nodes are bound to provisioning keys.
type boundView struct {
	*mesh
	keys map[string]*keyring.Key // guarded by mu
	to   map[string]string       // key ID by node ID
}

func (b *boundView) Snapshot() *keyring.Snapshot {
	contents := b.mesh.Snapshot().Contents
	b.mu.Lock()
	contents.Keys = b.keys
	b.mu.Unlock()

	nodes := map[string]*keyring.Node{}
	for id, n := range contents.Nodes {
		copied := *n
		copied.BoundKey = b.to[id]
		nodes[id] = &copied
	}
	contents.Nodes = nodes
	return keyring.NewSnapshot(revision.Revision{Epoch: 1, Index: 1}, contents)
}

// dialerFrom returns a dialer that connects from the given loopback address.
func (m *mesh) dialerFrom(t *testing.T, d peer.DialConfig, source string) *peer.Dialer {
	t.Helper()
	d.Trust, d.Timeout = m, patience
	d.NetDial = func(ctx context.Context, network, addr string) (net.Conn, error) {
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(source)}}
		return dialer.DialContext(ctx, network, addr)
	}
	out, err := peer.NewDialer(d)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// A node may connect only from the source CIDRs of its provisioning key. This applies to every protocol,
// and for the whole lifetime of a connection.
func TestSourceCIDRsApplyToNodeConnections(t *testing.T) {
	t.Parallel()
	loopback.Require(t, "127.0.0.2", "127.0.0.3", "127.0.0.4")
	m := newMesh(t)
	server := m.node("n-server", keyring.RoleControl)
	narrow, free, lost := m.node("n-narrow", keyring.RoleProxy), m.node("n-free",
		keyring.RoleProxy), m.node("n-lost", keyring.RoleProxy)
	inside := &keyring.Key{ID: "inside", SourceCIDRs: []netip.Prefix{netip.MustParsePrefix("127.0.0.2/31")}}
	view := &boundView{
		mesh: m, keys: map[string]*keyring.Key{"inside": inside, "open": {ID: "open"}},
		to: map[string]string{"n-server": "inside", "n-narrow": "inside", "n-free": "open", "n-lost": "gone"},
	}

	p := m.port(server, func(c *peer.Config) { c.Trust = view },
		map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode, peer.ProtoAudit: peer.AnyNode,
			peer.ProtoJoin: peer.Nobody})
	dial := func(cert *peer.Identity, source, proto string) (*peer.Conn, error) {
		c, err := m.dialerFrom(t, peer.DialConfig{Identity: cert}, source).Dial(t.Context(), proto, "n-server", p.addr)
		if err != nil {
			return nil, err
		}
		t.Cleanup(func() { c.Close() })
		return c, checkEcho(c)
	}

	for name, tc := range map[string]struct {
		who    *peer.Identity
		source string
		proto  string
		admits bool
	}{
		"inside":                         {identity(t, narrow), "127.0.0.2", peer.ProtoMesh, true},
		"inside, at its end":             {identity(t, narrow), "127.0.0.3", peer.ProtoAudit, true},
		"outside":                        {identity(t, narrow), "127.0.0.4", peer.ProtoMesh, false},
		"outside, by another protocol":   {identity(t, narrow), "127.0.0.4", peer.ProtoAudit, false},
		"a key without sources":          {identity(t, free), "127.0.0.4", peer.ProtoMesh, true},
		"a key that the view lacks":      {identity(t, lost), "127.0.0.2", peer.ProtoMesh, false},
		"a stranger who joins, anywhere": {nil, "127.0.0.4", peer.ProtoJoin, true},
		"the node itself, anywhere":      {identity(t, server), "127.0.0.4", peer.ProtoMesh, true},
	} {
		if _, err := dial(tc.who, tc.source, tc.proto); (err == nil) != tc.admits {
			t.Errorf("%s: got error %v, want admitted = %v", name, err, tc.admits)
		}
	}

	// An open connection is closed once the node's key no longer allows its address.
	open, err := dial(identity(t, narrow), "127.0.0.2", peer.ProtoMesh)
	if err != nil {
		t.Fatal(err)
	}
	stays, err := dial(identity(t, free), "127.0.0.2", peer.ProtoMesh)
	if err != nil {
		t.Fatal(err)
	}

	moved := *inside
	moved.SourceCIDRs = []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}
	view.mu.Lock()
	view.keys = map[string]*keyring.Key{"inside": &moved, "open": {ID: "open"}}
	view.mu.Unlock()
	p.Recheck()

	waitForClose(t, open)
	if err := checkEcho(stays); err != nil {
		t.Errorf("the connection of a node with another key failed, want it kept open: %v", err)
	}
}
