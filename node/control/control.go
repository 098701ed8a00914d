// Package control is what the leader does. control.go puts its services together, leader.go lists the tasks
// that it runs by itself, api.go lists what administrators can ask, and mesh.go what nodes can ask. The
// work is in the packages below: txn writes the state, rollout knows which node serves which revision,
// secrets keeps the mesh's own keys, provision admits and revokes, and restore brings a snapshot back. The
// rules are in package keyring.
//
// Only the leader writes, fenced by its term. A refused request writes nothing. Each record that a decision
// has read guards the commit, so what was decided on an old state is decided again.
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
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/userids"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Config is what a Controller needs.
type Config struct {
	txn.Config
	// When this process was started, as it reports; zero: every process may speak in this node's name.
	Started time.Time
	Address string         // where others reach this node's mesh port; empty: as its record says
	Secrets seal.Member    // opens, as this node, the recipient groups that it is a member of
	Voters  rollout.Voters // nil: the engine has none, and Engine says how it is
	Engine  func(context.Context) *iapmeshv1.EngineStatus
	// Nil: the engine begins no later epoch, and no snapshot is restored into it.
	Epochs restore.Epochs
	// Reads the token of a session that is to be ended; nil: no token proves anything.
	Session provision.ReadToken
	// Asks an identity provider whether users can sign in, at hosts with their ports, and returns what stands in
	// the way; nil: nobody asks.
	CheckProvider func(ctx context.Context, p *resource.IdentityProvider, hosts []string) []string
	// Fetches the keys of a service's platforms, and returns what went wrong; nil: nobody does.
	CheckService func(ctx context.Context, s *resource.Service) []string
	// See provision.Config.
	CheckCopies func(context.Context, provision.Departure) error
	Registerer  prometheus.Registerer // nil: no metrics
	Random      io.Reader             // default crypto/rand

	PromoteAfter time.Duration // how long a control candidate must have been steady; default 10 s
	Tick         time.Duration // how often the leader looks; default 1 s
	// Records that one node may add by the denials that it reports, for one restore and to one leader; default
	// 100,000.
	MaxRestoredDenials int
}

// Controller answers requests while its node leads; on other nodes it refuses with Unavailable.
type Controller struct {
	iapmeshv1.UnimplementedControlServiceServer
	iapmeshv1.UnimplementedHistoryServiceServer

	*rollout.Tracker
	Secrets   *secrets.Service
	Provision *provision.Service
	Restores  *restore.Service
	// KnownUsers lists who has signed in lately, so that apply can warn of misspelt names; nil: nobody.
	KnownUsers func(context.Context) ([]identity.Identity, error)
	// DeviceCertificate receives each unverified NodeReport.device_certificate. It may be nil.
	DeviceCertificate func(der []byte)

	checkProvider func(context.Context, *resource.IdentityProvider, []string) []string
	checkService  func(context.Context, *resource.Service) []string
	ids           *userids.Checker
	promoteAfter  time.Duration
	address       string
	calls         ratelimit.Buckets[nodeCall] // how often each node has called
	// Node → the term in which it has reported a missing commit; leader's loop only.
	reportedMissing map[string]store.Term
	lostJoinTerm    atomic.Uint64 // the last term in which a node without a record has raised that warning

	// These are taken in this order, and before the write lock.
	nonOwnerChange turn // held for the whole change or dry run of an editor or viewer
	configChange   turn // keeps other changes to the configuration from committing; see applyRun

	voting      sync.Mutex           // held while the members of the engine are changed
	stableSince map[string]time.Time // control node → since when it keeps up; guarded by voting
}

// New makes a Controller.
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
		Tracker: tracker, Secrets: keys, nonOwnerChange: make(turn, 1), configChange: make(turn, 1),
		Restores: restore.New(tracker, keys,
			restore.Config{Epochs: cfg.Epochs, MaxRestoredDenials: cfg.MaxRestoredDenials}),
		checkProvider: cfg.CheckProvider, checkService: cfg.CheckService, promoteAfter: cfg.PromoteAfter,
		stableSince: map[string]time.Time{}, reportedMissing: map[string]store.Term{}, address: cfg.Address,
	}
	c.Provision = provision.New(tracker, keys, provision.Config{Session: cfg.Session,
		Registerer: cfg.Registerer, KnownUsers: c.knownUsers, CheckCopies: cfg.CheckCopies})
	c.ids = userids.New(cfg.Store, func(ctx context.Context, accounts ...string) ([]identity.Identity, error) {
		return c.Provision.RelatedUsers(ctx, accounts...) // it is replaced after New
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

// Run seeks leadership and leads, until ctx ends.
func (c *Controller) Run(ctx context.Context) error {
	if c.Voters != nil { // the engine elects none that the mesh has removed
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
		c.Lead(term, cancel)
		defer c.Processes.PromptAll() // the answer to their reports names the next leader
		defer c.Lead(0, nil)
		return c.loop(ctx)
	})
}
