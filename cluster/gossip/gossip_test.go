package gossip_test

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/cluster/gossip"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// patience is the timeout for every wait. A passing test never reaches it.
const patience = 2 * time.Minute

func newKey() []byte {
	k := make([]byte, 32)
	_, _ = rand.Read(k)
	return k
}

// testCluster holds the state that the nodes of a test share: the gossip key, and the addresses that a view
// would provide.
type testCluster struct {
	t   testing.TB
	key []byte

	mu    sync.Mutex
	addrs map[string]string // node id → gossip address
}

func newTestCluster(t testing.TB) *testCluster {
	return &testCluster{t: t, key: newKey(), addrs: map[string]string{}}
}

func (cluster *testCluster) seeds(string) []string {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	var out []string
	for _, a := range cluster.addrs {
		out = append(out, a)
	}
	return out
}

type node struct {
	*gossip.Mesh
	id   string
	addr string
	stop func() // leaves the pool gracefully
	kill func() // closes the sockets first, so that the others get no leave message

	mu  sync.Mutex
	got []string
}

func (n *node) received() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return append([]string(nil), n.got...)
}

// start runs a node in the given region, on a new port.
func (cluster *testCluster) start(id, region string, change func(*gossip.Config)) *node {
	cluster.t.Helper()
	l, pc, err := gossip.Listen("127.0.0.1:0")
	if err != nil {
		cluster.t.Fatal(err)
	}
	cluster.mu.Lock()
	cluster.addrs[id] = l.Addr().String()
	cluster.mu.Unlock()

	n := &node{id: id, addr: l.Addr().String()}
	config := gossip.Config{
		MeshID: "m1", Self: gossip.Self{NodeID: id, Region: region, Version: "1.0.0", MeshAddr: "127.0.0.1:7443",
			Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}},
		Listener: l, PacketConn: pc, Keys: [][]byte{cluster.key}, Seeds: cluster.seeds,
		ProbeInterval: 100 * time.Millisecond, RejoinInterval: 100 * time.Millisecond,
		ReclaimTime: 200 * time.Millisecond, LeaveTimeout: patience,
		Receive: func(msg []byte) bool {
			n.mu.Lock()
			defer n.mu.Unlock()
			n.got = append(n.got, string(msg))
			return !strings.HasPrefix(string(msg), "forged")
		},
	}
	if change != nil {
		change(&config)
	}
	if n.Mesh, err = gossip.New(config); err != nil {
		cluster.t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- n.Run(ctx) }()
	n.stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			cluster.t.Errorf("Run of node %s returned an unexpected error: %v", id, err)
		}
	})
	n.kill = func() {
		l.Close()
		pc.Close()
		n.stop()
	}
	cluster.t.Cleanup(n.stop)
	return n
}

// waitForMembers waits until n lists exactly these members, each formatted as "pool/id state".
func (n *node) waitForMembers(t testing.TB, want ...string) {
	t.Helper()
	diff := ""
	defer func() {
		if t.Failed() {
			t.Logf("members that %s sees (-want +got):\n%s", n.id, diff)
		}
	}()
	waittest.Eventually(t, "the node lists the expected members", func() bool {
		var got []string
		for _, m := range n.Members() {
			got = append(got, fmt.Sprintf("%s/%s %s", m.Pool, m.NodeID, m.State()))
		}
		diff = cmp.Diff(want, got)
		return diff == ""
	})
}

// broadcastUntilReceived broadcasts a message until all the other nodes have received it. It repeats the
// broadcast periodically, because gossip does not guarantee delivery.
func (n *node) broadcastUntilReceived(t *testing.T, msg string, others ...*node) {
	t.Helper()
	polls := 0
	waittest.Eventually(t, fmt.Sprintf("%.20q at all", msg), func() bool {
		if polls%200 == 0 {
			if err := n.Broadcast([]byte(msg)); err != nil {
				t.Fatal(err)
			}
		}
		polls++
		return !slices.ContainsFunc(others, func(o *node) bool { return !slices.Contains(o.received(), msg) })
	})
}

