// Package catchup keeps a control node from admitting revoked users and administrators while it is cut off
// from the leader or from etcd. Raft replicates only from the leader, so the node copies the state from any
// control node that has it, as a proxy would. See docs/decisions/0144.
//
// The node itself takes only revocations and access rules from the copy, because the copy lacks records that
// a leader needs. Its followers need none of those records, and receive the copy for as long as it is ahead
// of the engine.
//
// The copy stays on disk until the engine has reached its revision, so neither a restart nor a recovery
// forgets a revocation that the node has enforced.
package catchup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/cluster/followsource"
	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Dir is the directory of the copy, within the data directory.
const Dir = "catch-up"

// Config configures a Copy. All fields are required.
type Config struct {
	DataDir  string
	Identity *identity.Identity
	Engine   store.Reader
	Views    *state.Source    // the views of Engine
	Adopted  *state.Freshness // tracks the age of the rules that Views adopts from the copy
	Sources  *followsource.Selector
	// MissesCommits reports whether the mesh may have commits that Engine lacks.
	MissesCommits func() bool
	Logger        *slog.Logger
	Now           func() time.Time
}

// Copy is a control node's temporary copy of the state.
type Copy struct {
	cfg  Config
	kept store.Revision // the revision of the closed copy on disk, or zero; owned by Run

	mu      sync.Mutex
	current *fetch         // nil while there is no copy
	reached store.Revision // the latest revision of any closed copy
	changed chan struct{}  // closed and replaced when current or its view changes
}

// fetch is one opening of the copy on disk.
type fetch struct {
	*replica.Replica
	views     *state.Source
	freshness *state.Freshness
}

// Open enforces the revocations in the copy that an earlier process has left. It must be called before Views
// runs.
func Open(ctx context.Context, cfg Config) (*Copy, error) {
	entries, at, err := Read(ctx, cfg.DataDir, cfg.Identity, cfg.Logger)
	if err != nil {
		return nil, err
	}

	c := &Copy{cfg: cfg, kept: at, changed: make(chan struct{})}
	if !at.IsZero() {
		view, _ := state.Build(entries, at) // AdoptRevocations checks the view's Problem
		cfg.Views.AdoptRevocations(view)
	}
	return c, nil
}

// Read returns the copy in the data directory of a node that is not running. The revision is zero if there is
// no copy.
func Read(
	ctx context.Context, dataDir string, id *identity.Identity, logger *slog.Logger,
) (entries []store.Entry, at store.Revision, err error) {
	dir := filepath.Join(dataDir, Dir)
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return nil, at, nil
	}

	r, err := replica.Open(replica.Config{Dir: dir, Seal: id.Sealer, MeshID: id.MeshID, Logger: logger,
		Dial: func(context.Context) (iapmeshv1.MeshServiceClient, string, error) {
			return nil, "", errors.ErrUnsupported // the replica is never run
		}})
	if err != nil {
		return nil, at, fmt.Errorf("read the revocations that this node fetched while it was cut off: %w. "+
			"To continue without them, delete that directory", err)
	}

	if !r.Revision().IsZero() {
		entries, at, err = r.List(ctx, "")
	}
	return entries, at, errors.Join(err, r.Close())
}

// Run maintains the copy until ctx is done. Views must have a view.
func (c *Copy) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		if !c.cfg.Views.Revision().Before(c.kept) {
			if err := os.RemoveAll(filepath.Join(c.cfg.DataDir, Dir)); err != nil {
				c.cfg.Logger.Warn("cannot delete the outdated copy of the state", "error", err)
			}
			c.kept = store.Revision{}

			if !c.cfg.Sources.Find(ctx, c.cfg.Views.Revision, c.cfg.MissesCommits) {
				return nil
			}
		}

		if err := c.followUntilCurrent(ctx); err != nil {
			c.cfg.Logger.Warn("cannot fetch revocations from another control node", "error", err)
			_ = wait.Sleep(ctx, followsource.StaleAfter)
		}
	}
	return nil
}

// followUntilCurrent keeps the copy up to date until the engine has caught up with it and receives commits.
func (c *Copy) followUntilCurrent(ctx context.Context) error {
	f, err := c.open()
	if err != nil {
		return err
	}
	c.replace(f)
	defer c.replace(nil)

	ctx, stop := context.WithCancel(ctx)
	tasks, ctx := errgroup.WithContext(ctx)
	tasks.Go(func() error { return f.Run(ctx) })
	tasks.Go(func() error { return c.cfg.Sources.Run(ctx, f.Revision) })
	tasks.Go(func() error { return f.views.Run(ctx) })

	for range wait.Ticks(ctx, time.Second) {
		c.updateRules(f.views.Load())
		if !c.cfg.MissesCommits() && !c.Ahead() {
			break
		}
	}
	stop()

	err = tasks.Wait()
	c.updateRules(nil)
	c.kept = f.Revision()
	return err
}

// updateRules authorizes users by a view of the copy, which may be nil, while the engine misses commits. An
// engine that is current takes precedence even if the copy is ahead, as it is after etcd has lost commits.
func (c *Copy) updateRules(v *state.View) {
	if !c.cfg.MissesCommits() {
		c.cfg.Views.DropRules()
	} else if v != nil {
		c.cfg.Views.AdoptRules(v)
	}
}

func (c *Copy) open() (_ *fetch, err error) {
	f := &fetch{}
	f.Replica, err = replica.Open(replica.Config{
		Dir: filepath.Join(c.cfg.DataDir, Dir), Seal: c.cfg.Identity.Sealer, MeshID: c.cfg.Identity.MeshID,
		Dial: c.cfg.Sources.Dial, Logger: c.cfg.Logger, Now: c.cfg.Now,
		OnPong: func(asked time.Time, at store.Revision, age time.Duration) {
			f.freshness.Answered(asked, at, age)
			c.cfg.Adopted.Answered(asked, at, age)
		},
	})
	if err != nil {
		return nil, err
	}

	f.views = state.NewSource(f.Replica, c.cfg.Logger, c.cfg.Views.AdoptRevocations, c.updateRules,
		func(*state.View) { c.replace(f) })
	f.freshness = state.NewFreshness(f.views, c.cfg.Now)
	return f, nil
}

// replace sets the current copy, which may be nil or unchanged, and wakes up everyone who waits for a change.
func (c *Copy) replace(f *fetch) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if f == nil && c.reached.Before(c.current.Revision()) {
		c.reached = c.current.Revision()
	}
	c.current = f

	close(c.changed)
	c.changed = make(chan struct{})
}

// load returns the current copy, or nil, and a channel that is closed after its next change.
func (c *Copy) load() (*fetch, <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.current, c.changed
}

// latest returns the latest revision that the copy has had, even if it has been deleted since.
func (c *Copy) latest() store.Revision {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.current != nil && c.reached.Before(c.current.Revision()) {
		return c.current.Revision()
	}
	return c.reached
}

// Ahead reports whether the copy is open and has commits that the engine lacks.
func (c *Copy) Ahead() bool {
	f, _ := c.load()
	return c.isAhead(f)
}

func (c *Copy) isAhead(f *fetch) bool {
	return f != nil && c.cfg.Views.Revision().Before(f.Revision())
}

// Age returns an upper bound on the age of the copy, or false if there is no copy or its age is unknown.
func (c *Copy) Age() (time.Duration, bool) {
	if f, _ := c.load(); f != nil {
		return f.freshness.Age()
	}
	return 0, false
}
