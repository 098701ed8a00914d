package peer_test

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// fakeNetwork is a network in which the test decides which port listens at which address.
type fakeNetwork struct {
	mu     sync.Mutex
	at     map[string]*port    // listener by address; a nil port drops all packets
	names  map[string][]string // DNS records, by host name
	dialed []string
}

func (p *fakeNetwork) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	p.mu.Lock()
	p.dialed = append(p.dialed, addr)
	there, known := p.at[addr]
	p.mu.Unlock()
	switch {
	case !known:
		return nil, fault.New(fault.Unavailable, "connection refused")
	case there == nil:
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return new(net.Dialer).DialContext(ctx, network, there.addr)
}

func (p *fakeNetwork) lookup(_ context.Context, host string) ([]string, error) {
	if ips := p.names[host]; ips != nil {
		return ips, nil
	}
	return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
}

func TestDialerFindsNodeAfterAddressChange(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	cert := m.node("c1", keyring.RoleControl)
	serves := map[string]peer.Policy{peer.ProtoRaft: peer.ControlNode}
	moved := m.port(m.node("c2", keyring.RoleControl), nil, serves)
	other := m.port(m.node("c3", keyring.RoleControl), nil, serves)
	stolen := m.port(m.node("p1", keyring.RoleProxy), nil, serves)
	gone := m.port(m.node("c4", keyring.RoleControl), nil, serves)
	m.setState("c4", keyring.NodeRevoked)

	for name, tc := range map[string]struct {
		node      string // defaults to c2
		at        map[string]*port
		names     map[string][]string
		addresses []string
		want      fault.Kind // 0 if the node is found
	}{
		"nobody is at its old address": {at: map[string]*port{"10.0.0.9:7443": moved},
			addresses: []string{"10.0.0.9:7443"}},
		"its old address swallows packets": {at: map[string]*port{"10.0.0.2:7443": nil,
			"10.0.0.9:7443": moved}, addresses: []string{"10.0.0.9:7443"}},
		"another node has its old address": {at: map[string]*port{"10.0.0.2:7443": other,
			"10.0.0.9:7443": moved}, addresses: []string{"10.0.0.9:7443"}},
		"a stolen node has its old address": {at: map[string]*port{"10.0.0.2:7443": stolen,
			"10.0.0.9:7443": moved}, addresses: []string{"10.0.0.9:7443"}},
		"somebody lies about where it is": {at: map[string]*port{"10.0.0.8:7443": stolen,
			"10.0.0.9:7443": moved}, addresses: []string{"10.0.0.8:7443", "10.0.0.9:7443"}},
		"all control nodes share one name": {at: map[string]*port{"control:7443": other,
			"10.0.0.8:7443": other, "10.0.0.9:7443": moved}, names: map[string][]string{"control": {"10.0.0.8",
			"10.0.0.9"}}, addresses: []string{"nobody-knows:7443", "control:7443"}},
		"only a stolen node is where it may be": {at: map[string]*port{"10.0.0.9:7443": stolen},
			addresses: []string{"10.0.0.9:7443"}, want: fault.Unavailable},
		"it was revoked": {node: "c4", at: map[string]*port{"10.0.0.9:7443": gone},
			addresses: []string{"10.0.0.9:7443"}, want: fault.Unavailable},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if tc.node == "" {
				tc.node = "c2"
			}
			net := &fakeNetwork{at: tc.at, names: tc.names}
			d, err := peer.NewDialer(peer.DialConfig{
				Identity: identity(t, cert), Trust: m, Timeout: patience, NetDial: net.dial, LookupHost: net.lookup,
				Addresses: func(string) []string { return tc.addresses },
			})
			if err != nil {
				t.Fatal(err)
			}

			err = dialAndEcho(t, d, peer.ProtoRaft, tc.node, "10.0.0.2:7443")
			if tc.want == 0 && err != nil || tc.want != 0 && !fault.Is(err, tc.want) {
				t.Errorf("dial: got error %v, want kind %v", err, tc.want)
			}
		})
	}
}