func TestFailedMemberCanRejoinAtNewAddress(t *testing.T) {
	t.Parallel()
	cluster := newTestCluster(t)
	registry := prometheus.NewRegistry()
	a := cluster.start("a", "r1", func(c *gossip.Config) { c.Registerer = registry })
	b := cluster.start("b", "r1", nil)
	c := cluster.start("c", "r1", nil)
	for _, n := range []*node{a, b, c} {
		n.waitForMembers(t, "region/a alive", "region/b alive", "region/c alive")
	}

	m := a.Members()[1]
	want := gossip.Self{NodeID: "b", Region: "r1", Version: "1.0.0", MeshAddr: "127.0.0.1:7443",
		Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}}
	if diff := cmp.Diff(want, m.Self); diff != "" || m.Addr.String() != b.addr {
		t.Errorf("member b has the address %s, want its listener's; metadata (-want +got):\n%s", m.Addr, diff)
	}

	before := c.addr
	c.kill()
	a.waitForMembers(t, "region/a alive", "region/b alive", "region/c gone")
	if held, err := net.Listen("tcp", before); err == nil { // occupy the old port, so that the restarted node gets a different one
		defer held.Close()
	}
	again := cluster.start("c", "r1", nil)
	a.waitForMembers(t, "region/a alive", "region/b alive", "region/c alive")
	b.waitForMembers(t, "region/a alive", "region/b alive", "region/c alive")
	waittest.Eventually(t, "node a knows the new address of node c", func() bool { return a.Members()[2].Addr.String() == again.addr })

	b.stop()
	a.waitForMembers(t, "region/a alive", "region/b gone", "region/c alive")
	waittest.Eventually(t, "the metrics show 2 alive members and 1 gone", func() bool {
		got := gauges(t, registry, "iapmesh_gossip_members")
		return got["region/alive"] == 2 && got["region/gone"] == 1
	})
}

func TestUnauthorizedNodesCannotJoin(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*gossip.Config){
		"another key":    func(c *gossip.Config) { c.Keys = [][]byte{newKey()} },
		"another mesh":   func(c *gossip.Config) { c.MeshID = "m2" },
		"another region": func(c *gossip.Config) { c.Self.Region = "r2" },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := newTestCluster(t)
			a := cluster.start("a", "r1", nil)
			b := cluster.start("b", "r1", nil)
			stranger := cluster.start("x", "r1", change)

			if err := stranger.Broadcast([]byte("hello")); err != nil {
				t.Fatal(err)
			}
			a.waitForMembers(t, "region/a alive", "region/b alive")

			// By the time these messages are delivered, the unauthorized node has tried each seed several times.
			for i := range 10 {
				a.broadcastUntilReceived(t, fmt.Sprintf("message %d", i), b)
			}
			a.waitForMembers(t, "region/a alive", "region/b alive")
			stranger.waitForMembers(t, "region/x alive")
			if got := a.received(); len(got) != 0 {
				t.Errorf("messages received from the unauthorized node = %q, want none", got)
			}
		})
	}
}

func TestMessagesReachEveryRegion(t *testing.T) {
	t.Parallel()
	cluster := newTestCluster(t)
	control := func(c *gossip.Config) { c.WAN = true }
	a1 := cluster.start("a1", "r1", control)
	a2 := cluster.start("a2", "r1", nil)
	b1 := cluster.start("b1", "r2", control)
	b2 := cluster.start("b2", "r2", nil)
	a1.waitForMembers(t, "region/a1 alive", "region/a2 alive", "wan/a1 alive", "wan/b1 alive")
	b1.waitForMembers(t, "region/b1 alive", "region/b2 alive", "wan/a1 alive", "wan/b1 alive")
	a2.waitForMembers(t, "region/a1 alive", "region/a2 alive")
	b2.waitForMembers(t, "region/b1 alive", "region/b2 alive")

	big := strings.Repeat("x", gossip.MaxMessage)
	for _, msg := range []string{"deny ana", big} {
		a2.broadcastUntilReceived(t, msg, a1, b1, b2)
	}

	for _, msg := range []string{"", big + "x"} {
		if err := a2.Broadcast([]byte(msg)); !fault.Is(err, fault.Invalid) {
			t.Errorf("Broadcast of %d bytes: got error %v, want Invalid", len(msg), err)
		}
	}

	// Each node receives each message once, and no message returns to its sender.
	b2.broadcastUntilReceived(t, "deny bob", a2, a1, b1)
	for _, n := range []*node{a1, b1} {
		if got := n.received(); len(got) != 3 {
			t.Errorf("node %s received %d messages, want 3", n.id, len(got))
		}
	}
	if got := a2.received(); len(got) != 1 || got[0] != "deny bob" {
		t.Errorf("the first sender received %q, want only \"deny bob\"", got)
	}
}

