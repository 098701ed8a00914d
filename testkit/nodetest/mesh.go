// Package nodetest runs a whole mesh in one process, so that a test reads like its scenario. The nodes, TLS,
// Raft, disks, OpenID provider and application are real. Only the network between regions is simulated, so
// that a test can partition and heal it.
//
//	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
//	ana := mesh.In("eu-west").SignIn("ana@example.com")
//	mesh.Cut("us-east")
//	mesh.In("eu-west").Revoke(ana)
//	mesh.In("us-east").Serves(ana, http.StatusOK) // cut off: it cannot know
//	mesh.Heal("us-east")
//	mesh.In("us-east").EventuallyRefuses(ana)
//
// Set IAPMESH_TEST_LOG=1 to print the nodes' logs. To capture them, pass a testing.TB with a method NodeLog()
// io.Writer. The writer must be nil or safe for concurrent use.
package nodetest

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/clocktest"
)

// Patience is the timeout for every wait. A working mesh never reaches it, even if the machine pauses for
// seconds, a new leader is elected, and that leader waits 15s to learn which nodes are alive.
const Patience = 2 * time.Minute

// Polling intervals. fastPoll is the initial interval, and slowPoll is for checks that are expensive.
const (
	fastPoll = 20 * time.Millisecond
	slowPoll = 250 * time.Millisecond
)

// Mesh is a mesh under test. Its nodes are stopped when the test ends.
type Mesh struct {
	t        testing.TB
	dir      string
	network  *network
	ports    *ports
	services *services
	offset   atomic.Int64 // clock offset for nodes started from now on; see Advance
	drift    atomic.Int64 // clock offset for all nodes, including running ones; see Drift
	created  *bootstrap.Created
	keyFile  string
	regions  map[string]*Region
	order    []string
	joiners  map[string]node.Config // configurations used by TryJoin, by node name
	patience time.Duration          // see StartPatient

	onCommit atomic.Pointer[func(context.Context, *Region, store.Txn)] // see OnCommit
}

// Region is one node of a test mesh, and the point at which users in that region connect.
type Region struct {
	mesh   *Mesh
	Name   string
	config node.Config
	stop   func()
	signal func() // stops the node without waiting
	hang   atomic.Pointer[hang]
	starts int           // number of times the node was started
	since  time.Time     // time of the last start, on the node's clock
	drift  atomic.Int64  // clock offset from the other nodes; see Drift
	jumped atomic.Int64  // offset of the wall clock only; see Jump
	filled atomic.Uint64 // simulated disk usage, in percent
	from   string        // loopback source address; empty for any
	probes bool          // see NodeOptions.Probes
	over   chan struct{} // closed when the node has exited
	sweeps chan chan struct{}
	ended  error // the node's exit error; set before over is closed

	httpsProxy      string // see NodeOptions.HTTPSProxy
	rolloutRevision string // see SetRolloutRevision
}

// Start creates a mesh with one node per region. Each node has the control and proxy roles, and the first is
// also an aggregator. Start waits until all nodes serve the same configuration and the voters are
// established.
func Start(t testing.TB, regions ...string) *Mesh {
	t.Helper()
	return StartOn(t, "127.0.0.1", regions...)
}

// StartOn is like Start, but the nodes listen on the given IP address.
func StartOn(t testing.TB, ip string, regions ...string) *Mesh {
	t.Helper()
	return start(t, ip, regions, func(*Region) {})
}

// StartWith is like Start, but calls adjust on each node's configuration before the mesh is created.
func StartWith(t testing.TB, adjust func(*node.Config), regions ...string) *Mesh {
	t.Helper()
	return start(t, "127.0.0.1", regions, func(r *Region) { adjust(&r.config) })
}

func start(t testing.TB, ip string, regions []string, adjust func(*Region)) *Mesh {
	t.Helper()
	m := &Mesh{t: t, dir: t.TempDir(), network: newNetwork(), ports: reservePorts(t, ip),
		regions: map[string]*Region{}, order: regions, joiners: map[string]node.Config{}}
	m.services = newServices(m)

	for i, name := range regions {
		m.regions[name] = &Region{mesh: m, Name: name, config: m.config(name, i)}
		m.services.addRegion(m.regions[name])
		adjust(m.regions[name])
		if r := m.regions[name]; r.config.Listen.Console != "" {
			m.must("register the redirect", m.services.provider.AllowRedirect(r.Console("/.iapmesh/callback")))
		}
	}
	m.services.startApplication()

	first := m.regions[regions[0]]
	created, err := bootstrap.Init(t.Context(), bootstrap.InitConfig{Config: first.config,
		TrustDomain: "mesh.test", Admin: "root", Logger: m.logger()})
	m.must("create the mesh", err)
	m.created = created
	m.useKey("bootstrap", created.Bootstrap)

	for _, name := range regions[1:] {
		m.regions[name].joinBy(first)
	}
	for _, name := range regions {
		m.regions[name].Start()
	}
	for _, name := range regions {
		m.regions[name].AwaitReady()
	}

	applied := m.configure()
	m.AwaitVoters()
	// The leader waits only for nodes that have reported. All nodes have reported by now, so wait again.
	m.AwaitRollout(applied)
	return m
}

