package rollout

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Reached reports whether the leader has recently been in contact with the voter. Only then can the voter
// receive changes and vote.
func (v Voter) Reached() bool { return v.Silence <= keyring.LiveWithin }

// Voters lets the leader list, add and remove the voting members of a storage engine. It is nil with an
// external engine.
type Voters interface {
	Servers(ctx context.Context) ([]Voter, error)
	AddNonvoter(ctx context.Context, id, address string) error
	AddVoter(ctx context.Context, id, address string) error
	DemoteVoter(ctx context.Context, id string) error
	RemoveServer(ctx context.Context, id string) error
	TransferLeadershipTo(ctx context.Context, id, address string) error
}

// Voter is a member of the storage engine's consensus group.
type Voter struct {
	ID, Address string
	Voter       bool
	Silence     time.Duration // time since the member last responded to the leader
}

// maxStatusObjects limits the total size in bytes of the warning objects in a status. By default, gRPC
// clients accept 4 MiB.
const maxStatusObjects = 1 << 20

// Status returns the leader's status of the mesh, including every node that has ever joined.
func (t *Tracker) Status(ctx context.Context) (*iapmeshv1.Status, error) {
	return t.StatusFor(ctx, nil)
}

// StatusFor is like Status, but lists only the nodes that req selects. req may be nil.
func (t *Tracker) StatusFor(ctx context.Context, req *iapmeshv1.GetStatusRequest) (*iapmeshv1.Status, error) {
	c, out, err := t.unmergedStatus(ctx, req)
	if err != nil {
		return nil, err
	}
	out.Warnings = c.mergeWarnings(out.Warnings, req)
	warn.Limit(maxStatusObjects, out.Warnings)
	return out, nil
}

// NodeStatus returns the status of a single node, as Status would list it.
func (t *Tracker) NodeStatus(ctx context.Context, n *keyring.Node) (*iapmeshv1.NodeStatus, error) {
	c, err := t.newCensus(ctx)
	if err != nil {
		return nil, err
	}
	return c.statusOf(n), nil
}

func (t *Tracker) newCensus(ctx context.Context) (*census, error) {
	term, err := t.RequireLeader()
	if err != nil {
		return nil, err
	}

	c := &census{Tracker: t, term: uint64(term), members: map[string]Voter{}}
	if c.view, err = t.View(); err != nil {
		return nil, err
	}
	c.gossip = t.newWitnesses(c.view)

	if t.Voters != nil {
		servers, err := t.Voters.Servers(ctx)
		if err != nil {
			return nil, err
		}
		for _, s := range servers {
			c.members[s.ID] = s
		}
	}

	_, since := t.Leading()
	c.newLeader = t.Now().Sub(since) <= keyring.LiveWithin
	c.present = c.view.Keyring.CountTrusted()
	for _, n := range c.view.Keyring.DistrustedNodes() {
		if !n.State.Final() {
			c.present++
		}
	}

	return c, nil
}

// unmergedStatus returns the status before warnings are merged, so each affected node has its own warning.
func (t *Tracker) unmergedStatus(
	ctx context.Context, req *iapmeshv1.GetStatusRequest,
) (*census, *iapmeshv1.Status, error) {
	c, err := t.newCensus(ctx)
	if err != nil {
		return nil, nil, err
	}

	v := c.view
	out := &iapmeshv1.Status{
		MeshId: v.Keyring.Mesh.ID, TrustDomain: v.Keyring.Mesh.TrustDomain, Leader: t.NodeID, Term: c.term,
		Revision: state.RevisionProto(v.Revision), AnsweredBy: t.NodeID, At: timestamppb.New(t.Now()),
		ManifestDigest: v.Config.Digest[:], Compatibility: t.compatibility(v),
	}
	out.Warnings = t.Warnings(ctx, v)

	out.Engine = c.raftStatus()
	if t.Voters == nil && t.engine != nil {
		out.Engine = t.engine(ctx)
	}

	c.addNodes(out, req)
	health.AddOutages(out, c.newLeader)
	out.Warnings = t.withoutLeavingProxies(v, out.Warnings)
	c.gossip.noteUndecided(out.Warnings)
	t.addTimeLeft(v, out.Warnings)
	t.nameClosedEntrance(v, out.Warnings)
	t.addAffectedRoutes(v, out.Warnings)
	addLinks(out, c.gossip.links(), req.GetRegion())

	return c, out, nil
}

// compatibility describes whether nodes can be downgraded to the previous release.
func (t *Tracker) compatibility(v *state.View) *iapmeshv1.Compatibility {
	previous := version.PreviousRelease
	return &iapmeshv1.Compatibility{FeaturesInUse: v.FeaturesInUse(), PreviousRelease: previous,
		DowngradeBlockers:           feature.Missing(v.FeaturesInUse(), t.Features.Of(previous)),
		CreatedAfterPreviousRelease: version.AfterPreviousRelease(v.Keyring.Mesh.CreatedWith)}
}

// raftStatus returns the health of the embedded Raft engine.
func (c *census) raftStatus() *iapmeshv1.EngineStatus {
	out := &iapmeshv1.EngineStatus{Name: "raft"}
	var nodes []*keyring.Node
	for id := range c.members {
		if n := c.view.Keyring.Nodes[id]; n != nil {
			nodes = append(nodes, n)
		}
	}
	slices.SortFunc(nodes, keyring.CompareNodes)

	for _, n := range nodes {
		switch m := c.members[n.ID]; {
		case !m.Voter:
			continue
		case n.ID != c.NodeID && c.Reports.Live(n.ID) && c.AuditLogEnd(n).Closed:
			out.Problems = append(out.Problems, n.Name+" has stopped")
		case m.Reached() || c.newLeader:
			out.Answering++
		default:
			out.Problems = append(out.Problems, n.Name+" is not responding")
		}
		out.Members++
	}
	return out
}