func TestForgedMessageIsNotForwarded(t *testing.T) {
	t.Parallel()
	cluster := newTestCluster(t)
	// The forger can reach the far node only through the WAN pool, and so only through the honest node.
	honest := cluster.start("b", "r2", func(c *gossip.Config) { c.WAN = true })
	far := cluster.start("c", "r2", nil)
	forger := cluster.start("a", "r1", func(c *gossip.Config) { c.WAN = true })
	honest.waitForMembers(t, "region/b alive", "region/c alive", "wan/a alive", "wan/b alive")

	forger.broadcastUntilReceived(t, "forged", honest)
	forger.broadcastUntilReceived(t, "genuine", honest, far)
	if got := far.received(); len(got) != 1 || got[0] != "genuine" {
		t.Errorf("forwarded messages = %q, want only \"genuine\"", got)
	}
}

func TestLateMemberReceivesCurrentMessages(t *testing.T) {
	t.Parallel()
	cluster := newTestCluster(t)
	cluster.start("a", "r1", func(c *gossip.Config) {
		c.Messages = func() [][]byte {
			return [][]byte{[]byte("deny ana"), nil, bytes.Repeat([]byte("x"), gossip.MaxMessage+1)}
		}
	})

	late := cluster.start("b", "r1", nil)
	waittest.Eventually(t, "the late member has received a message", func() bool { return len(late.received()) > 0 })
	if got := late.received(); len(got) != 1 || got[0] != "deny ana" {
		t.Errorf("the late member received %q, want only \"deny ana\"", got)
	}
}

func TestKeyRotationLocksOutNodesWithOldKey(t *testing.T) {
	t.Parallel()
	cluster := newTestCluster(t)
	a, b := cluster.start("a", "r1", nil), cluster.start("b", "r1", nil)
	a.waitForMembers(t, "region/a alive", "region/b alive")
	b.waitForMembers(t, "region/a alive", "region/b alive")

	next := newKey()
	for _, keys := range [][][]byte{{cluster.key, next}, {next, cluster.key}, {next}} {
		for _, n := range []*node{a, b} {
			if err := n.SetKeys(keys); err != nil {
				t.Fatal(err)
			}
		}
	}
	a.broadcastUntilReceived(t, "under the new key", b)

	old := cluster.start("x", "r1", nil) // has only the old key
	c := cluster.start("c", "r1", func(c *gossip.Config) { c.Keys = [][]byte{next} })
	c.waitForMembers(t, "region/a alive", "region/b alive", "region/c alive")
	old.waitForMembers(t, "region/x alive")

	if err := a.SetKeys(nil); !fault.Is(err, fault.Invalid) {
		t.Errorf("SetKeys without keys: got error %v, want Invalid", err)
	}
	if err := a.SetKeys([][]byte{next[:16]}); !fault.Is(err, fault.Invalid) {
		t.Errorf("SetKeys with a short key: got error %v, want Invalid", err)
	}
}

// A node that was away for several rotations must drop all of its old keys at once.
func TestSetKeysRemovesEveryOldKey(t *testing.T) {
	t.Parallel()
	n := newTestCluster(t).start("a", "r1", nil)

	for _, count := range []int{2, 2, 3, 1} {
		var keys [][]byte
		for range count {
			keys = append(keys, newKey())
		}
		if err := n.SetKeys(keys); err != nil {
			t.Fatal(err)
		}

		if diff := cmp.Diff(keys, n.Keys()); diff != "" {
			t.Fatalf("keys after setting %d new ones (-want +got):\n%s", count, diff)
		}
	}
}

func TestUnauthenticatedStreamsAreLimitedPerAddress(t *testing.T) {
	t.Parallel()
	cluster := newTestCluster(t)
	registry := prometheus.NewRegistry()
	a := cluster.start("a", "r1", func(c *gossip.Config) { c.Registerer = registry })

	pc, err := net.Dial("udp", a.addr)
	if err != nil {
		t.Fatal(err)
	}
	defer pc.Close()
	for _, packet := range []string{"\xf4", "\xf4\x00", "\xf4\xffshort", "\xf4\x03abcdef",
		"nothing", "\xf4\x0cm1/region/r1"} {
		if _, err := pc.Write([]byte(packet)); err != nil {
			t.Fatal(err)
		}
	}
	waittest.Eventually(t, "five packets are refused for their label",
		func() bool { return gauges(t, registry, "iapmesh_gossip_refused_total")["label"] >= 5 })
	waittest.Eventually(t, "a packet is refused as malformed",
		func() bool { return gauges(t, registry, "iapmesh_gossip_refused_total")["malformed"] >= 1 })

	// Keep opening connections until the per-address limit is exceeded. A fixed number might not be enough on
	// a slow machine, because silent connections time out.
	waittest.Eventually(t, "connections over the per-address limit are refused", func() bool {
		c, err := net.Dial("tcp", a.addr)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		return gauges(t, registry, "iapmesh_gossip_refused_total")["streams"] >= 16
	})
}

