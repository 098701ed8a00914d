// Package nodetest runs a whole mesh in one process, so that a test reads as its scenario. Nodes, TLS, Raft,
// disks, the OpenID provider and the application are real; only the network between regions is the test's,
// which cuts and heals it.
//
//	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
//	ana := mesh.In("eu-west").SignIn("ana@example.com")
//	mesh.Cut("us-east")
//	mesh.In("eu-west").Revoke(ana)
//	mesh.In("us-east").Serves(ana, http.StatusOK) // cut off: it cannot know
//	mesh.Heal("us-east")
//	mesh.In("us-east").EventuallyRefuses(ana)
//
// Set IAPMESH_TEST_LOG=1 to print the nodes' logs. To capture them, pass a testing.TB with a method
// NodeLog() io.Writer. The writer must be nil or safe for concurrent use.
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

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/internal/testkit/clocktest"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Patience limits every wait. A mesh that works never reaches it, even if the machine pauses for seconds, a
// new leader is elected, and that leader waits 15 s until it knows which nodes are alive.
const Patience = 2 * time.Minute

// How often to ask: at first, and where each question costs something.
const (
	fastPoll = 20 * time.Millisecond
	slowPoll = 250 * time.Millisecond
)

// Mesh is a mesh under test. Its nodes end with the test.
type Mesh struct {
	t        testing.TB
	dir      string
	network  *network
	ports    *ports
	services *services
	offset   atomic.Int64 // of every node's clock from the real one
	drift    atomic.Int64 // the same, of those that run already, too
	created  *bootstrap.Created
	keyFile  string
	regions  map[string]*Region
	order    []string
	joiners  map[string]node.Config // TryJoin's, by name
	patience time.Duration          // see StartPatient

	onCommit atomic.Pointer[func(context.Context, *Region, store.Txn)] // see OnCommit
}

// Region is one node, and the user's way in there.
type Region struct {
	mesh   *Mesh
	Name   string
	config node.Config
	stop   func()
	signal func() // stop without waiting
	hang   atomic.Pointer[hang]
	starts int           // how often it was started
	since  time.Time     // its last start, by its own clock
	drift  atomic.Int64  // of its clock from the others', also while it runs
	jumped atomic.Int64  // its wall clock alone
	filled atomic.Uint64 // percent of its disk, as it measures it
	from   string        // the loopback address that it comes from; empty: any
	probes bool          // see NodeOptions.Probes
	over   chan struct{} // closed when the node has ended
	sweeps chan chan struct{}
	ended  error // why; set before over closes

	httpsProxy string // see NodeOptions.HTTPSProxy
}

// Start creates a mesh with a node of roles control and proxy in each region, the first an aggregator as
// well, and waits until all serve one configuration and vote.
func Start(t testing.TB, regions ...string) *Mesh {
	t.Helper()
	return StartOn(t, "127.0.0.1", regions...)
}

// StartOn is Start with nodes that listen on this address.
func StartOn(t testing.TB, ip string, regions ...string) *Mesh {
	t.Helper()
	return start(t, ip, regions, func(*Region) {})
}

// StartWith is Start with a function that adjusts each node's configuration before the mesh is created.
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
	// The leader waits only for nodes that have reported. Now all have, so wait again for all.
	m.AwaitRollout(applied)
	return m
}

// StartPatient is Start for a test that allows no request between nodes to fail. Its nodes wait much longer
// for each other (see node.Env.Patience), so a busy machine does not look like an outage.
func StartPatient(t testing.TB, regions ...string) *Mesh {
	t.Helper()
	return start(t, "127.0.0.1", regions, func(r *Region) {
		r.mesh.patience = Patience / 4
		r.config.Listen.Console = r.mesh.ports.next() // unused unless the test's Settings have a console
	})
}

// useKey writes a key's file. Nodes that are added from now on join with it.
func (m *Mesh) useKey(name string, secret keyring.ProvisioningSecret) {
	m.t.Helper()
	m.keyFile = filepath.Join(m.dir, name+".key")
	m.must("write the key", os.WriteFile(m.keyFile, []byte(secret.String()), 0o600))
}

// In returns a region.
func (m *Mesh) In(region string) *Region {
	r := m.regions[region]
	if r == nil {
		m.t.Fatalf("no region %q among %v", region, slices.Sorted(maps.Keys(m.regions)))
	}
	return r
}

// Regions lists all, in the order in which they were started.
func (m *Mesh) Regions() []*Region {
	var out []*Region
	for _, name := range m.order {
		out = append(out, m.regions[name])
	}
	return out
}

// AddNode joins a node with the bootstrap key, and returns it as a region of its own.
func (m *Mesh) AddNode(name string, roles ...string) *Region {
	return m.AddNodeBy(m.regions[m.order[0]], name, roles...)
}

// AddNodeBy is AddNode that joins through the given node.
func (m *Mesh) AddNodeBy(known *Region, name string, roles ...string) *Region {
	return m.addNode(known, m.keyFile, name, roles)
}

