// Package membership maintains a node's membership in its mesh. It confirms the join, renews the certificate,
// reports to the leader, and shuts the node down once the mesh has removed it. It also detects that the node
// was removed or quarantined while offline, and reconnects a follower to its mesh after a restore.
//
// The node must not serve requests before Await returns, because its view may predate its removal.
package membership

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The names of this package's files in the data directory.
const (
	freshnessFile = "freshness.json"
	statusFile    = "membership.json"
)

// Files returns the names of the files that this package stores in a data directory.
func Files() []string { return []string{freshnessFile, statusFile} }

// Config configures a Membership. All fields are required unless their comment says otherwise.
type Config struct {
	Identity  *identity.Identity
	Presented *peer.Identity // the certificate presented to peers; replaced on renewal
	Dialer    *peer.Dialer
	Leader    *leaderclient.Client
	Source    *state.Source
	Freshness *state.Freshness // tracks the age of Source's views
	// Adopted tracks the age of the state that a control node copies from another one. It may be nil.
	Adopted *state.Freshness
	// Describe returns the node's report about itself.
	Describe func() *iapmeshv1.NodeReport
	// UploadLog blocks until an aggregator has the audit log. It returns immediately if the mesh has no
	// aggregator.
	UploadLog func(context.Context) error
	// JoinAddresses lists where to look for control nodes after a restore. It may be empty.
	JoinAddresses []string
	NetDial       func(ctx context.Context, network, addr string) (net.Conn, error) // optional custom dialer
	// If nil, the node connects directly with NetDial.
	Via    peer.Via
	Logger *slog.Logger
	Quiet  *slog.Logger // logger for messages that repeat
	Now    func() time.Time

	// Leads reports whether this control node is the leader. It is nil on other nodes.
	Leads func() bool
	// Votes reports whether this control node votes in elections. It is nil if the storage engine has no
	// elections.
	Votes func() bool
	// Ending is called with the error that Run will return, before Run waits for disk writes. It may be nil.
	Ending func(cause error)
}

// Membership manages one node's membership in the mesh. The caller must call Run.
type Membership struct {
	Config

	answered    atomic.Pointer[time.Time] // when the leader last acknowledged a report, or nil
	leaderClock atomic.Pointer[txn.Clock] // nil if unknown
	expired     chan struct{}             // signaled when the leader reports that this node has expired

	lastReport atomic.Pointer[iapmeshv1.NodeReport] // the last acknowledged report, or nil

	duplicate        atomic.Pointer[state.MembershipStatus] // see Duplicate; nil if not a duplicate
	duplicateChanged chan struct{}                          // signaled when duplicate changes

	started time.Time
	known   chan struct{} // closed once the node has learned its status or given up waiting

	statusAnswered atomic.Pointer[time.Time] // when a control node answered the startup query, or nil
	caughtUp       atomic.Bool               // whether the view has been current since startup
	waitUntil      atomic.Pointer[time.Time] // see awaitsState; nil if the node does not wait

	statusMu sync.Mutex // held while updating the status override and its file

	renewals retrylog.Streak // failed renewals; used only by keepCertificate

	search search
	next   atomic.Uint64 // index of the next control node to follow
}

// New returns a Membership, loading its stored state from the data directory. Call it before Source starts
// running.
func New(c Config) (*Membership, error) {
	m := &Membership{Config: c, expired: make(chan struct{}, 1), duplicateChanged: make(chan struct{}, 1),
		started: time.Now(), known: make(chan struct{})}
	if m.Ending == nil {
		m.Ending = func(error) {}
	}
	if err := m.Freshness.RestoreFile(m.Identity.Path(freshnessFile)); err != nil {
		m.Logger.Warn("the age of this node's view is unknown until a control node responds", "error", err)
	}
	if m.Freshness.Downtime() > longDowntime {
		m.waitUntil.Store(new(m.Now().Add(stateWait)))
	}

	return m, m.loadStatus()
}

// Run maintains the membership until ctx is done. It returns a RemovedError if the mesh removes the node.
func (m *Membership) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	tasks := []func(context.Context) error{m.report, m.keepCertificate, m.watchStatus, m.keepFreshness,
		m.keepSearching, m.watchForRestore, m.announce}
	for _, task := range tasks {
		g.Go(func() error {
			err := task(ctx)
			if err != nil && ctx.Err() == nil {
				m.Ending(err)
			}
			return err
		})
	}
	return g.Wait()
}

func (m *Membership) isControl() bool { return m.Identity.HasRole(keyring.RoleControl) }

// own returns this node's record in the current view. It returns nil if there is no record, or if the view
// has not been fully applied yet.
func (m *Membership) own() *keyring.Node {
	v := m.Source.Load()
	if v == nil || m.Source.Served().Before(v.Revision) {
		return nil
	}
	return v.Keyring.Nodes[m.Identity.NodeID]
}
