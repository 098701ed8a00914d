// Package node builds and runs one node of a mesh. It is the composition root: every long-lived component is
// created here, and every goroutine belongs to [Node.Run].
//
// Start reading at Node.serve, which shows how a node starts and stops, and continue in assemble.go, which
// creates the components that every node has and then its roles: control.go, proxy.go and aggregator.go.
// Constructors start no goroutines. They return tasks, gRPC services and warning sources (tasks.go).
package node

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/membership"
)

// Names of the files and subdirectories in a data directory.
const (
	RaftDir     = "raft"
	replicaDir  = "replica"
	CollectDir  = "audit"
	sessionsDir = "session-keys"
	rotateDir   = "rotate"

	SeenFile  = "etcd-seen.json"
	clockFile = "clock.json"
	spaceFile = "disk-space.json" // history of free disk space over the last week

	rolloutFile = "rollout-revision" // the last rollout revision that reached the mesh; see rolloutGate
)

// Env holds a node's dependencies that do not come from its configuration. The zero value uses the real
// clock, network and file system.
type Env struct {
	Logger *slog.Logger     // if nil, logs are discarded
	Now    func() time.Time // defaults to time.Now
	// NetDial opens connections to other nodes. If nil, the real network is used.
	NetDial func(ctx context.Context, network, addr string) (net.Conn, error)

	// LookupHost resolves the host names of other nodes. If nil, the default resolver is used.
	LookupHost func(ctx context.Context, host string) ([]string, error)

	// Getenv reads IAPMESH_ROLLOUT_REVISION, and HTTPS_PROXY and NO_PROXY for connections to the tunnel
	// endpoint. If nil, os.Getenv is used.
	Getenv func(name string) string

	// Reload returns the configuration that the node would load if it were started now. The node calls it
	// periodically, only to warn if a restart would fail. If nil, the configuration is assumed not to change.
	Reload func() (Config, error)

	// AllNodesStopped is the operator's promise that no node of an older release is still running. The node
	// then starts even if the state lists nodes below feature.Floor, unless one of them answers.
	AllNodesStopped bool

	// DiskSpace returns the free and total space of dir in bytes. If nil, the file system is queried.
	DiskSpace func(dir string) (free, total uint64, err error)

	// Sweeps lets tests trigger a check of the open requests; see session.LiveConfig. It may be nil.
	Sweeps <-chan chan struct{}

	// BeforeWrite lets tests simulate a hung disk by blocking writes to dir. It may be nil.
	BeforeWrite   func(dir string)
	ProbeEvery    time.Duration // see upstream.Prober.Every
	PassiveProbes bool          // see upstream.Prober.Passive

	// AfterCommit is for tests that interrupt an operation. The leader calls it after each successful commit,
	// with the committer's context, and continues when it returns. It may be nil.
	AfterCommit func(context.Context, store.Txn)

	// Patience is for tests on a busy machine. It extends the short timeouts for connecting to applications and
	// proxies, for listing and ending connections, and for reporting a lost quorum. If zero, the documented
	// timeouts apply.
	Patience time.Duration
}

// Node is a mesh node. It does nothing until Run is called.
type Node struct{ local }

// local is the node's configuration, identity and environment. Every component has access to it, so it must
// not refer to any component. Its fields do not change once the first component exists.
type local struct {
	env       Env
	config    Config
	addresses keyring.Addresses
	logger    *slog.Logger
	quiet     *slog.Logger // suppresses repeated messages, for example while another node is down
	registry  *prometheus.Registry
	id        *identity.Identity
	started   time.Time
	via       peer.Via // nil if the node dials other nodes directly
	disks     *disks

	// These are set by prepare, after the node has joined.
	member seal.Member // decrypts the mesh's secrets
	cert   *peer.Identity
	// clock schedules deletions and rotations, which must not be triggered by a jump of the system clock.
	clock *clock.Clock
	stop  *shutdown
}

// New loads or creates the node's identity. It needs no network unless a key management service seals the
// data directory, in which case it waits for that service.
func New(ctx context.Context, c Config, logger *slog.Logger) (*Node, error) {
	return NewIn(ctx, c, Env{Logger: logger})
}

