package node

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/cluster/followsource"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/catchup"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/state"
)

// followerScope returns the filter for the keys that a node may replicate, and a version that changes with
// the filter. It excludes other recipient groups and their secrets, keys that are wrapped for other nodes,
// and records that only the leader reads.
func followerScope(v *state.View, node string) (version string, admit func(key string) bool) {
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
	}
}

// mayFollow returns an error if a node must not replicate the state: it is not trusted, it has expired and
// must recover first, or it lacks a feature in use and would misread the state. An expired control node may
// follow, as it may in Raft: behind a cut link, it cannot report, and expires although it is serving users.
func (s *viewSource) mayFollow(node string) error {
	v := s.Load()
	if v == nil {
		return fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	n := v.Keyring.Nodes[node]
	if n == nil || !n.Trusted() || n.State == keyring.NodeExpired && !n.HasRole(keyring.RoleControl) {
		return fault.New(fault.Denied, "node %s may not replicate the state", node)
	}
	return provision.CheckNodeFeatures(v, n.Features)
}

// mayBeFollowed returns an error if this node's followers should switch to another control node. They would
// miss revocations while this node's disk is hung, or while the leader cannot reach this node and no other
// control node supplies them. The leader is exempt, because it has every commit and may be the only control
// node.
//
// Followers must also disconnect and search for the restored mesh once a restore has replaced this node's
// history.
func (c *controlRole) mayBeFollowed() error {
	st := c.views.StatusOverride()
	if st != nil && st.Reason == report.ReasonRestored && st.Epoch >= c.views.Revision().Epoch {
		return fault.New(fault.Unavailable, "follow another control node: %s", st.Reason)
	}

	err := c.disks.trouble()
	if err == nil && !c.catchUp.Ahead() {
		err = c.checkReplication()
	}
	if err != nil && !c.leads() {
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

// openCatchUp opens the copy of the state that this node uses while it is cut off from the leader or etcd.
func (c *controlRole) openCatchUp(ctx context.Context) (err error) {
	c.catchUp, err = catchup.Open(ctx, catchup.Config{
		DataDir: c.config.DataDir, Identity: c.id, Engine: c.engine.store, Views: c.views.Source,
		Sources: c.leader.sources, MissesCommits: c.missesCommits, Logger: c.quiet, Now: c.env.Now,
		Adopted: c.views.adopted,
	})
	if err != nil {
		return err
	}

	c.addTask(stageBackground, "revocations from other control nodes", c.views.afterFirstView(c.catchUp.Run))
	return nil
}

// missesCommits reports whether the mesh may have commits that this node's view lacks.
func (c *controlRole) missesCommits() bool {
	age, known := c.views.freshness.Age()
	return c.views.Load() != nil && !c.leads() && (!known || age >= followsource.StaleAfter)
}

// streamedAge returns an upper bound on the age of the state that this node's followers receive.
func (c *controlRole) streamedAge() (time.Duration, bool) {
	age, known := c.views.freshness.Age()
	if copied, ok := c.catchUp.Age(); ok && (!known || copied < age) {
		return copied, true
	}
	return age, known
}

// streamedScope returns a follower's scope at a revision of the engine or of the catch-up copy.
func (c *controlRole) streamedScope(
	ctx context.Context, node string, at store.Revision,
) (version string, admit func(key string) bool, err error) {
	v, relayed, err := c.catchUp.WaitRevision(ctx, at)
	if err != nil {
		return "", nil, err
	}

	version, admit = followerScope(v, node)
	// A copy from release 0.8 lacks the writes that have another recipient. With a different version, the
	// follower receives the full state again once it follows an engine.
	if relayed {
		version += "\nrelayed"
	}
	return version, admit, nil
}

// isControl reports whether a node has the control role.
func (s *viewSource) isControl(node string) bool {
	v := s.Load()
	return v != nil && v.Keyring.Nodes[node] != nil && v.Keyring.Nodes[node].HasRole(keyring.RoleControl)
}
