package raftstore_test

import (
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const (
	// patience is the timeout for every wait. A passing test never reaches it.
	patience = 2 * time.Minute
	// longHeartbeat is a heartbeat timeout that even a loaded machine does not miss, because most tests do not
	// want spontaneous elections. No test waits for it to expire; see elect.
	longHeartbeat = 30 * time.Second
)

// fastTiming shortens the timeouts for tests that lose a leader, so that a new one is elected quickly. On a
// loaded machine, it can also cause spurious elections.
func fastTiming(_ int, c *raftstore.Config) {
	c.Heartbeat, c.RPCTimeout = 300*time.Millisecond, 2*time.Second
}

// seal encrypts with AES-256-GCM under a random key.
type seal struct{ cipher.AEAD }

func newSeal() seal {
	key := make([]byte, 32)
	rand.Read(key)
	block, err := aes.NewCipher(key)
	if err != nil {
		panic(err)
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		panic(err)
	}
	return seal{aead}
}

func (s seal) Seal(plaintext, context []byte) ([]byte, error) {
	return s.AEAD.Seal(nil, nil, plaintext, context), nil
}

func (s seal) Open(sealed, context []byte) ([]byte, error) {
	return s.AEAD.Open(nil, nil, sealed, context)
}

// network is a loopback TCP network whose members can be cut off. Addresses are virtual names. A restarted
// member keeps its name but may listen on another port, because another process may have taken the old one.
type network struct {
	mu    sync.Mutex
	ports map[string]string                   // real listener address by virtual address
	names int                                 // number of names assigned so far
	cut   map[string]bool                     // the addresses that are cut off
	conns map[net.Conn][2]string              // open dialed connections, with their source and destination
	delay func(from, to string) time.Duration // one-way delay; nil means no delay
}

func newNetwork() *network {
	return &network{ports: map[string]string{}, cut: map[string]bool{}, conns: map[net.Conn][2]string{}}
}

func (n *network) Cut(addr string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut[addr] = true
	for c, ends := range n.conns {
		if ends[0] == addr || ends[1] == addr {
			c.Close()
			delete(n.conns, c)
		}
	}
}

func (n *network) Heal(addr string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.cut, addr)
}

// listen listens at an address, or at a new one if it is empty.
func (n *network) listen(addr string) (*transport, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	if addr == "" {
		n.names++
		addr = fmt.Sprintf("member-%d:7443", n.names)
	}
	n.ports[addr] = l.Addr().String()
	return &transport{Listener: l, network: n, addr: address(addr)}, nil
}

type address string

func (address) Network() string  { return "tcp" }
func (a address) String() string { return string(a) }

type transport struct {
	net.Listener
	network *network
	addr    address
}

func (t *transport) Addr() net.Addr { return t.addr }

func (t *transport) Close() error {
	n := t.network
	n.mu.Lock()
	if n.ports[t.addr.String()] == t.Listener.Addr().String() {
		delete(n.ports, t.addr.String())
	}
	n.mu.Unlock()
	return t.Listener.Close()
}

// unreachableAddr is the address of a host that is down. A dial to it blocks until its timeout.
const unreachableAddr = "silent:7443"