// NewIn is like New, with a custom environment.
func NewIn(ctx context.Context, c Config, env Env) (*Node, error) {
	fallback.Logger(&env.Logger)
	fallback.Clock(&env.Now)
	if err := c.Preflight(false); err != nil {
		return nil, err
	}
	addresses, err := c.Addresses()
	if err != nil {
		return nil, err
	}
	via, err := c.viaEntrance(env)
	if err != nil {
		return nil, err
	}
	if c.DataDir, err = filepath.Abs(c.DataDir); err != nil {
		return nil, fault.New(fault.Invalid, "data_dir: %w", err)
	}

	logger := env.Logger.With("node", c.Name, "region", c.Region) //nolint:sloglint // reserved for this
	var id *identity.Identity
	err = withDeadline(ctx, 0, logger, func(*shutdown) (err error) {
		logger.Info("node starting", "version", Version())
		if err := replaceIdentity(c.DataDir); err != nil {
			return err
		}
		id, err = awaitIdentity(ctx, &c, logger)
		return err
	})
	if err != nil {
		return nil, err
	}

	registry := prometheus.NewRegistry()
	registry.MustRegister(collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	promauto.With(registry).NewGauge(prometheus.GaugeOpts{
		Name: "iapmesh_build_info", Help: "Always 1. The labels identify this node and its version.",
		ConstLabels: prometheus.Labels{"version": Version(), "node": c.Name, "region": c.Region},
	}).Set(1)

	return &Node{local{
		env: env, config: c, addresses: addresses, logger: logger, quiet: retrylog.Limit(logger),
		registry: registry, id: id, started: env.Now(), via: via, disks: newDisks(&c, env, logger),
	}}, nil
}

// Run joins the mesh if necessary, and serves until ctx is canceled or a task fails. It then returns within
// stop_delay plus drain_timeout plus 19 seconds, even if a disk hangs. After an error the process should
// exit, unless [StartsAnew] reports true.
func (n *Node) Run(ctx context.Context) error {
	views := newViewSource(n.logger, n.env.Now)
	err := withDeadline(ctx, time.Duration(n.stopDelay()), n.logger, func(stop *shutdown) error {
		watching, stopWatching := context.WithCancel(stop.abandoned)
		var watch sync.WaitGroup
		watch.Go(func() { n.disks.Run(watching) })
		defer watch.Wait()
		defer stopWatching()

		err := n.serve(ctx, stop, views)
		stop.fail(err) // start the shutdown deadline, because the disk watcher can hang too
		return err
	})

	if errors.Is(err, errAbandoned) {
		return errors.Join(err, n.disks.trouble(), n.disks.auditTrouble())
	}
	if removed, ok := errors.AsType[*membership.RemovedError](err); ok {
		return n.rejoin(ctx, removed, views.Snapshot())
	}
	return err
}

// stopDelay returns how long the node keeps serving after it is told to stop. Only proxies wait.
func (n *Node) stopDelay() Duration {
	if !n.config.HasRole(keyring.RoleProxy) {
		return 0
	}
	return n.config.StopDelay
}

// serve takes the node through its lifecycle: join, assemble, run, drain and stop.
func (n *Node) serve(ctx context.Context, stop *shutdown, views *viewSource) error {
	if !n.id.Enrolled() {
		if err := n.join(ctx, n.id, nil); err != nil {
			return n.exitError(ctx, err)
		}
	}

	// Open files and ports, and create all components. Nothing runs yet.
	plan, err := n.assemble(ctx, stop, views)
	if err != nil {
		stop.fail(err)
		stop.closeAll()
		return n.exitError(ctx, err)
	}
	n.logger.Info("node started", "id", n.id.NodeID, "mesh", n.id.MeshID, "roles", n.config.Roles,
		"mesh_address", n.addresses.Mesh, "version", Version())

	// After ctx is canceled, the tasks keep running until the proxy has drained its users.
	running, stopTasks := context.WithCancel(context.WithoutCancel(ctx))
	defer stopTasks()
	defer context.AfterFunc(ctx, func() {
		n.logger.Info("shutting down gracefully; send the signal again to exit immediately",
			"stop_delay", n.stopDelay(), "drain_timeout", n.config.DrainTimeout)
		plan.drain(running)
		stopTasks()
	})()

	// Run the tasks until draining completes or a task fails. The stages stop in reverse order.
	err = stop.runStages(running, plan.tasks[:]...)

	// Nothing writes audit records any more, so tell the leader where the log ends.
	plan.reportClosed(context.WithoutCancel(ctx))
	stop.closeAll()

	// Prefer Raft's error: tasks that depend on Raft can fail just before it does, without knowing the cause.
	return n.exitError(ctx, cmp.Or(plan.raftError(), err))
}

// exitError turns the error that stopped the node into the node's result. A requested stop is not an error.
func (n *Node) exitError(ctx context.Context, err error) error {
	if removed, ok := errors.AsType[*membership.RemovedError](err); ok {
		n.logger.Error("this node was removed from the mesh; exiting", "state", removed.State,
			"since", removed.Since, "reason", removed.Reason)
		return removed
	}
	if ctx.Err() != nil && errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}

// prepare loads the credentials and the clock of a node that has joined.
func (l *local) prepare(stop *shutdown) (err error) {
	l.stop = stop
	if l.member, err = l.id.Member(); err != nil {
		return err
	}
	if l.cert, err = l.id.Present(); err != nil {
		return err
	}

	// Without the clock file, the certificate is the only evidence of the real time.
	known := l.env.Now()
	if leaf := l.cert.Certificate().Leaf; known.After(leaf.NotAfter) {
		known = leaf.NotAfter.Add(-keyring.NodeCertLife)
	}
	l.clock = clock.New(l.env.Now)
	if err := l.clock.Load(l.id.Path(clockFile), known); err != nil {
		l.logger.Warn("cannot read when this node last ran", "error", err)
	}
	return nil
}

// saveClock periodically saves the time, so that the next start can detect a jump.
func (l *local) saveClock(ctx context.Context) error {
	l.clock.Run(ctx, l.id.Path(clockFile), func(err error) {
		l.quiet.Warn("cannot save the current time, which detects a clock that is set back", "error", err)
	})
	return nil
}

// Version returns the version of this binary, in at most 64 bytes: for example v0.3.0 for a release, or a Go
// pseudo-version that includes the commit for a later build.
func Version() string { return version.Current().Version }