// A node with the gossip key, such as a quarantined node before the keys are rotated, can encrypt messages
// that make memberlist 0.7.0 panic when it decrypts them.
func TestMalformedEncryptedMessagesDoNotCrashNode(t *testing.T) {
	t.Parallel()
	cluster := newTestCluster(t)
	registry := prometheus.NewRegistry()
	a := cluster.start("a", "r1", func(c *gossip.Config) { c.Registerer = registry })
	b := cluster.start("b", "r1", nil)
	a.waitForMembers(t, "region/a alive", "region/b alive")

	block, err := aes.NewCipher(cluster.key)
	if err != nil {
		t.Fatal(err)
	}
	gcm, err := cipher.NewGCM(block)
	if err != nil {
		t.Fatal(err)
	}

	const label = "m1/region/r1"
	header := append([]byte{244, byte(len(label))}, label...)
	seal := func(version byte, plain, data []byte) []byte {
		nonce := make([]byte, 12)
		_, _ = rand.Read(nonce)
		return gcm.Seal(append([]byte{version}, nonce...), nonce, plain, data)
	}
	overlong := bytes.Repeat([]byte{0xff}, 16) // claims 255 bytes of padding in a 16-byte message

	udp, err := net.Dial("udp", a.addr)
	if err != nil {
		t.Fatal(err)
	}
	defer udp.Close()
	for _, packet := range [][]byte{seal(0, overlong, []byte(label)), seal(0, nil, []byte(label)),
		seal(1, nil, []byte(label))} {
		if _, err := udp.Write(append(bytes.Clone(header), packet...)); err != nil {
			t.Fatal(err)
		}
	}

	stream := func(version byte, plain []byte, size uint32) {
		if size == 0 {
			size = uint32(29 + len(plain))
		}
		c, err := net.Dial("tcp", a.addr)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		frame := binary.BigEndian.AppendUint32([]byte{10}, size) // 10 is memberlist's encryptMsg type
		sealed := seal(version, plain, append(bytes.Clone(frame), label...))
		_, _ = c.Write(append(append(bytes.Clone(header), frame...), sealed...)) // the node may already have closed the connection
		_, _ = io.Copy(io.Discard, c)
	}

	stream(1, nil, 0)
	stream(0, overlong, 0)
	stream(1, []byte("x"), 16<<20)

	waittest.Eventually(t, "six messages are refused as malformed",
		func() bool { return gauges(t, registry, "iapmesh_gossip_refused_total")["malformed"] >= 6 })
	b.broadcastUntilReceived(t, "still there", a)
}

func TestNewRejectsInvalidConfig(t *testing.T) {
	t.Parallel()
	l, pc, err := gossip.Listen("127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close(); pc.Close() })

	for name, change := range map[string]func(*gossip.Config){
		"no mesh":       func(c *gossip.Config) { c.MeshID = "" },
		"no listener":   func(c *gossip.Config) { c.Listener = nil },
		"no key":        func(c *gossip.Config) { c.Keys = nil },
		"short key":     func(c *gossip.Config) { c.Keys = [][]byte{make([]byte, 16)} },
		"no id":         func(c *gossip.Config) { c.Self.NodeID = "" },
		"no region":     func(c *gossip.Config) { c.Self.Region = "" },
		"control bytes": func(c *gossip.Config) { c.Self.Version = "1\n" },
		"any address":   func(c *gossip.Config) { c.Advertise = "0.0.0.0:7946" },
		"no port":       func(c *gossip.Config) { c.Advertise = "10.0.0.1" },
		"long version": func(c *gossip.Config) {
			c.Self.Version = strings.Repeat("v", 65)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := gossip.Config{MeshID: "m1", Self: gossip.Self{NodeID: "a", Region: "r1"}, Listener: l, PacketConn: pc,
				Keys: [][]byte{newKey()}}
			change(&c)
			if _, err := gossip.New(c); !fault.Is(err, fault.Invalid) {
				t.Errorf("New: got error %v, want Invalid", err)
			}
		})
	}
}

// gauges returns a metric's values, keyed by their label values joined with slashes.
func gauges(t *testing.T, g prometheus.Gatherer, name string) map[string]float64 {
	t.Helper()
	families, err := g.Gather()
	if err != nil {
		t.Fatal(err)
	}

	out := map[string]float64{}
	for _, f := range families {
		if f.GetName() != name {
			continue
		}
		for _, s := range f.GetMetric() {
			var labels []string
			for _, l := range s.GetLabel() {
				labels = append(labels, l.GetValue())
			}
			out[strings.Join(labels, "/")] = s.GetGauge().GetValue() + s.GetCounter().GetValue()
		}
	}
	return out
}