// AddNodeWithKey is AddNode with the provisioning key in a file.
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

// AwaitReady waits until the node says that it is ready to serve.
func (r *Region) AwaitReady() {
	r.mesh.t.Helper()
	r.mesh.Eventually(r.Name+" is ready", r.ready)
}

// AwaitReport waits until the leader has a report of the node since its last start. A node can be ready
// before that, and a rollout does not wait for a node that has not reported.
func (r *Region) AwaitReport() {
	r.mesh.t.Helper()
	r.mesh.Eventually(r.Name+" has reported", func() bool {
		status, _ := r.mesh.TryStatus() // it fails while nobody leads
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

// Cut separates a region's node from all others, in both directions; its users still reach it.
func (m *Mesh) Cut(region string) { m.network.cut(m.In(region).config.Listen.Mesh) }

// Heal undoes Cut and BlockInbound.
func (m *Mesh) Heal(region string) { m.network.heal(m.In(region).config.Listen.Mesh) }

// SlowDown delays each new connection between a region and the others.
func (m *Mesh) SlowDown(region string) { m.network.moveAway(m.In(region).config.Listen.Mesh) }

// Advance moves the clock of nodes that are started from now on.
func (m *Mesh) Advance(d time.Duration) { m.offset.Add(int64(d)) }

// Drift moves the clock of every node, also of those that run.
func (m *Mesh) Drift(d time.Duration) { m.drift.Add(int64(d)) }

// Drift moves the clock of one node, also while it runs.
func (r *Region) Drift(d time.Duration) { r.drift.Add(int64(d)) }

// Jump moves the wall clock of one node, but not its monotonic clock: as if the clock was set, or the machine
// has slept. For Drift, the time has passed while the node ran.
func (r *Region) Jump(d time.Duration) { r.jumped.Add(int64(d)) }

// Sweep has the node renew or end its open connections now, after its clock has moved, and waits for that.
func (r *Region) Sweep() {
	done := make(chan struct{})
	r.sweeps <- done
	<-done
}

// Now is the time by the clock of the nodes.
func (m *Mesh) Now() time.Time { return m.now() }

// OutlastSilence moves the clock of every node until those that are stopped or cut off no longer count as
// live, and waits until all others do again. Without it, whoever waits for all live nodes waits 15 s for a
// silent one.
func (m *Mesh) OutlastSilence() {
	m.t.Helper()
	m.Drift(keyring.LiveWithin)
	m.Eventually("every node that runs counts as live", func() bool {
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

// Start runs the node; it ends with the test, or by Stop.
func (r *Region) Start() { r.mesh.must("open node "+r.Name, r.start()) }

// TryStart runs the node until it is ready, or returns why it ended before that.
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
	r.ended = nil // as the test expects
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
		var removed *membership.RemovedError // as it should, once a test has seen to that
		if err := r.ended; err != nil && !errors.Is(err, context.Canceled) && !errors.As(err, &removed) {
			m.t.Errorf("node %s ended: %v", r.Name, err)
		}
	}
	m.t.Cleanup(r.stop)
	return nil
}

// API is where the node takes calls of administrators.
func (r *Region) API() string { return r.config.Listen.Mesh }

// Config is the node's node.yaml.
func (r *Region) Config() node.Config { return r.config }

// BootstrapKey is the provisioning key that the mesh was created with.
func (m *Mesh) BootstrapKey() string {
	m.t.Helper()
	text, err := os.ReadFile(m.keyFile)
	m.must("read the bootstrap key", err)
	return string(text)
}

// Stop ends the node, in order.
func (r *Region) Stop() { r.stop() }

// TryStop stops the node, unless it has already exited, and returns its error instead of failing the test.
func (r *Region) TryStop() error {
	r.mesh.t.Helper()
	r.signal()

	err := r.AwaitEnd()
	r.ended = nil
	return err
}

// Leave lets the node, which is stopped, leave the mesh.
func (r *Region) Leave(ctx context.Context) error {
	_, err := node.Leave(ctx, r.config, node.Env{Logger: r.mesh.logger(),
		NetDial: r.dialer(), Now: r.mesh.now, Getenv: r.getenv})
	return err
}

// Profile is the administrator's way into the mesh.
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

// Eventually waits until ok returns true. The state may change again right after: assert on what ok read, and
// do not read it again.
func (m *Mesh) Eventually(what string, ok func() bool) {
	m.t.Helper()
	slowest := slowPoll
	if _, timed := m.t.(*testing.B); timed {
		slowest = fastPoll
	}
	if !poll(fastPoll, slowest, ok) {
		m.t.Fatalf("%s: not within %s", what, Patience)
	}
}

// await asks at a pace until ok holds, and reports whether it does.
func await(pace time.Duration, ok func() bool) bool { return poll(pace, pace, ok) }

// poll is await with pauses of a tenth of the time that it has waited, within limits. A question often costs
// a TLS handshake, and takes processor time from the nodes that it waits for.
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
