package node

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/followsource"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/internal/fleet/report"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/state"
)

// followerScope returns the filter for the keys that a node may replicate, and a version that changes with
// the filter. It excludes other recipient groups and their secrets, keys that are wrapped for other nodes,
// and records that only the leader reads.
func (s *viewSource) followerScope(
	ctx context.Context, node string, at store.Revision,
) (version string, admit func(key string) bool, err error) {
	v, err := s.WaitRevision(ctx, at)
	if err != nil {
		return "", nil, err
	}

	names := v.Keyring.GroupsOf(node)
	control := slices.Contains(names, keyring.GroupControl)
	version = strings.Join(names, "\n")
	former := state.GetsFormer(v.Keyring.Nodes[node])
	if former {
		version += "\n" + state.PrefixFormer + "\n" + state.PrefixAuditLoss
	}

	return version, func(key string) bool {
		// Aggregators need these keys because they warn about lost records until they see that an owner has
		// accepted the loss.
		if strings.HasPrefix(key, state.PrefixFormer) || strings.HasPrefix(key, state.PrefixAuditLoss) {
			return former
		}
		if strings.HasPrefix(key, state.PrefixAdminSession) { // aggregators authenticate administrators' searches
			return former
		}

		if key == state.PathLostCommits || strings.HasPrefix(key, state.PrefixPastManifest) ||
			strings.HasPrefix(key, state.PrefixAuditPending) || strings.HasPrefix(key, state.PrefixReceipt) ||
			strings.HasPrefix(key, state.PrefixOperation) || strings.HasPrefix(key, state.PrefixActivity) {
			return false
		}

		if name, ok := strings.CutPrefix(key, state.PrefixRecipientGroup); ok {
			return slices.Contains(names, name)
		}
		if strings.HasPrefix(key, state.PrefixWrap) {
			path, ok := state.ParseWrapPath(key)
			return ok && (control || path.Covers(node)) && slices.Contains(names, path.Group)
		}
		if secret, ok := strings.CutPrefix(key, state.PrefixSecret); ok {
			i := strings.LastIndexByte(secret, '/') // group names may contain slashes, but secret names may not
			return i > 0 && slices.Contains(names, secret[:i])
		}
		return true
	}, nil
}

// mayFollow returns an error if a node must not replicate the state: it is not trusted, it has expired and
// must recover first, or it lacks a feature in use and would misread the state.
func (s *viewSource) mayFollow(node string) error {
	v := s.Load()
	if v == nil {
		return fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	n := v.Keyring.Nodes[node]
	if n == nil || !n.Trusted() || n.State == keyring.NodeExpired {
		return fault.New(fault.Denied, "node %s may not replicate the state", node)
	}
	return provision.CheckNodeFeatures(v, n.Features)
}

// mayBeFollowed returns an error if this node's followers should switch to another control node. They would
// miss revocations while this node's disk is hung or the leader cannot reach this node. The leader is exempt,
// because it has every commit and may be the only control node.
//
// Followers must also disconnect and search for the restored mesh once a restore has replaced this node's
// history.
func (c *controlRole) mayBeFollowed() error {
	st := c.views.StatusOverride()
	if st != nil && st.Reason == report.ReasonRestored && st.Epoch >= c.views.Revision().Epoch {
		return fault.New(fault.Unavailable, "follow another control node: %s", st.Reason)
	}

	if err := cmp.Or(c.disks.trouble(), c.checkReplication()); err != nil && !c.leads() {
		return fault.New(fault.Unavailable, "follow another control node: %w", err)
	}
	return c.engine.rewinds.holdsFollowers()
}

// checkReplication returns an error if the leader responds to this node's reports but the leader's Raft
// messages do not arrive. In that case, the mesh commits changes that this node does not see.
func (c *controlRole) checkReplication() error {
	sinceAnswer := time.Since(c.leader.membership.LastAnswer())
	if c.engine.raft == nil || sinceAnswer > membership.AnswerWithin {
		return nil
	}

	sinceContact := c.engine.raft.State().LastContact
	if sinceContact < 0 { // no contact yet
		sinceContact = c.env.Now().Sub(c.started)
	}
	if sinceContact-sinceAnswer > membership.AnswerWithin {
		return fault.New(fault.Unavailable, "the leader cannot reach this node at %s", c.addresses.Mesh)
	}
	return nil
}

// catchUpDir holds a temporary copy of the state while a control node receives no commits from its engine.
//
// The control node takes only revocations from this copy, because the copy lacks records that a leader needs.
const catchUpDir = "catch-up"

// catchUpOnRevocations keeps a control node from admitting revoked users and administrators while it is cut
// off from the leader or from etcd. Raft replicates only from the leader, so the node fetches the state from
// any control node that has it, as a proxy would.
func (c *controlRole) catchUpOnRevocations(ctx context.Context) error {
	dir := filepath.Join(c.config.DataDir, catchUpDir)
	_ = os.RemoveAll(dir) // clean up after a crash; if this fails, the copy is reused

	for c.leader.sources.Find(ctx, c.views.Revision, c.missesCommits) {
		if err := c.followUntilCurrent(ctx, dir); err != nil {
			c.quiet.Warn("cannot fetch revocations from another control node", "error", err)
		}
		_ = os.RemoveAll(dir)
	}
	return nil
}

// missesCommits reports whether the mesh may have commits that this node's view lacks.
func (c *controlRole) missesCommits() bool {
	age, known := c.views.freshness.Age()
	return c.views.Load() != nil && !c.leads() && (!known || age >= followsource.StaleAfter)
}

func (c *controlRole) followUntilCurrent(ctx context.Context, dir string) error {
	copied, err := replica.Open(replica.Config{
		Dir: dir, Seal: c.id.Sealer, MeshID: c.id.MeshID, Dial: c.leader.sources.Dial,
		Logger: c.quiet, Now: c.env.Now,
	})
	if err != nil {
		return err
	}

	ctx, stop := context.WithCancel(ctx)
	tasks, ctx := errgroup.WithContext(ctx)
	tasks.Go(func() error { return copied.Run(ctx) })
	tasks.Go(func() error { return c.leader.sources.Run(ctx, copied.Revision) })
	tasks.Go(func() error { return state.NewSource(copied, c.quiet, c.views.AdoptRevocations).Run(ctx) })

	for range wait.Ticks(ctx, time.Second) {
		if !c.missesCommits() {
			break
		}
	}
	stop()
	return tasks.Wait()
}
