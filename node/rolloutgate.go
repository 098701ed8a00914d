package node

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/membership"
)

// rolloutVariable identifies the version of the node's deployment, such as a pod's controller-revision-hash.
// It is not a field of node.yaml, because the Helm chart also runs images that would reject a new field.
const rolloutVariable = "IAPMESH_ROLLOUT_REVISION"

const (
	rolloutCheckEvery = time.Second
	// rolloutWarnAfter leaves time for an election, and for DNS caches to learn a new pod's address.
	rolloutWarnAfter = time.Minute
	// rolloutProbeWithin is the timeout for ProbeControlNodes, which itself takes up to 4 seconds.
	rolloutProbeWithin = 6 * time.Second
)

// rolloutGate keeps a node unready until it has reached the mesh under its current rollout revision, so that
// a rolling update stops at the first node that the update has cut off. Without the gate, such a node cannot
// tell that from an outage, during which it must serve.
//
// The revision that last reached the mesh is saved, so the gate is open after an ordinary restart. Earlier
// revisions are forgotten, because a rollback can cut nodes off too. The file's second line is the mesh
// address that the node advertised.
type rolloutGate struct {
	*local
	parts
	revision   string
	moved      bool // the revision advertises a different mesh address
	views      *viewSource
	membership *membership.Membership
	control    *controlRole // nil without the control role

	reason atomic.Pointer[string] // why the gate is closed; nil once it is open
}

func newRolloutGate(c core, control *controlRole) *rolloutGate {
	getenv := c.env.Getenv
	if getenv == nil {
		getenv = os.Getenv
	}

	g := &rolloutGate{local: c.local, revision: getenv(rolloutVariable), views: c.views, control: control}
	if g.revision == "" {
		return g
	}
	g.membership = c.leader.membership

	saved, err := os.ReadFile(g.id.Path(rolloutFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		g.logger.Warn("cannot read the saved rollout revision", "error", err)
	}

	revision, address, _ := strings.Cut(string(saved), "\n")
	g.moved = address != "" && address != g.addresses.Mesh
	if revision != g.revision {
		g.reason.Store(new(noLeaderYet))
		g.addTask(stageBackground, "rollout gate", g.run)
	}
	return g
}

// trouble explains why the gate keeps the node unready, or returns "".
func (g *rolloutGate) trouble() string {
	reason := g.reason.Load()
	if reason == nil {
		return ""
	}
	return "rollout revision " + g.revision + " has not reached the mesh yet: " + *reason
}

// run opens the gate once the node has reached the mesh.
func (g *rolloutGate) run(ctx context.Context) error {
	g.logger.Info("this node is not ready until it has contacted the mesh with its new rollout revision",
		"rollout_revision", g.revision)

	var logged string
	for range wait.NowAndTicks(ctx, rolloutCheckEvery) {
		reason := g.check(ctx)
		if ctx.Err() != nil {
			break // a canceled probe proves nothing
		}
		if reason == "" {
			g.open()
			break
		}

		g.reason.Store(&reason)
		if reason != logged && g.env.Now().Sub(g.started) >= rolloutWarnAfter {
			logged = reason
			g.logger.Warn("this node is not ready, because it has not contacted the mesh with its new rollout "+
				"revision",
				"rollout_revision", g.revision, "reason", reason)
		}
	}

	<-ctx.Done()
	return nil
}

// open saves the revision before it makes the node ready, so that a ready node stays ready after a crash.
func (g *rolloutGate) open() {
	saved := g.revision + "\n" + g.addresses.Mesh
	if err := identity.WriteFile(g.id.Path(rolloutFile), []byte(saved)); err != nil {
		g.logger.Warn("could not save the rollout revision: after a restart, the node needs a leader to "+
			"become ready", "error", err)
	}

	g.reason.Store(nil)
	g.logger.Info("this node has contacted the mesh with its new rollout revision",
		"rollout_revision", g.revision)
}

const noLeaderYet = "this node has not caught up with a leader. Check what the update changed in its " +
	"network access, or roll back. To roll out a fix while the mesh has no leader, set " + rolloutVariable +
	" to an empty value"

// check returns what keeps the node from working as a member of the mesh, or "".
func (g *rolloutGate) check(ctx context.Context) string {
	k := g.views.Snapshot()
	if k == nil || time.Since(g.membership.LastAnswer()) >= membership.AnswerWithin {
		return noLeaderYet
	}
	catchingUp := g.membership.CatchingUp()

	// These causes come first, because they also keep a node from catching up.
	if reason := g.checkNewName(ctx); reason != "" {
		return reason
	}
	if reason := g.checkInbound(ctx, k); reason != "" {
		return reason
	}

	if catchingUp {
		return noLeaderYet
	}
	return ""
}

// checkInbound requires a control node to accept connections. This node counts towards the majority, so that
// one peer with a broken network cannot hold up the rollout that repairs it.
func (g *rolloutGate) checkInbound(ctx context.Context, k *keyring.Snapshot) string {
	if g.control == nil {
		return ""
	}

	reached, missed := g.askPeersToConnect(ctx, k)
	switch {
	case len(missed) > len(reached):
		return "this control node can reach the leader, but " + health.Some(missed) +
			" cannot connect to it at " + g.addresses.Mesh + ". Check its DNS record and its inbound network access"
	case len(reached) == 0 && !g.control.leads(): // a leader may be the only control node that is running
		return "no other control node has confirmed that it can connect to this node at " + g.addresses.Mesh
	}
	return ""
}

// checkNewName requires a changed address to resolve. Control nodes also find each other without DNS, so a
// mistyped name passes the other checks, but breaks gossip and the upload of audit records. A node's first
// address is not checked, because its DNS record may be created only after the node is ready.
func (g *rolloutGate) checkNewName(ctx context.Context) string {
	host, _, err := net.SplitHostPort(g.addresses.Mesh)
	if !g.moved || err != nil { // a node that dials out has no address
		return ""
	}

	lookup := g.env.LookupHost
	if lookup == nil {
		lookup = net.DefaultResolver.LookupHost
	}

	ctx, cancel := context.WithTimeout(ctx, rolloutProbeWithin)
	defer cancel()
	if found, err := lookup(ctx, host); err != nil || len(found) == 0 {
		return "this node's new name " + host + " does not resolve. Create its DNS record, or roll back"
	}
	return ""
}

// askPeersToConnect asks the other control nodes to connect to this node. It returns the names of the nodes
// that succeeded and of the nodes that failed, and omits the nodes that do not respond.
func (g *rolloutGate) askPeersToConnect(ctx context.Context, k *keyring.Snapshot) (reached, missed []string) {
	ctx, cancel := context.WithTimeout(ctx, rolloutProbeWithin)
	defer cancel()

	var mu sync.Mutex
	var calls sync.WaitGroup
	for _, n := range k.ControlNodes() {
		if n.ID == g.id.NodeID {
			continue
		}

		calls.Go(func() {
			resp, err := g.control.askWitness(ctx, n)

			mu.Lock()
			defer mu.Unlock()
			switch {
			case slices.Contains(resp.GetReached(), g.id.NodeID):
				reached = append(reached, n.Name)
			case err == nil:
				missed = append(missed, n.Name)
			}
		})
	}
	calls.Wait()

	slices.Sort(missed)
	return reached, missed
}