// StartPatient is like Start, for a test in which no request between nodes may fail. Its nodes use much
// longer timeouts (see node.Env.Patience), so that a busy machine does not look like an outage.
func StartPatient(t testing.TB, regions ...string) *Mesh {
	t.Helper()
	return start(t, "127.0.0.1", regions, func(r *Region) {
		r.mesh.patience = Patience / 4
		r.config.Listen.Console = r.mesh.ports.next() // unused unless the test's Settings have a console
	})
}

// useKey writes a provisioning key to a file. Nodes added afterwards join with that key.
func (m *Mesh) useKey(name string, secret keyring.ProvisioningSecret) {
	m.t.Helper()
	m.keyFile = filepath.Join(m.dir, name+".key")
	m.must("write the key", os.WriteFile(m.keyFile, []byte(secret.String()), 0o600))
}

// In returns the region with the given name, and fails the test if there is none.
func (m *Mesh) In(region string) *Region {
	r := m.regions[region]
	if r == nil {
		m.t.Fatalf("no region %q among %v", region, slices.Sorted(maps.Keys(m.regions)))
	}
	return r
}

// Regions returns all regions, in the order in which they were started.
func (m *Mesh) Regions() []*Region {
	var out []*Region
	for _, name := range m.order {
		out = append(out, m.regions[name])
	}
	return out
}

// AddNode starts a node that joins with the bootstrap key, and returns it as a new region.
func (m *Mesh) AddNode(name string, roles ...string) *Region {
	return m.AddNodeBy(m.regions[m.order[0]], name, roles...)
}

// AddNodeBy is like AddNode, but joins through the given node.
func (m *Mesh) AddNodeBy(known *Region, name string, roles ...string) *Region {
	return m.addNode(known, m.keyFile, name, roles)
}

// AddNodeWithKey is like AddNode, but joins with the provisioning key in keyFile.
func (m *Mesh) AddNodeWithKey(keyFile, name string, roles ...string) *Region {
	return m.addNode(m.regions[m.order[0]], keyFile, name, roles)
}

func (m *Mesh) addNode(known *Region, keyFile, name string, roles []string) *Region {
	r := m.startNode(known, keyFile, name, roles)
	r.AwaitReady()
	r.AwaitReport()
	return r
}

func (m *Mesh) startNode(known *Region, keyFile, name string, roles []string) *Region {
	r := m.NewNode(name, roles...)
	r.joinBy(known)
	r.config.Join.Key.File = keyFile
	r.Start()
	return r
}

// NewNode reserves addresses and a data directory for a node, but does not start it. Use Configure to say
// how the node joins.
func (m *Mesh) NewNode(name string, roles ...string) *Region {
	r := &Region{mesh: m, Name: name, config: m.config(name, len(m.order))}
	r.config.Roles = roles

	m.regions[name] = r
	m.order = append(m.order, name)
	m.services.addRegion(r)
	return r
}

// AwaitReady waits until the node reports that it is ready.
func (r *Region) AwaitReady() {
	r.mesh.t.Helper()
	r.mesh.Eventually(r.Name+" is ready", r.ready)
}

// AwaitReport waits until the leader has received a report from the node since its last start. A node can be
// ready before that, and a rollout does not wait for a node that has not reported.
func (r *Region) AwaitReport() {
	r.mesh.t.Helper()
	r.mesh.Eventually(r.Name+" has reported", func() bool {
		status, _ := r.mesh.TryStatus() // fails while there is no leader
		return slices.ContainsFunc(status.GetNodes(), func(n *iapmeshv1.NodeStatus) bool {
			return n.Node.Name == r.config.Name && !n.Report.GetStartedAt().AsTime().Before(r.since)
		})
	})
}

