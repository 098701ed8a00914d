package rollout

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Reached reports whether the leader has reached a voter lately. Only then does it get changes, and can
// vote.
func (v Voter) Reached() bool { return v.Silence <= keyring.LiveWithin }

// Voters is what the leader needs of an engine that has voters, to add, remove and follow them; nil with an
// external engine.
type Voters interface {
	Servers(ctx context.Context) ([]Voter, error)
	AddNonvoter(ctx context.Context, id, address string) error
	AddVoter(ctx context.Context, id, address string) error
	RemoveServer(ctx context.Context, id string) error
	TransferLeadershipTo(ctx context.Context, id, address string) error
}

// Demoter is Voters that can take a vote away and leave the member. With other Voters, the number of voters
// stays even after one has left.
type Demoter interface {
	DemoteVoter(ctx context.Context, id string) error
}

// Voter is a member of the engine's consensus.
type Voter struct {
	ID, Address string
	Voter       bool
	Silence     time.Duration // since it last answered the engine of this node, which leads
}

// Status is the state of the mesh as the leader sees it.
func (t *Tracker) Status(ctx context.Context) (*iapmeshv1.Status, error) {
	term, err := t.RequireLeader()
	if err != nil {
		return nil, err
	}
	v, err := t.View()
	if err != nil {
		return nil, err
	}
	members := map[string]Voter{}
	if t.Voters != nil {
		servers, err := t.Voters.Servers(ctx)
		if err != nil {
			return nil, err
		}
		for _, s := range servers {
			members[s.ID] = s
		}
	}
	out := &iapmeshv1.Status{
		MeshId: v.Keyring.Mesh.ID, TrustDomain: v.Keyring.Mesh.TrustDomain, Leader: t.NodeID, Term: uint64(term),
		Revision: state.RevisionProto(v.Revision), AnsweredBy: t.NodeID, At: timestamppb.New(t.Now()),
		ManifestDigest: v.Config.Digest[:], Compatibility: t.compatibility(v),
	}
	out.Warnings = t.Warnings(ctx, v)
	_, since := t.Leading()
	newLeader := t.Now().Sub(since) <= keyring.LiveWithin // it has yet to reach all
	if out.Engine = raftStatus(v, members, newLeader); t.Voters == nil && t.engine != nil {
		out.Engine = t.engine(ctx)
	}
	answering := health.Upstreams{}
	for _, n := range v.Keyring.AllNodesByRegion() {
		s := &iapmeshv1.NodeStatus{
			Node: t.NodeWithEnd(n), Live: t.Reports.Live(n.ID), Leader: n.ID == t.NodeID, Voter: members[n.ID].Voter,
			Unreached: !members[n.ID].Reached() && !newLeader,
		}
		if report, ok := t.Reports.Get(n.ID); ok {
			s.Report, s.ReportedAt = report.NodeReport, state.Stamp(report.At)
			lacks, _ := t.Behind(v, state.RevisionOf(report.GetRevision()))
			s.Behind = uint64(lacks)
			if s.Live && n.Trusted() && n.HasRole(keyring.RoleProxy) {
				answering.Merge([]byte(report.answering))
			}
		}
		out.Nodes = append(out.Nodes, s)
	}
	out.AnsweringUpstreams = answering.Bytes()
	health.AddOutages(out, newLeader)
	out.Warnings = t.withoutLeavingProxies(v, out.Warnings)
	t.nameRoutes(v, out.Warnings)
	return out, nil
}

// compatibility says whether nodes can go back to the release before this one, and which features an owner
// can enable.
func (t *Tracker) compatibility(v *state.View) *iapmeshv1.Compatibility {
	previous := version.PreviousRelease
	toEnable := feature.Missing(t.Features.Explicit(), v.FeaturesInUse())
	for _, n := range v.Keyring.TrustedNodes() {
		toEnable = feature.Missing(toEnable, feature.Missing(toEnable, n.Features))
	}
	return &iapmeshv1.Compatibility{FeaturesInUse: v.FeaturesInUse(), PreviousRelease: previous,
		DowngradeBlockers: feature.Missing(v.FeaturesInUse(), t.Features.Of(previous)), FeaturesToEnable: toEnable}
}

// raftStatus is how the embedded engine is.
func raftStatus(v *state.View, members map[string]Voter, newLeader bool) *iapmeshv1.EngineStatus {
	out := &iapmeshv1.EngineStatus{Name: "raft"}
	for _, n := range v.Keyring.NodesByRegion() {
		switch m := members[n.ID]; {
		case !m.Voter:
			continue
		case m.Reached() || newLeader:
			out.Answering++
		default:
			out.Problems = append(out.Problems, n.Name+" does not answer")
		}
		out.Members++
	}
	return out
}
