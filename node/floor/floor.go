// Package floor keeps a node from starting in a mesh that still has nodes older than feature.Floor. This
// release has no code for such peers, so running beside them could let a revoked user in.
//
// The check writes nothing, so the previous program can start again on the same data directory. It ends for
// good once a leader has excluded older nodes with feature.Baseline. See docs/decisions/0051.
package floor

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// answerWithin limits each read of the state, from the node's engine or from the control nodes.
	answerWithin = 10 * time.Second
	// probeWithin is shorter, because nodes that start together do not answer each other yet.
	probeWithin = 3 * time.Second
	// maxNamed limits how many nodes the error names.
	maxNamed = 20
)

// Check describes a node that is about to start. All fields except AllStopped are required.
type Check struct {
	Identity *identity.Identity
	State    store.Reader // the node's own copy, which may be empty
	Dialer   *peer.Dialer
	Logger   *slog.Logger
	// AllStopped says that the old nodes have been stopped, and will start again only with this release.
	AllStopped bool
}

// Run returns an Invalid error if the mesh has nodes below the floor. If neither the node nor any control
// node can tell, it waits, because the node could not serve without a state anyway.
func (c Check) Run(ctx context.Context) error {
	if !feature.BelowFloor(c.Identity.FeaturesInUse()) {
		return nil
	}

	for {
		old, err := c.readOwn(ctx)
		hasState := err == nil
		if hasState && (len(old) == 0 || c.AllStopped) {
			return c.checkStopped(ctx, old)
		}

		// The old nodes may have been upgraded or deleted while this node was stopped.
		switch current, ok := c.askControlNodes(ctx); {
		case ok && c.AllStopped:
			return c.checkStopped(ctx, current)
		case ok:
			return refusal(current, hasState)
		case hasState && ctx.Err() == nil:
			return refusal(old, hasState)
		}

		c.Logger.Info("waiting for the state, to check the releases of the other nodes", "error", err)
		if err := wait.Sleep(ctx, time.Second); err != nil {
			return err
		}
	}
}

// checkStopped returns an Invalid error if one of the old control nodes answers with its old program. This
// node could become their leader, and would then quarantine every old node.
func (c Check) checkStopped(ctx context.Context, old []*keyring.Node) error {
	ctx, cancel := context.WithTimeout(ctx, probeWithin)
	defer cancel()

	var probes errgroup.Group
	for _, n := range old {
		if !n.HasRole(keyring.RoleControl) {
			continue
		}
		probes.Go(func() error {
			status, err := c.membership(ctx, n.ID, n.Addresses.Mesh)
			if err != nil || len(status.GetFeaturesInUse()) > 0 {
				return nil
			}
			return fault.New(fault.Invalid, "--all-nodes-stopped: control node %s is still running an older "+
				"release: stop every node of the mesh first. This node has not started", n.Name)
		})
	}
	return probes.Wait()
}

func (c Check) readOwn(ctx context.Context) (old []*keyring.Node, err error) {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()

	entries, at, err := c.State.List(ctx, "")
	if err != nil {
		return nil, err
	}
	return c.oldNodes(entries, at)
}

// askControlNodes returns the old nodes according to the first control node that answers.
func (c Check) askControlNodes(ctx context.Context) (old []*keyring.Node, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()

	controls := c.Identity.ControlNodes()
	answers := make(chan []*keyring.Node, len(controls))
	var asking errgroup.Group
	for _, control := range controls {
		if control.NodeID == c.Identity.NodeID {
			continue
		}
		asking.Go(func() error {
			old, err := c.ask(ctx, control)
			if err == nil {
				answers <- old
				cancel()
			}
			return err
		})
	}

	err := asking.Wait()
	close(answers)
	if old, ok = <-answers; !ok && err != nil {
		c.Logger.Info("no control node has said which releases the other nodes run", "error", err)
	}
	return old, ok
}

func (c Check) ask(ctx context.Context, control leaderclient.ControlNode) (old []*keyring.Node, err error) {
	// A mesh that excludes old nodes sends no state to a node whose own record is still old. A removed node gets
	// none either, and must start in order to report its removal.
	status, err := c.membership(ctx, control.NodeID, control.Address)
	removed := status.GetState() == iapmeshv1.NodeState_NODE_STATE_LEFT ||
		status.GetState() == iapmeshv1.NodeState_NODE_STATE_REVOKED
	if err == nil && (removed || !feature.BelowFloor(status.GetFeaturesInUse())) {
		return nil, nil
	}

	client := &leaderclient.Client{Dialer: c.Dialer}
	defer client.Close()
	mesh, err := client.Node(control)
	if err != nil {
		return nil, err
	}

	whole, err := replica.Fetch(ctx, mesh, c.Identity.MeshID)
	if err != nil {
		return nil, fmt.Errorf("read the state from %s: %w", control.Address, err)
	}
	return c.oldNodes(whole.Entries, whole.Revision)
}

// membership asks a control node for this node's status. The response lists no features in use only if the
// control node runs release 0.8 or earlier.
func (c Check) membership(
	ctx context.Context, id, address string,
) (*iapmeshv1.MembershipStatusResponse, error) {
	conn, err := c.Dialer.Dial(ctx, peer.ProtoJoin, id, address)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()

	return enroll.MembershipStatus(ctx, conn, c.Identity.NodeID, c.Identity.NodeKey())
}

// oldNodes returns the other nodes below the floor that could serve. An absent node cannot: it does not
// serve from its old view, and is quarantined when it returns.
func (c Check) oldNodes(entries []store.Entry, at store.Revision) (old []*keyring.Node, err error) {
	v, _ := state.Build(entries, at) // only the records of nodes matter, and an old format fails in others
	if v == nil || v.Keyring.Mesh.ID == "" {
		return nil, fault.New(fault.Unavailable, "the state has no mesh yet")
	}
	if !feature.BelowFloor(v.FeaturesInUse()) {
		return nil, nil
	}

	for _, n := range v.Keyring.TrustedNodes() {
		if n.ID != c.Identity.NodeID && feature.BelowFloor(n.Features) && !v.Keyring.Absent(n) {
			old = append(old, n)
		}
	}
	return old, nil
}

// refusal returns the error that names the old nodes, or nil if there are none. hasRun is false for a node
// that has only joined.
func refusal(old []*keyring.Node, hasRun bool) error {
	if len(old) == 0 {
		return nil
	}

	var names []string
	for _, n := range old {
		names = append(names, n.Name)
	}
	slices.Sort(names)

	outcome := "This node has not started, and its previous program can still use the data directory."
	if !hasRun {
		outcome = fmt.Sprintf("This node has not started. If it has just joined, the mesh undoes the join after "+
			"%s, so do not delete the node, but empty its data directory before you try again.",
			phrase.Duration(keyring.UnconfirmedAfter))
	}

	return fault.New(fault.Invalid, `this release cannot run beside nodes older than %[1]s, and the mesh has `+
		`these: %[2]s
%[3]s
Do one of these (see docs/upgrading.md):
  - Upgrade every node to %[1]s first, and then to this release.
  - Stop all nodes, install this release on all, and start the control nodes with: `+
		`iapmesh run --config FILE --all-nodes-stopped
  - Delete those nodes, but only if they are no longer in use: iapmesh delete node NAME`,
		feature.Floor, phrase.Some(names, maxNamed), outcome)
}
