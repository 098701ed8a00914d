package hollow

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
)

// FilesPerNode is the maximum number of file descriptors that a node uses: five files, one connection to the
// aggregator, one to each of three control nodes, and three more while it checks its status with them.
const FilesPerNode = 12

// parallelism is the number of nodes in a pool that start concurrently.
const parallelism = 4

// Mesh identifies the real nodes that hollow nodes connect to.
type Mesh struct {
	ControlNodes []string // mesh addresses of the control nodes
	Aggregator   string   // the ID of the mesh's only aggregator
}

// Pool holds the hollow nodes of one process. Call Stop to shut down the running nodes.
type Pool struct {
	dir          string
	logger       *slog.Logger
	handshakes   handshakes
	statusChecks handshakes // see dialToAsk
	mayAsk       atomic.Bool
	pingAlways   atomic.Bool

	mu    sync.Mutex
	nodes map[string]*node // by name; guarded by mu
	runs  map[string]*run  // by name; guarded by mu
}

// NewPool returns an empty pool. Each node gets a subdirectory of dir.
func NewPool(dir string, logger *slog.Logger) *Pool {
	return &Pool{dir: dir, logger: logger, handshakes: make(handshakes, maxHandshakes),
		statusChecks: make(handshakes, 1), nodes: map[string]*node{}, runs: map[string]*run{}}
}

// run is a node that has been started and not yet stopped.
type run struct {
	*parts
	stop  context.CancelFunc
	ended chan struct{}
	err   error                        // valid after ended is closed
	site  atomic.Pointer[reverse.Site] // see KeepSpares

	released bool // set by Follow; guarded by Pool.mu
}