func (t *transport) Dial(_, addr string, timeout time.Duration) (net.Conn, error) {
	n, from := t.network, t.Addr().String()
	n.mu.Lock()
	port := n.ports[addr]
	n.mu.Unlock()

	if addr == unreachableAddr {
		<-time.After(timeout)
	}
	if port == "" {
		return nil, fmt.Errorf("nobody listens at %s", addr)
	}

	c, err := net.DialTimeout("tcp", port, timeout)
	if err != nil {
		return nil, err
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cut[addr] || n.cut[from] {
		return nil, errors.Join(errors.New("cut off"), c.Close())
	}
	n.conns[c] = [2]string{from, addr}
	if n.delay == nil {
		return c, nil
	}
	return newSlowConn(c, n.delay(from, addr)), nil
}

// member is a store whose Run method is running.
type member struct {
	*raftstore.Store
	cfg  raftstore.Config
	addr string
	stop context.CancelFunc
	done chan error // Run's result
}

// group is a raft group in one process.
type group struct {
	t       testing.TB
	net     *network
	members []*member

	mu      sync.Mutex
	started []*member // every member that was ever started; guarded by mu
}

// newGroup starts n voters, with the first as the leader. If adjust is not nil, it changes each member's
// configuration.
func newGroup(t testing.TB, n int, adjust func(i int, c *raftstore.Config)) *group {
	t.Helper()
	g := &group{t: t, net: newNetwork()}
	dir := t.TempDir()
	for i := range n {
		cfg := raftstore.Config{
			Dir: filepath.Join(dir, fmt.Sprint(i)), NodeID: fmt.Sprintf("node-%d", i), Seal: newSeal(),
			Bootstrap: i == 0,
			// Use long timeouts, because most tests are not about slow disks.
			Heartbeat: longHeartbeat, RPCTimeout: patience, DiskStall: time.Hour,
		}
		if adjust != nil {
			adjust(i, &cfg)
		}
		g.members = append(g.members, g.start(cfg, ""))
	}

	g.awaitRunning(g.members...) // a majority can add a voter that has not started yet
	g.leader()                   // a sole voter elects itself
	for _, m := range g.members[1:] {
		waittest.Eventually(t, "voter "+m.cfg.NodeID, func() bool { // retry, because leadership may change in the meantime
			return g.leader().AddVoter(t.Context(), m.cfg.NodeID, m.addr) == nil
		})
	}
	return g
}

// start opens and runs a member. It stops at the end of the test.
func (g *group) start(cfg raftstore.Config, addr string) *member {
	g.t.Helper()
	m, err := g.tryStart(cfg, addr)
	if err != nil {
		g.t.Fatalf("starting a member failed: %v", err)
	}
	return m
}

func (g *group) tryStart(cfg raftstore.Config, addr string) (*member, error) {
	trans, err := g.net.listen(addr)
	if err != nil {
		return nil, err
	}

	cfg.Transport = trans
	s, err := raftstore.Open(cfg)
	if err != nil {
		return nil, err
	}

	ctx, stop := context.WithCancel(context.Background())
	m := &member{Store: s, cfg: cfg, addr: trans.Addr().String(), stop: stop, done: make(chan error, 1)}
	go func() { m.done <- s.Run(ctx) }()
	g.mu.Lock()
	g.started = append(g.started, m)
	g.mu.Unlock()
	g.t.Cleanup(func() { g.end() })
	return m, nil
}

// awaitRunning waits until the members have started raft, which Run does in the background.
func (g *group) awaitRunning(members ...*member) {
	g.t.Helper()
	for _, m := range members {
		waittest.Eventually(g.t, m.cfg.NodeID+" runs", func() bool { return m.State().Role != "shutdown" })
	}
}

// end stops the member and waits until Run has returned.
func (m *member) end(t testing.TB) {
	t.Helper()
	if err := m.wait(); err != nil {
		t.Errorf("Run of %s returned an unexpected error: %v", m.cfg.NodeID, err)
	}
}

func (m *member) wait() error {
	m.stop()
	err := <-m.done
	m.done <- err
	return err
}

// end stops all members that were started, and returns their errors. Followers stop before the leader.
// Otherwise the leader could hand over to a stopping member, which would wait for a quorum that no longer
// exists.
func (g *group) end() error {
	g.mu.Lock()
	started := slices.Clone(g.started)
	g.mu.Unlock()

	var errs []error
	for _, leaders := range []bool{false, true} {
		for _, m := range started {
			if leaders || m.State().Role != "leader" {
				errs = append(errs, m.wait())
			}
		}
	}
	return errors.Join(errs...)
}

// rawStreamLayer lets a test speak Raft's wire protocol without being a member.
type rawStreamLayer struct{ *transport }

func (c rawStreamLayer) Dial(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	return c.transport.Dial("", string(addr), timeout)
}

// rawTransport returns a transport for sending raw Raft RPCs to a member.
func (g *group) rawTransport(timeout time.Duration) *raft.NetworkTransport {
	g.t.Helper()
	trans, err := g.net.listen("")
	if err != nil {
		g.t.Fatal(err)
	}
	out := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{Stream: rawStreamLayer{trans}, MaxPool: 1,
		Timeout: timeout, Logger: hclog.NewNullLogger()})
	g.t.Cleanup(func() { out.Close() })
	return out
}

// rpcHeader returns the header of an RPC from the member with the given ID.
func rpcHeader(id string) raft.RPCHeader {
	return raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(id), Addr: []byte(id + ":7443")}
}

// startElection makes a member start an election immediately.
func (g *group) startElection(m *member) {
	g.t.Helper()
	if err := g.rawTransport(patience).TimeoutNow("", raft.ServerAddress(m.addr),
		&raft.TimeoutNowRequest{RPCHeader: rpcHeader("")}, &raft.TimeoutNowResponse{}); err != nil {
		g.t.Fatalf("TimeoutNow request to %s failed: %v", m.cfg.NodeID, err)
	}
}

// elect makes the given member with the longest log start an election immediately, as in a leadership
// transfer. It waits until one of the given members is the leader.
func (g *group) elect(members ...*member) *member {
	g.t.Helper()
	g.awaitRunning(members...)

	best := slices.MaxFunc(members,
		func(a, b *member) int { return cmp.Compare(a.LastIndex(), b.LastIndex()) })
	g.startElection(best)
	return g.leader(slices.DeleteFunc(slices.Clone(g.members),
		func(m *member) bool { return slices.Contains(members, m) })...)
}

// commit commits at the current leader, and retries if leadership is lost in the meantime.
func (g *group) commit(txn store.Txn, without ...*member) (rev store.Revision) {
	g.t.Helper()
	g.retryAtLeader(without, func(leader *member) (err error) {
		rev, err = leader.Commit(g.t.Context(), txn)
		return err
	})
	return rev
}

// retryAtLeader calls ask with the current leader, ignoring the members in without. It retries while the
// error is Unavailable, which means that the member is not the leader or that the outcome is unknown.
func (g *group) retryAtLeader(without []*member, ask func(leader *member) error) {
	g.t.Helper()
	waittest.Eventually(g.t, "a call to the leader succeeds", func() bool {
		err := ask(g.leader(without...))
		if err != nil && !fault.Is(err, fault.Unavailable) {
			g.t.Fatal(err)
		}
		return err == nil
	})
}

// leader waits until a member that is not in without is the leader, and returns it.
func (g *group) leader(without ...*member) *member {
	g.t.Helper()
	var leader *member
	waittest.Eventually(g.t, "a member is the leader", func() bool {
		for _, m := range g.members {
			if m.State().Role == "leader" && !slices.Contains(without, m) && m.QuorumRound(g.t.Context()) == nil {
				leader = m
				return true
			}
		}
		return false
	})
	return leader
}

// others returns all members except m.
func (g *group) others(m *member) []*member {
	var rest []*member
	for _, x := range g.members {
		if x != m {
			rest = append(rest, x)
		}
	}
	return rest
}

func value(t testing.TB, s store.Store, key string) string {
	t.Helper()
	e, err := s.Get(t.Context(), key)
	if err != nil {
		t.Fatalf("get %s: %v", key, err)
	}
	return string(e.Value)
}