// A starting node knows only old addresses. Gossip provides the new ones while the dial still waits for a
// response.
func TestPendingDialUsesNewlyLearnedAddress(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	cert := m.node("c1", keyring.RoleControl)
	serves := map[string]peer.Policy{peer.ProtoRaft: peer.ControlNode}
	moved := m.port(m.node("c2", keyring.RoleControl), nil, serves)
	net := &fakeNetwork{at: map[string]*port{"10.0.0.2:7443": nil, "10.0.0.9:7443": moved}}

	var searches atomic.Int64
	d, err := peer.NewDialer(peer.DialConfig{
		Identity: identity(t, cert), Trust: m, Timeout: patience, NetDial: net.dial,
		Addresses: func(string) []string {
			if searches.Add(1) == 1 {
				return nil
			}
			return []string{"10.0.0.9:7443"}
		},
	})
	if err != nil {
		t.Fatal(err)
	}

	if err := dialAndEcho(t, d, peer.ProtoRaft, "c2", "10.0.0.2:7443"); err != nil {
		t.Errorf("dial failed, want it to reach the node at its new address: %v", err)
	}
}

// A node that is down is dialed repeatedly. The searches for it must not put load on all other nodes.
func TestSearchForDownNodeIsRateLimited(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	cert := m.node("c1", keyring.RoleControl)
	m.node("c2", keyring.RoleControl)

	net := &fakeNetwork{}
	d, err := peer.NewDialer(peer.DialConfig{
		Identity: identity(t, cert), Trust: m, Timeout: patience, NetDial: net.dial,
		Addresses: func(string) []string { return []string{"10.0.0.9:7443"} },
	})
	if err != nil {
		t.Fatal(err)
	}

	const dials = 1000
	for range dials {
		if err := dialAndEcho(t, d, peer.ProtoRaft, "c2", "10.0.0.2:7443"); !fault.Is(err, fault.Unavailable) {
			t.Fatalf("dial of the down node: got error %v, want Unavailable", err)
		}
	}
	if searches := len(net.dialed) - dials; searches < 1 || searches > dials/4 {
		t.Errorf("%d searches in %d dials, want at least one and at most one per four dials", searches, dials)
	}
}

// Once one dial has found the node, later dials need no search, even though their callers know only the old
// address.
func TestDiscoveredAddressIsCachedUntilNodeLeaves(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	cert := m.node("c1", keyring.RoleControl)
	moved := m.port(m.node("c2", keyring.RoleControl), nil,
		map[string]peer.Policy{peer.ProtoRaft: peer.ControlNode})
	net := &fakeNetwork{at: map[string]*port{"10.0.0.2:7443": nil, "10.0.0.9:7443": moved}}

	var known atomic.Value
	known.Store([]string{"10.0.0.9:7443"})
	d, err := peer.NewDialer(peer.DialConfig{
		Identity: identity(t, cert), Trust: m, Timeout: patience, NetDial: net.dial,
		Addresses: func(string) []string { return known.Load().([]string) },
	})
	if err != nil {
		t.Fatal(err)
	}

	for range 3 {
		if err := dialAndEcho(t, d, peer.ProtoRaft, "c2", "10.0.0.2:7443"); err != nil {
			t.Fatal(err)
		}
		known.Store([]string(nil))
		d.Recheck()
	}

	// A real node never returns after it has left. This one does, to show that its cached address was dropped.
	m.setState("c2", keyring.NodeLeft)
	d.Recheck()
	m.setState("c2", keyring.NodeActive)
	if err := dialAndEcho(t, d, peer.ProtoRaft, "c2", "10.0.0.3:7443"); !fault.Is(err, fault.Unavailable) {
		t.Errorf("dial after the node had left: got error %v, want Unavailable", err)
	}
}