// Join creates nodes and enrolls them in the mesh, atOnce of them at a time, without starting them. It
// returns the number of attempts that they made.
func (p *Pool) Join(ctx context.Context, mesh Mesh, specs []Spec, atOnce int) (int, error) {
	var attempts atomic.Int64
	err := eachAtOnce(ctx, atOnce, specs, func(ctx context.Context, s Spec) error {
		n := &node{directory: seal.Directory{Path: filepath.Join(p.dir, s.Name)}, address: s.Address,
			filter: &filter{}, logger: p.logger.With("name", s.Name), mesh: mesh, mayAsk: &p.mayAsk,
			pingAlways: &p.pingAlways, handshakes: p.handshakes, statusChecks: p.statusChecks}
		if err := n.join(ctx, s, &attempts); err != nil {
			return fmt.Errorf("%s: %w", s.Name, err)
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		p.nodes[s.Name] = n
		return nil
	})
	return int(attempts.Load()), err
}

// Start starts all stopped nodes, and returns once the leader has responded to each. The nodes do not follow
// the state until Follow is called, because the leader makes a commit for each node that comes back online,
// and every follower would receive all of these commits. meshSize is the number of nodes in all pools, which
// a real node would read from its view.
func (p *Pool) Start(ctx context.Context, meshSize int) error {
	p.mu.Lock()
	stopped := slices.DeleteFunc(slices.Collect(maps.Values(p.nodes)),
		func(n *node) bool { return p.runs[n.id.Name] != nil })
	p.mu.Unlock()
	return each(ctx, stopped, func(ctx context.Context, n *node) error { return p.start(ctx, n, meshSize) })
}

func (p *Pool) start(ctx context.Context, n *node, meshSize int) error {
	parts, err := n.assemble(meshSize)
	if err != nil {
		return fmt.Errorf("start %s: %w", n.id.Name, err)
	}

	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	r := &run{parts: parts, stop: stop, ended: make(chan struct{})}
	go func() {
		r.err = parts.run(running)
		close(r.ended)
	}()

	p.mu.Lock()
	p.runs[n.id.Name] = r
	p.mu.Unlock()
	return r.await(ctx, func(s Status) bool { return !s.Answered.IsZero() })
}

// Follow lets the nodes started since the last call follow the state. It returns once each node has the
// state.
func (p *Pool) Follow(ctx context.Context) error {
	p.mu.Lock()
	waiting := map[string][]*run{} // by region
	for _, r := range p.runs {
		if !r.released {
			r.released = true
			waiting[r.id.Region] = append(waiting[r.id.Region], r)
		}
	}
	p.mu.Unlock()

	for _, region := range waiting {
		awaitIdle(ctx)
		if len(region) > 1 { // a single node fetches the state itself, like a real node
			if err := shareState(ctx, region); err != nil {
				return err
			}
		}
		for _, r := range region {
			close(r.follows)
		}
		if err := each(ctx, region, awaitState); err != nil {
			return err
		}
	}
	return nil
}

func awaitState(ctx context.Context, r *run) error {
	return r.await(ctx, func(s Status) bool {
		_, current := r.freshness.Age()
		return current && s.Leader != "" && !s.Revision.IsZero()
	})
}

func (r *run) await(ctx context.Context, holds func(Status) bool) error {
	for range wait.NowAndTicks(ctx, 5*time.Millisecond) {
		s := r.status()
		if s.Ended != "" {
			return fault.New(fault.Unavailable, "start %s: %s", s.Name, s.Ended)
		}
		if holds(s) {
			return nil
		}
	}
	return fmt.Errorf("start %s: %w", r.id.Name, ctx.Err())
}

// LetAsk sets whether nodes without a recent response from the leader ask each control node if they were
// removed or the mesh was restored, as real nodes do. Each check costs a TLS handshake. By default, nodes
// only count these checks, because a hollow node also misses responses while waiting for CPU time, and the
// handshakes would then slow all nodes further.
func (p *Pool) LetAsk(may bool) { p.mayAsk.Store(may) }

// PingAlways sets whether nodes ping every second to learn the age of their view, as real nodes do. By
// default they ping every three seconds, because pings dominate the cost of an idle mesh and would leave no
// CPU time for the workload being measured.
func (p *Pool) PingAlways(always bool) { p.pingAlways.Store(always) }

// Stop stops all nodes. They remain members of the mesh.
func (p *Pool) Stop() {
	p.mu.Lock()
	runs := slices.Collect(maps.Values(p.runs))
	clear(p.runs)
	p.mu.Unlock()

	for _, r := range runs {
		r.stop()
	}
	for _, r := range runs {
		<-r.ended
	}
}

// Leave stops a node if it is running, and removes it from the mesh.
func (p *Pool) Leave(ctx context.Context, name string) error {
	n, err := p.drop(name)
	if err != nil {
		return err
	}
	return n.leave(ctx)
}

// Forget stops a node if it is running, and drops it from the pool without notifying the mesh.
func (p *Pool) Forget(name string) error {
	_, err := p.drop(name)
	return err
}

func (p *Pool) drop(name string) (*node, error) {
	p.mu.Lock()
	n, r := p.nodes[name], p.runs[name]
	delete(p.nodes, name)
	delete(p.runs, name)
	p.mu.Unlock()

	if n == nil {
		return nil, fault.New(fault.NotFound, "no hollow node %s", name)
	}
	if r != nil {
		r.stop()
		<-r.ended
	}
	return n, nil
}

// Status is the current state of a started node.
type Status struct {
	Name       string
	Ended      string            // why the node exited on its own; empty while it runs
	Revision   revision.Revision // revision of the node's view
	Leader     string            // leader ID reported by the control node being followed
	Answered   time.Time         // when a leader last responded to the node's report
	SessionKey string            // ID of the active session key
	BoundKey   string            // ID of the node's provisioning key
	Issuer     string            // key ID of the CA that issued the node's certificate
	Shipped    bool              // the aggregator has acknowledged the entire audit log
	Bytes      int64             // size of all changes received, excluding gRPC and TLS framing
	Messages   int64             // changes received; one may replace several empty commits
	Asks       int64             // attempted dials for status checks; see LetAsk
	Resets     int64             // number of full states received
}

// Statuses returns the status of each started node, in no particular order.
func (p *Pool) Statuses() []Status {
	p.mu.Lock()
	defer p.mu.Unlock()
	all := make([]Status, 0, len(p.runs))
	for _, r := range p.runs {
		all = append(all, r.status())
	}
	return all
}

func (r *run) status() Status {
	end := r.spool.End()
	s := Status{Name: r.id.Name, Revision: r.source.InForce(), Answered: r.membership.LastAnswer(),
		Shipped: end.Size > 0 && end.Stored == end.Size, Bytes: r.filter.bytes.Load(),
		Asks: r.asks.Load(), Messages: r.filter.commits.Load(), Resets: r.filter.resets.Load(),
		Issuer: string(r.cert.Certificate().Leaf.AuthorityKeyId)}

	s.Leader, _ = r.replica.Leader()
	if view := r.Snapshot(); view != nil {
		if own := view.Nodes[r.id.NodeID]; own != nil {
			s.BoundKey = own.BoundKey
		}
		for kid, k := range view.SigningKeys {
			if k.State == keyring.SigningActive {
				s.SessionKey = kid
			}
		}
	}

	select {
	case <-r.ended:
		s.Ended = errors.Join(errors.New("it has ended"), r.err).Error()
	default:
	}
	return s
}

func each[T any](ctx context.Context, all []T, f func(context.Context, T) error) error {
	return eachAtOnce(ctx, parallelism, all, f)
}

func eachAtOnce[T any](ctx context.Context, atOnce int, all []T, f func(context.Context, T) error) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(atOnce)
	for _, one := range all {
		g.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			return f(ctx, one)
		})
	}
	return g.Wait()
}