func (r *Region) ready() bool {
	resp, err := http.Get("http://" + r.config.Listen.Ops + "/readyz")
	if err != nil {
		return false
	}
	resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

// Cut partitions a region's node from all other nodes, in both directions. Users can still reach it.
func (m *Mesh) Cut(region string) { m.network.cut(m.In(region).config.Listen.Mesh) }

// Heal undoes Cut and BlockInbound.
func (m *Mesh) Heal(region string) { m.network.heal(m.In(region).config.Listen.Mesh) }

// SlowDown delays each new connection between a region and the others.
func (m *Mesh) SlowDown(region string) { m.network.slowDown(m.In(region).config.Listen.Mesh) }

// Advance moves the clock forward for nodes that are started afterwards.
func (m *Mesh) Advance(d time.Duration) { m.offset.Add(int64(d)) }

// Drift moves the clock of every node, including running nodes.
func (m *Mesh) Drift(d time.Duration) { m.drift.Add(int64(d)) }

// Drift moves this node's clock, even while the node is running.
func (r *Region) Drift(d time.Duration) { r.drift.Add(int64(d)) }

// Jump moves this node's wall clock but not its monotonic clock, as if the clock was set or the machine
// slept. In contrast, Drift simulates time that passed while the node was running.
func (r *Region) Jump(d time.Duration) { r.jumped.Add(int64(d)) }

// Sweep makes the node renew or close its open connections immediately, and waits until it has. Call it after
// moving the node's clock.
func (r *Region) Sweep() {
	done := make(chan struct{})
	r.sweeps <- done
	<-done
}

// Now returns the current time on the nodes' simulated clock.
func (m *Mesh) Now() time.Time { return m.now() }

// OutlastSilence advances every node's clock until stopped and partitioned nodes no longer count as live, and
// waits until all other nodes are live again. Without it, any wait for all live nodes takes 15s if one is
// silent.
func (m *Mesh) OutlastSilence() {
	m.t.Helper()
	m.Drift(keyring.LiveWithin)
	m.Eventually("every running, connected node counts as live", func() bool {
		status, err := m.TryStatus()
		live := map[string]bool{}
		for _, n := range status.GetNodes() {
			live[n.Node.Name] = n.Live
		}
		return err == nil && !slices.ContainsFunc(m.Regions(), func(r *Region) bool {
			return r.Running() && !m.network.isCut(r.config.Listen.Mesh) && !live[r.config.Name]
		})
	})
}

func (m *Mesh) now() time.Time {
	return time.Now().Add(time.Duration(m.offset.Load() + m.drift.Load()))
}

func (m *Mesh) logger() *slog.Logger {
	handlers := []slog.Handler{forgeryCheck{slog.DiscardHandler, m.t}}
	debug := &slog.HandlerOptions{Level: slog.LevelDebug}

	if os.Getenv("IAPMESH_TEST_LOG") != "" {
		handlers = append(handlers, slog.NewTextHandler(os.Stderr, debug))
	}
	if t, ok := m.t.(interface{ NodeLog() io.Writer }); ok && t.NodeLog() != nil {
		handlers = append(handlers, slog.NewTextHandler(t.NodeLog(), debug))
	}

	return slog.New(slog.NewMultiHandler(handlers...))
}

func (m *Mesh) must(what string, err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatalf("%s: %v", what, err)
	}
}

func (m *Mesh) config(name string, i int) node.Config {
	c := node.DefaultConfig()
	c.Name, c.Region, c.Roles, c.DataDir = name+"-1", name, []string{"control", "proxy"}, filepath.Join(m.dir,
		name)
	if i == 0 {
		c.Roles = append(c.Roles, "aggregator")
	}
	c.Listen = node.Listen{Mesh: m.ports.next(), Gossip: m.ports.next(), Proxy: m.ports.next(),
		Ops: m.ports.next()}
	c.TLS.Certificates = []node.CertificateFiles{m.services.certificate}
	c.StopDelay = 0
	c.Control.PromoteAfter = node.Duration(500 * time.Millisecond)
	c.Audit = node.Audit{SegmentBytes: 1 << 20, MaxBytes: 64 << 20}
	return c
}

func (r *Region) joinBy(first *Region) {
	r.config.Join = node.Join{Addresses: []string{first.config.Listen.Mesh},
		Key: node.Credential{File: r.mesh.keyFile}}
}

// Start runs the node until Stop is called or the test ends.
func (r *Region) Start() { r.mesh.must("open node "+r.Name, r.start()) }

