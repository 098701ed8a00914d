// Package control implements the leader of the control plane. control.go wires up its services, leader.go
// lists its background tasks, api.go registers the admin API, and mesh.go serves the API for nodes.
//
// Most of the work is done in subpackages: txn writes the state, rollout tracks which node serves which
// revision, secrets manages the mesh's internal keys, provision admits and revokes nodes, and restore
// restores snapshots. The rules are in package keyring.
//
// Only the leader writes, and its writes are fenced by its term. A rejected request writes nothing. Every
// record that a decision reads becomes a guard on its commit, so a decision based on stale state is retried.
package control

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/review/userids"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Config configures a Controller.
type Config struct {
	txn.Config
	// Started is the start time that this process sends in its reports. If zero, any process may report as this
	// node.
	Started time.Time
	Address string         // advertised address of the mesh port; defaults to the node's record
	Secrets seal.Member    // opens the recipient groups that this node belongs to
	Voters  rollout.Voters // nil if the storage engine has no voters; Engine then reports its status
	Engine  func(context.Context) *iapmeshv1.EngineStatus
	// Epochs advances the storage engine's epoch. If nil, snapshots cannot be restored into the engine.
	Epochs restore.Epochs
	// Session reads the token of a session that is being ended. If nil, no token is accepted as proof.
	Session provision.ReadToken
	// CheckProvider probes an identity provider and returns the problems that would prevent users from signing
	// in at hosts, which may include ports. If nil, providers are not checked.
	CheckProvider func(ctx context.Context, p *resource.IdentityProvider, hosts []string) []string
	// CheckService fetches the keys of a service's platforms and returns any problems. If nil, services are not
	// checked.
	CheckService func(ctx context.Context, s *resource.Service) []string
	// CheckCopies is passed on to provision.Config.CheckCopies.
	CheckCopies func(context.Context, provision.Departure) error
	Registerer  prometheus.Registerer // if nil, metrics are not registered
	Random      io.Reader             // defaults to crypto/rand

	PromoteAfter time.Duration // how long a control node must be healthy before it can vote; default 10s
	Tick         time.Duration // interval at which the leader runs its tasks; default 1s
	// MaxRestoredDenials limits how many records one node may add by reporting denials, per restore and per
	// leader. The default is 100,000.
	MaxRestoredDenials int
}

// Controller serves requests while its node is the leader. On other nodes, it rejects them with Unavailable.
type Controller struct {
	iapmeshv1.UnimplementedControlServiceServer
	iapmeshv1.UnimplementedHistoryServiceServer

	*rollout.Tracker
	Secrets   *secrets.Service
	Provision *provision.Service
	Restores  *restore.Service
	// KnownUsers lists the users who have signed in recently, so that Apply can warn about misspelled names. It
	// may be nil.
	KnownUsers func(context.Context) ([]identity.Identity, error)
	// DeviceCertificate receives each unverified NodeReport.device_certificate. It may be nil.
	DeviceCertificate func(der []byte)
	// ACME tells ListCertificates which certificates are being obtained. It may be nil.
	ACME acmeManager

	checkProvider func(context.Context, *resource.IdentityProvider, []string) []string
	checkService  func(context.Context, *resource.Service) []string
	ids           *userids.Checker
	promoteAfter  time.Duration
	address       string
	calls         ratelimit.Buckets[nodeCall] // rate limiters by node and call
	// reportedMissing maps each node to the term in which it reported a missing commit. Only the leader loop
	// accesses it.
	reportedMissing map[string]store.Term
	// lostJoinTerm is the last term in which an unknown node triggered the warning about lost commits.
	lostJoinTerm atomic.Uint64

	// These locks are acquired in this order, and before the write lock.
	nonOwnerChange ctxMutex // held throughout an editor's or viewer's change or dry run
	configChange   ctxMutex // blocks other configuration commits; see applyRun

	voting      sync.Mutex           // held while changing the storage engine's membership
	stableSince map[string]time.Time // when each control node became healthy; guarded by voting
}

// New returns a Controller. Call Run to start it.
func New(cfg Config) *Controller {
	fallback.Clock(&cfg.Now)
	if cfg.Random == nil {
		cfg.Random = rand.Reader
	}
	cfg.PromoteAfter = cmp.Or(cfg.PromoteAfter, 10*time.Second)
	cfg.Tick = cmp.Or(cfg.Tick, time.Second)

	tracker := rollout.New(txn.New(cfg.Config), rollout.Config{Started: cfg.Started, Tick: cfg.Tick,
		Registerer: cfg.Registerer, Voters: cfg.Voters, Engine: cfg.Engine})
	keys := secrets.New(tracker, cfg.Secrets, cfg.Random)
	c := &Controller{
		Tracker: tracker, Secrets: keys, nonOwnerChange: make(ctxMutex, 1), configChange: make(ctxMutex, 1),
		Restores: restore.New(tracker, keys,
			restore.Config{Epochs: cfg.Epochs, MaxRestoredDenials: cfg.MaxRestoredDenials}),
		checkProvider: cfg.CheckProvider, checkService: cfg.CheckService, promoteAfter: cfg.PromoteAfter,
		stableSince: map[string]time.Time{}, reportedMissing: map[string]store.Term{}, address: cfg.Address,
	}

	c.Provision = provision.New(tracker, keys, provision.Config{Session: cfg.Session,
		Registerer: cfg.Registerer, KnownUsers: c.knownUsers, CheckCopies: cfg.CheckCopies})
	c.ids = userids.New(cfg.Store, func(ctx context.Context, accounts ...string) ([]identity.Identity, error) {
		return c.Provision.RelatedUsers(ctx, accounts...) // a closure, because RelatedUsers is replaced after New
	})

	tracker.AddWarningSources(c.userIDWarnings, rollout.WithView(c.Provision.SilenceWarnings))
	tracker.Leaving = c.Provision.ExplainLeaving
	return c
}

// knownUsers calls KnownUsers, which is set after New.
func (c *Controller) knownUsers(ctx context.Context) ([]identity.Identity, error) {
	if c.KnownUsers == nil {
		return nil, nil
	}
	return c.KnownUsers(ctx)
}

// Run campaigns for leadership and performs the leader's tasks while elected, until ctx is canceled.
func (c *Controller) Run(ctx context.Context) error {
	if c.Voters != nil { // an engine with voters never elects a removed node
		return c.run(ctx)
	}

	for {
		if _, err := c.Source.Wait(ctx, c.mayLead); err != nil {
			return ctx.Err()
		}

		leading, stop := context.WithCancel(ctx)
		go func() {
			defer stop()
			_, _ = c.Source.Wait(leading, func(v *state.View) bool { return !c.mayLead(v) })
		}()

		err := c.run(leading)
		stop()
		if ctx.Err() != nil || !errors.Is(err, context.Canceled) {
			return err
		}
	}
}

// mayLead reports whether the mesh trusts this node as a control node.
func (c *Controller) mayLead(v *state.View) bool {
	n := v.Keyring.Nodes[c.NodeID]
	return n != nil && n.Trusted() && n.State != keyring.NodeEnrolled && n.HasRole(keyring.RoleControl)
}

func (c *Controller) run(ctx context.Context) error {
	return c.Store.RunAsLeader(ctx, func(ctx context.Context, term store.Term) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		c.Logger.Info("leadership acquired", "term", uint64(term))
		defer c.Logger.Info("leadership ended", "term", uint64(term))

		c.Lead(term, cancel)
		defer c.Processes.PromptAll() // prompt all nodes to report, so that the responses tell them the next leader
		defer c.Lead(0, nil)
		return c.loop(ctx)
	})
}
