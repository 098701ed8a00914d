// Package etcdstore is the external engine of the replicated state: cluster/store on an etcd v3 cluster that
// the user already runs. All lies under one prefix:
//
//	commit/<n>   the ID of a recent commit, which makes it safe to send that commit again
//	data/<key>   the values, as they are
//	head         written by every commit: its mod revision is the index of the mesh's revision
//	epoch        the present epoch, and where earlier ones began
//	leader       who leads, under a lease: its create revision is the term
//	records/     store.Records: the last in key order, so that nobody reads or watches them with the rest
//
// Invariants. An entry's index is the mod revision of its key; guards and terms are compared in the one etcd
// transaction that writes. One watch of the prefix feeds a map in memory, from which all reads are served:
// they are whole commits in order, and go on while etcd is away.
//
// What it leaves to others: encryption at rest is etcd's. Values are written as they come, since secrets come
// encrypted to their recipient group; whoever can read the prefix can read all else, and whoever can write it
// is trusted like a control node. Give the mesh a user and a role of its own, and TLS. No state is kept on
// this machine's disk: after a restart without etcd there is none to serve.
//
// An etcd that was restored from a backup, or put back with its machine, lacks commits that nodes have read.
// The head shows it (see rewound.go): the first node that notices begins the next epoch, under which every
// node reads the state that etcd has. The leader's term ends, so a term never spans two histories. Restore
// with `etcdutl snapshot restore --bump-revision 1000000000 --mark-compacted`, so that no other client mixes
// the two. If the state disappears from etcd, nodes keep their copy and wait for a restore.
package etcdstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// Config is all that a Store needs. Client's Endpoints and NodeID are required; zero elsewhere means the
// default.
type Config struct {
	Client    clientv3.Config // endpoints, TLS, user
	Prefix    string          // of all keys, one mesh's alone; "/iapmesh/"
	NodeID    string
	Bootstrap bool   // begin an empty state where there is none; else Run waits for one
	Address   string // where other nodes reach this one when it leads
	// A leader that died is replaced after it; whole seconds, etcd's least is about 2 s; 3 s.
	LeaseTTL time.Duration
	History  int // changes from which a watch resumes, and revisions that a compaction keeps; 1024

	// SeenFile is where this node keeps which commit it has read last: so it notices after a restart, too, that
	// etcd was put back.
	SeenFile string
	// Forgotten takes the state that this node had when it notices that etcd was put back to an earlier one.
	Forgotten func(lost []store.Entry)
	// ForgottenUntil is called instead if this node is the first to notice, and has restarted since it had the
	// lost state. It takes the revision in SeenFile, and must not block.
	ForgottenUntil func(store.Revision)

	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

func (c *Config) applyDefaults() error {
	switch {
	case len(c.Client.Endpoints) == 0:
		return fault.New(fault.Invalid, "etcdstore: Client.Endpoints is required")
	case c.NodeID == "" || strings.Contains(c.NodeID, " "):
		return fault.New(fault.Invalid, "etcdstore: NodeID %q: must be one word", c.NodeID)
	case c.LeaseTTL < 0 || c.LeaseTTL%time.Second != 0:
		return fault.New(fault.Invalid, "etcdstore: LeaseTTL %v: must be whole seconds", c.LeaseTTL)
	}
	if c.Forgotten == nil {
		c.Forgotten = func([]store.Entry) {}
	}
	if c.ForgottenUntil == nil {
		c.ForgottenUntil = func(store.Revision) {}
	}
	fallback.Logger(&c.Logger)
	if c.Client.Logger == nil {
		c.Client.Logger = zap.NewNop() // what matters of its complaints comes back as errors
	}
	c.Client.DialTimeout = cmp.Or(c.Client.DialTimeout, 5*time.Second)
	c.Client.DialKeepAliveTime = cmp.Or(c.Client.DialKeepAliveTime, 5*time.Second)
	c.Client.DialKeepAliveTimeout = cmp.Or(c.Client.DialKeepAliveTimeout, 3*time.Second)
	c.Client.DialOptions = append(
		[]grpc.DialOption{grpc.WithChainUnaryInterceptor(failover(len(c.Client.Endpoints)))},
		c.Client.DialOptions...)
	c.Prefix = cmp.Or(c.Prefix, "/iapmesh/")
	c.LeaseTTL = cmp.Or(c.LeaseTTL, 3*time.Second)
	c.History = cmp.Or(c.History, 1024)
	return nil
}

// Store is one control node's access. It knows the state once Run has read it.
type Store struct {
	cfg           Config
	keys          keys
	client        *clientv3.Client
	state         *statemap.Map
	epochs        atomic.Pointer[epochs] // nil until Run has read the state
	leader        atomic.Pointer[leader] // nil while nobody leads
	head          atomic.Pointer[head]   // of the last commit that Run has read; nil until then
	trouble       atomic.Pointer[error]  // why Run does not follow etcd now; nil while it does
	campaignErr   atomic.Pointer[error]  // why etcd has refused this node's last campaign; nil if it has not
	uncompacted   atomic.Bool            // see Uncompacted
	commitSeconds prometheus.Histogram
	once          sync.Once
	closed        chan struct{}
	doubt         chan struct{} // see distrust

	resign atomic.Pointer[context.CancelCauseFunc] // ends the current campaign or term
	led    sync.Map                                // the terms that this process has led in

	before store.Revision // that this node had read when it ended last; zero: not known
	saved  *head          // what SeenFile holds; Run's

	next int64 // mod revision from which to watch; 0: read everything; Run's
	// wiped is the etcd revision at which all keys under data/ were deleted by hand, or 0. Only Run uses it.
	wiped int64

	// These outlive a single watch, and only Run uses them.
	checks  *time.Ticker
	stalled wait.Backoff // how long the watch may take to deliver a commit that etcd has
}

type leader struct {
	id, address string
	term        int64
	lease       clientv3.LeaseID
}

var _ store.Store = (*Store)(nil)

// Open makes a Store; it needs no network. If Run is never called, call Close.
func Open(cfg Config) (*Store, error) {
	if err := cfg.applyDefaults(); err != nil {
		return nil, err
	}
	client, err := clientv3.New(cfg.Client)
	if err != nil {
		return nil, fault.New(fault.Invalid, "etcd client: %w", err)
	}
	s := &Store{
		cfg: cfg, keys: keys{cfg.Prefix}, client: client, state: statemap.New(store.Revision{}, cfg.History),
		closed:  make(chan struct{}),
		doubt:   make(chan struct{}, 1),
		stalled: wait.Backoff{First: failoverAfter, Max: readIn},
		commitSeconds: promauto.With(cfg.Registerer).NewHistogram(prometheus.HistogramOpts{
			Name:    "iapmesh_etcd_commit_seconds",
			Help:    "Time from a commit's proposal until etcd had acknowledged it.",
			Buckets: prometheus.ExponentialBuckets(0.0005, 2, 14),
		}),
	}
	s.loadSeen()
	return s, nil
}

// Close releases a store that was opened and never run. After Run it does nothing.
func (s *Store) Close() error {
	var err error
	s.once.Do(func() {
		close(s.closed)
		s.state.Close()
		if err = s.client.Close(); err != nil {
			err = fmt.Errorf("close etcd client: %w", err)
		}
	})
	return err
}

// Get implements store.Reader.
func (s *Store) Get(ctx context.Context, key string) (store.Entry, error) {
	return s.state.Get(ctx, key)
}

// List implements store.Reader.
func (s *Store) List(ctx context.Context, prefix string) ([]store.Entry, store.Revision, error) {
	return s.state.List(ctx, prefix)
}

// ListBackward returns the entries under prefix in descending key order, and reads them on demand.
func (s *Store) ListBackward(ctx context.Context, prefix string) (iter.Seq[store.Entry], error) {
	return s.state.ListBackward(ctx, prefix)
}

// Watch implements store.Reader.
func (s *Store) Watch(ctx context.Context, after store.Revision) iter.Seq2[store.Change, error] {
	return s.state.Watch(ctx, after)
}

// Wait implements store.Reader.
func (s *Store) Wait(ctx context.Context, at store.Revision) error { return s.state.Wait(ctx, at) }

// Revision is that of the state which reads see; zero until it is known.
func (s *Store) Revision() store.Revision { return s.state.Revision() }

// Healthy returns an error if this node does not follow etcd, or if there is no leader because etcd refuses
// the election, as it does when it is full. Reads continue from the last known state.
func (s *Store) Healthy() error {
	if err := s.trouble.Load(); err != nil {
		return *err
	}
	if err := s.campaignErr.Load(); err != nil && s.leader.Load() == nil {
		return *err
	}
	return nil
}

// askWithin bounds how long an endpoint may take to answer.
const askWithin = time.Second

// Problems asks every endpoint, and says of those that do not answer why.
func (s *Store) Problems(ctx context.Context) map[string]error {
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	var asked sync.WaitGroup
	errs := make([]error, len(s.cfg.Client.Endpoints))
	for i, endpoint := range s.cfg.Client.Endpoints {
		asked.Go(func() { errs[i] = s.ask(ctx, endpoint) })
	}
	asked.Wait()
	out := map[string]error{}
	for i, err := range errs {
		if err != nil {
			out[s.cfg.Client.Endpoints[i]] = err
		}
	}
	return out
}

// ask says what is wrong with one member.
func (s *Store) ask(ctx context.Context, endpoint string) error {
	status, err := s.client.Status(ctx, endpoint)
	switch {
	case err == nil && len(status.Errors) > 0:
		return errors.New(strings.Join(status.Errors, ", "))
	case err == nil || ctx.Err() != nil:
		return err
	}
	// Some versions of 3.5 and 3.6 give their status only to root
	// (https://github.com/etcd-io/etcd/issues/21663). One that answers a linearizable read has a quorum.
	conn, err := s.client.Dial(endpoint)
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = clientv3.NewKVFromKVClient(pb.NewKVClient(conn), s.client).Get(ctx, s.keys.head())
	if err != nil {
		return err
	}
	if list, err := s.client.AlarmList(ctx); err == nil && len(list.Alarms) > 0 { // 3.5.28 refuses this, too
		return fmt.Errorf("etcd has raised the alarm %s", list.Alarms[0].Alarm)
	}
	return nil
}

// Leader returns who leads, as far as this node knows; empty while nobody does.
func (s *Store) Leader() (id, address string) {
	if l := s.leader.Load(); l != nil {
		return l.id, l.address
	}
	return "", ""
}

// keys names what lies under the prefix.
type keys struct{ prefix string }

func (k keys) data(key string) string    { return k.prefix + "data/" + key }
func (k keys) slot(n int) string         { return fmt.Sprintf("%scommit/%d", k.prefix, n) }
func (k keys) head() string              { return k.prefix + "head" }
func (k keys) epoch() string             { return k.prefix + "epoch" }
func (k keys) leader() string            { return k.prefix + "leader" }
func (k keys) records(key string) string { return k.prefix + "records/" + key }

// isData returns the key of an entry.
func (k keys) isData(name string) (string, bool) { return strings.CutPrefix(name, k.prefix+"data/") }