// TryStart starts the node and waits until it is ready. If the node exits first, TryStart returns its error.
func (r *Region) TryStart() error {
	r.mesh.t.Helper()
	if err := r.start(); err != nil {
		return err
	}

	r.mesh.Eventually(r.Name+" is ready or ended", func() bool { return !r.Running() || r.ready() })
	if r.Running() {
		return nil
	}

	err := r.ended
	r.ended = nil // the test expects this error, so do not report it at cleanup
	return err
}

func (r *Region) start() error {
	m := r.mesh
	offset := time.Duration(m.offset.Load())
	now := func() time.Time {
		ran := offset + time.Duration(m.drift.Load()+r.drift.Load())
		return clocktest.Jump(time.Now().Add(ran), time.Duration(r.jumped.Load()))
	}
	r.sweeps, r.since = make(chan chan struct{}), now()

	n, err := node.NewIn(context.WithoutCancel(m.t.Context()), r.config, node.Env{
		Sweeps: r.sweeps, Logger: m.logger(), NetDial: r.dialer(),
		Now: now, BeforeWrite: r.beforeWrite, ProbeEvery: time.Second, PassiveProbes: !r.probes,
		DiskSpace: r.diskSpace, Getenv: r.getenv, Patience: m.patience, AfterCommit: r.afterCommit,
	})
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(context.Background())
	over := make(chan struct{})
	r.starts++
	r.over, r.ended, r.signal = over, nil, cancel
	go func() {
		r.ended = n.Run(ctx)
		close(over)
	}()

	stopped := false
	r.stop = func() {
		if stopped {
			return
		}
		stopped = true
		cancel()
		<-over
		var removed *membership.RemovedError // expected if the test removed the node
		if err := r.ended; err != nil && !errors.Is(err, context.Canceled) && !errors.As(err, &removed) {
			m.t.Errorf("node %s exited with an unexpected error: %v", r.Name, err)
		}
	}
	m.t.Cleanup(r.stop)
	return nil
}

// API returns the address at which the node serves the admin API.
func (r *Region) API() string { return r.config.Listen.Mesh }

// Config returns the node's configuration.
func (r *Region) Config() node.Config { return r.config }

// BootstrapKey returns the provisioning key that the mesh was created with.
func (m *Mesh) BootstrapKey() string {
	m.t.Helper()
	text, err := os.ReadFile(m.keyFile)
	m.must("read the bootstrap key", err)
	return string(text)
}

// Stop shuts the node down gracefully.
func (r *Region) Stop() { r.stop() }

// TryStop stops the node, unless it has already exited, and returns its error instead of failing the test.
func (r *Region) TryStop() error {
	r.mesh.t.Helper()
	r.signal()

	err := r.AwaitEnd()
	r.ended = nil
	return err
}

// Leave makes the node, which must be stopped, leave the mesh.
func (r *Region) Leave(ctx context.Context) error {
	_, err := node.Leave(ctx, r.config, node.Env{Logger: r.mesh.logger(),
		NetDial: r.dialer(), Now: r.mesh.now, Getenv: r.getenv}, false)
	return err
}

// Profile returns the administrator's profile for the mesh.
func (m *Mesh) Profile() *profile.Profile {
	p := m.created.Profile
	p.ControlNodes, p.Clock = nil, m.now
	for _, r := range m.Regions() {
		if slices.Contains(r.config.Roles, "control") {
			p.ControlNodes = append(p.ControlNodes, r.config.Listen.Mesh)
		}
	}
	return &p
}

// Eventually waits until ok returns true, and fails the test on timeout. The state may change again
// immediately afterwards, so assert on the values that ok read instead of reading them again.
func (m *Mesh) Eventually(what string, ok func() bool) {
	m.t.Helper()
	slowest := slowPoll
	if _, timed := m.t.(*testing.B); timed {
		slowest = fastPoll
	}
	if !poll(fastPoll, slowest, ok) {
		m.t.Fatalf("timed out waiting until %s (timeout %s)", what, Patience)
	}
}

// await polls ok at a fixed interval until it returns true. It returns false on timeout.
func await(pace time.Duration, ok func() bool) bool { return poll(pace, pace, ok) }

// poll is like await, but its interval is a tenth of the elapsed time, clamped between shortest and longest.
// It backs off because a check often costs a TLS handshake, which takes CPU time from the nodes.
func poll(shortest, longest time.Duration, ok func() bool) bool {
	for began := time.Now(); !ok(); {
		waited := time.Since(began)
		if waited > Patience {
			return false
		}
		<-time.After(min(max(waited/10, shortest), longest))
	}
	return true
}
