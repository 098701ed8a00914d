// Package membership keeps a node a member of its mesh. It confirms the join, renews the certificate, reports
// to the leader, and ends the node once the mesh has removed it. A node that was removed or
// quarantined while it was away learns it here, and a node that follows finds its mesh again after a restore.
//
// The node serves nobody before Await returns: its view may be older than its removal.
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
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The files of a data directory.
const (
	freshnessFile = "freshness.json"
	statusFile    = "membership.json"
)

// Files lists what this package keeps in a data directory.
func Files() []string { return []string{freshnessFile, statusFile} }

// Config is what a node's membership needs. All is required but where it says otherwise.
type Config struct {
	Identity  *identity.Identity
	Presented *peer.Identity // the certificate that others see: a renewal replaces it
	Dialer    *peer.Dialer
	Leader    *leaderclient.Client
	Source    *state.Source
	Freshness *state.Freshness // of the source's views
	// Describe returns what the node reports of itself.
	Describe func() *iapmeshv1.NodeReport
	// UploadLog returns once an aggregator has the audit log, or if the mesh has no aggregator.
	UploadLog func(context.Context) error
	// JoinAddresses are where control nodes may be after a restore; may be empty.
	JoinAddresses []string
	NetDial       func(ctx context.Context, network, addr string) (net.Conn, error) // nil: the network
	Via           peer.Via                                                          // nil: NetDial
	Logger        *slog.Logger
	Quiet         *slog.Logger // for what repeats itself
	Now           func() time.Time

	// Leads says whether a control node leads now. Nil on other nodes.
	Leads func() bool
	// Votes says whether a control node takes part in elections. Nil if its engine has none.
	Votes func() bool
	// Ending is told why Run will return, before Run waits for writes to the disk. It may be nil.
	Ending func(cause error)
}

// Membership is that of one node. Run must run.
type Membership struct {
	Config

	answered    atomic.Pointer[time.Time] // when the leader last answered a report; nil: never
	streams     atomic.Uint64             // how many report streams a leader has answered
	leaderClock atomic.Pointer[txn.Clock] // nil: not known
	expired     chan struct{}             // has room for one: the leader says that this node has expired

	fresh chan struct{} // has room for one: the age of the view is to be saved

	lastReport atomic.Pointer[iapmeshv1.NodeReport] // the last one that a leader answered; nil: none

	duplicate        atomic.Pointer[state.MembershipStatus] // see Duplicate; nil: it is not
	duplicateChanged chan struct{}                          // has room for one

	known chan struct{} // closed once the node knows its status, or that nobody says it in time

	statusMu sync.Mutex // held while the status override and its file change

	search search
	next   atomic.Uint64 // the control node to follow next
}

// New reads what the node stored about its membership. Source must not run yet.
func New(c Config) (*Membership, error) {
	m := &Membership{Config: c, expired: make(chan struct{}, 1), duplicateChanged: make(chan struct{}, 1),
		known: make(chan struct{}), fresh: make(chan struct{}, 1)}
	if m.Ending == nil {
		m.Ending = func(error) {}
	}
	if err := m.Freshness.RestoreFile(m.Identity.Path(freshnessFile)); err != nil {
		m.Logger.Warn("the age of the view is unknown until a control node answers", "error", err)
	}
	return m, m.loadStatus()
}

// Run works until ctx ends. It returns a RemovedError once the mesh has removed the node.
func (m *Membership) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	tasks := []func(context.Context) error{m.report, m.keepCertificate, m.watchStatus, m.keepFreshness,
		m.keepSearching, m.watchForRestore}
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

// own is this node's record in a view that the node already decides by; nil: there is none.
func (m *Membership) own() *keyring.Node {
	v := m.Source.Load()
	if v == nil || m.Source.Served().Before(v.Revision) {
		return nil
	}
	return v.Keyring.Nodes[m.Identity.NodeID]
}
