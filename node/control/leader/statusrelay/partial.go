package statusrelay

import (
	"slices"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// partial builds a status from the local view. It omits node health, because nodes report only to the leader.
// reason explains why the leader's status is missing.
func (r *Relay) partial(req *iapmeshv1.GetStatusRequest, reason string) (*iapmeshv1.Status, error) {
	view := r.config.Views.Load()
	if view == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}

	if left := r.config.TimeLeft(); left != "" {
		reason += "; on proxies that are cut off with this node, " + left
	}

	out := &iapmeshv1.Status{
		WithoutLeader:  true,
		MeshId:         view.Keyring.Mesh.ID,
		TrustDomain:    view.Keyring.Mesh.TrustDomain,
		Revision:       state.RevisionProto(view.Revision),
		ManifestDigest: view.Config.Digest[:],
		At:             timestamppb.New(r.config.Now()),
		Warnings: []*iapmeshv1.Warning{warn.Complete(&iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_NO_LEADER, Subject: r.config.NodeID,
			Text: reason, Command: "iapmesh get members",
		})},
	}
	if age, known := r.config.ViewAge(); known {
		out.ViewAge = durationpb.New(age)
	}

	addNodes(out, view.Keyring.AllNodesByRegion(), req)
	return out, nil
}

// addNodes adds the records that the request selects. all is sorted by region.
func addNodes(out *iapmeshv1.Status, all []*keyring.Node, req *iapmeshv1.GetStatusRequest) {
	nodes := all
	if req.GetSummary() || req.GetOmitGone() {
		nodes = slices.DeleteFunc(slices.Clone(all), func(n *keyring.Node) bool { return n.State.Final() })
		out.NodesGone = uint32(len(all) - len(nodes))
	}

	summarize := req.GetSummary() && len(nodes) > health.ManyNodes
	for i, n := range nodes {
		if summarize {
			if i == 0 || n.Region != nodes[i-1].Region {
				out.Regions = append(out.Regions, &iapmeshv1.RegionStatus{Name: n.Region})
			}
			out.Regions[len(out.Regions)-1].Nodes++
		}
		if !summarize || !n.OnlyProxy() || n.Region == req.GetRegion() {
			out.Nodes = append(out.Nodes, &iapmeshv1.NodeStatus{Node: state.NodeProto(n)})
		}
	}
}
