package provision

import (
	"context"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/keyname"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/sshca"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// GetLineage returns everything that descends from a key: its successors, the nodes that joined with each
// key, and the active sessions that those nodes signed. Session counts come from the reports of all nodes.
func (s *Service) GetLineage(
	_ context.Context, req *iapmeshv1.GetLineageRequest,
) (*iapmeshv1.GetLineageResponse, error) {
	if _, err := s.RequireLeader(); err != nil {
		return nil, err
	}
	v, err := s.View()
	if err != nil {
		return nil, err
	}

	covered, err := keyname.Covered(v.Keyring.Keys, req.Key, s.Now())
	if err != nil {
		return nil, err
	}

	key := covered[0]
	live := s.Reports.Sessions(v)
	out := &iapmeshv1.Lineage{
		Key: key.ID, MeshId: v.Keyring.Mesh.ID, Revision: state.RevisionProto(v.Revision),
		At: timestamppb.New(s.Now()), AnsweredBy: s.NodeID,
	}
	out.Sessions = live.Count()

	branches := v.Keyring.Lineage(key.ID)
	keys := make([]*keyring.Key, len(branches))
	for i, branch := range branches {
		keys[i] = branch.Key
	}
	keys = v.Keyring.WithFormerUses(keys...)

	for i, branch := range branches {
		k := &iapmeshv1.KeyLineage{Key: state.KeyProto(keys[i])}
		var joined []string
		nodes := slices.Concat(branch.Nodes, branch.Rebound)
		slices.SortFunc(nodes, keyring.CompareNodes)
		for _, n := range nodes {
			if !req.Summary || live.Count(n.ID).AtMost > 0 {
				k.Nodes = append(k.Nodes, s.nodeLineage(v, n, live))
			}
			if n.ProvisioningKey == branch.Key.ID {
				joined = append(joined, n.ID)
			}
		}

		k.Sessions = live.Count(joined...)
		out.Sessions.AtLeast += k.Sessions.AtLeast
		out.Sessions.AtMost += k.Sessions.AtMost
		out.Keys = append(out.Keys, k)
	}

	if !req.Summary {
		for _, n := range v.Keyring.AllNodesByRegion() {
			out.Nodes = append(out.Nodes, state.NodeProto(n))
		}
	}
	return &iapmeshv1.GetLineageResponse{Lineage: out}, nil
}

func (s *Service) nodeLineage(
	v *state.View, n *keyring.Node, live *rollout.LiveSessions,
) *iapmeshv1.NodeLineage {
	out := &iapmeshv1.NodeLineage{Node: state.NodeProto(n), Sessions: live.Count(n.ID)}
	// Start from the time of the node's last certificate, because an earlier leader may have seen the node more
	// recently than this one has.
	seen := certifiedAt(n)
	if report, ok := s.Reports.Get(n.ID); ok {
		if report.At.After(seen) {
			seen = report.At
		}
		out.Served, out.Live = report.GetRevision(), s.Reports.Live(n.ID)
	}
	out.LastSeen = state.Stamp(seen)
	for _, k := range v.Keyring.SigningKeysOf(n.ID) {
		if k.Verifies() {
			out.SigningKeys = append(out.SigningKeys, state.SigningKeyProto(k))
		}
	}
	return out
}

// PreviewKeyRevocation returns the blast radius of revoking a key now, including whether the revocation would
// be refused.
func (s *Service) PreviewKeyRevocation(
	ctx context.Context, by string, req *iapmeshv1.RevokeKeyRequest,
) (revoked keyring.Key, blast *iapmeshv1.BlastRadius, err error) {
	plan, blast, err := s.previewKeyRevocations(ctx, by, req)
	if err != nil {
		return revoked, nil, err
	}
	return plan[0].key, blast, nil
}

func (s *Service) previewKeyRevocations(
	ctx context.Context, by string, req *iapmeshv1.RevokeKeyRequest,
) (plan keyRevocations, blast *iapmeshv1.BlastRadius, err error) {
	_, err = s.ActConcurrently(ctx, "preview the revocation of a key", func(t *txn.Tx) error {
		op, err := s.newRevocationOp(t, by, req)
		if err != nil {
			return err
		}
		if plan, err = s.planRevocation(t, op); err != nil {
			return err
		}
		blast = s.snapshotOf(t.View).blast(plan.nodes(), plan.sessionKeys())
		return noteRefusal(blast, s.guardCascade(t, plan))
	})
	return plan, blast, err
}

// PreviewNodeRevocation returns the blast radius of revoking or quarantining a node now, including whether
// the request would be refused.
func (s *Service) PreviewNodeRevocation(
	ctx context.Context, req *iapmeshv1.PreviewNodeRevocationRequest,
) (*iapmeshv1.PreviewNodeRevocationResponse, error) {
	out := &iapmeshv1.PreviewNodeRevocationResponse{}
	_, err := s.ActConcurrently(ctx, "preview the revocation of a node", func(t *txn.Tx) error {
		n, err := t.FindNode(req.Node)
		if err != nil {
			return err
		}

		stop := keyring.RevokeNode
		if req.Quarantine {
			stop = keyring.QuarantineNode
		}
		after, err := stop(*n, "", t.Now)
		if err != nil {
			return err
		}

		if after.State == n.State { // the node is already in that state
			out.Blast = s.snapshotOf(t.View).Blast(nil)
			return nil
		}

		out.Blast = s.snapshotOf(t.View).Blast([]keyring.Node{after})
		return noteRefusal(out.Blast, s.mayRemove(t, n.ID))
	})
	return out, err
}

// noteRefusal stores a Denied error in blast as the reason that the revocation would be refused. Any other
// error is returned unchanged.
func noteRefusal(blast *iapmeshv1.BlastRadius, err error) error {
	if fault.Is(err, fault.Denied) {
		blast.Refusal = err.Error()
		return nil
	}
	return err
}

// Snapshot captures the mesh at one point in time. A revocation's blast radius can only be computed from the
// state before the revocation.
type Snapshot struct {
	view    *state.View
	live    *rollout.LiveSessions
	tracker *rollout.Tracker
	secrets storedcert.Opener
}

// Snapshot captures the current view and the active sessions.
func (s *Service) Snapshot() (*Snapshot, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	return s.snapshotOf(v), nil
}

func (s *Service) snapshotOf(v *state.View) *Snapshot {
	return &Snapshot{view: v, live: s.Reports.Sessions(v), tracker: s.Tracker, secrets: s.Secrets.Member}
}

// Blast returns the blast radius of quarantining or revoking the given nodes.
func (s *Snapshot) Blast(changed []keyring.Node) *iapmeshv1.BlastRadius { return s.blast(changed, nil) }

// blast is like Blast. behind lists the session keys that are revoked even though their nodes are unchanged.
func (s *Snapshot) blast(changed []keyring.Node, behind []*keyring.SigningKey) *iapmeshv1.BlastRadius {
	v, live := s.view, s.live

	after := map[string]*keyring.Node{}
	out := &iapmeshv1.BlastRadius{}
	var present []*keyring.Node
	for i := range changed {
		after[changed[i].ID] = &changed[i]
		if was := v.Keyring.Node(changed[i].ID); was != nil {
			present = append(present, was)
		}
	}
	slices.SortFunc(present, keyring.CompareNodes)

	var minters, revokedIDs []string
	var revoked []*keyring.Node
	var sshKeys []*keyring.SigningKey
	for _, was := range present {
		n := after[was.ID]
		before := state.NodeProto(was).GetState()
		out.Nodes = append(out.Nodes, &iapmeshv1.NodeChange{Node: state.NodeProto(n), Before: before})
		minters = append(minters, n.ID)

		for _, k := range v.Keyring.SigningKeysOf(n.ID) {
			if k.Verifies() {
				out.SigningKeys = append(out.SigningKeys, state.SigningKeyProto(k))
			}
		}

		if n.State != keyring.NodeRevoked {
			continue
		}
		revoked, revokedIDs = append(revoked, n), append(revokedIDs, n.ID)
		known := sshca.KnownTo(v.Keyring, was)
		sshKeys = append(sshKeys, known...)
		for _, k := range append(knownAssertionKeys(v, was), known...) {
			if !slices.ContainsFunc(out.SigningKeys,
				func(have *iapmeshv1.SigningKey) bool { return have.Kid == k.KID }) {
				out.SigningKeys = append(out.SigningKeys, state.SigningKeyProto(k))
			}
		}
	}

	for i, k := range behind {
		out.SigningKeys = append(out.SigningKeys, state.SigningKeyProto(k))
		if i == 0 || behind[i-1].Node != k.Node {
			minters = append(minters, k.Node)
		}
	}

	out.Sessions = live.Count(minters...)
	out.SigningKeys = append(out.SigningKeys, assertionKeysOf(v, after, out.SigningKeys)...)
	out.Routes = routesLost(v, after)
	out.RegionSecrets = secrets.KnownTo(v.Keyring, revoked...)
	out.SshRoutes = sshca.NeedsOf(v).Routes(sshKeys...)
	out.Findings = slices.Concat(s.tracker.ExportFindings(v, revokedIDs...),
		storedcert.Exposed(v, s.secrets, revoked...))
	return out
}

// assertionKeysOf returns the assertion keys whose private key a revoked node could decrypt, omitting keys
// that are already listed. These keys are revoked immediately, whereas a quarantined node's assertion keys
// are rotated normally.
func assertionKeysOf(
	v *state.View, after map[string]*keyring.Node, listed []*iapmeshv1.SigningKey,
) []*iapmeshv1.SigningKey {
	var out []*iapmeshv1.SigningKey
	for _, k := range v.Keyring.VerifyingKeys(keyring.SigningAssertion) {
		a := v.Keyring.Groups[keyring.AssertionGroup(k.Region, k.RouteSelector)]
		if a != nil && slices.ContainsFunc(a.Wraps,
			func(w keyring.Wrap) bool { n := after[w.Node]; return n != nil && n.State == keyring.NodeRevoked }) &&
			!slices.ContainsFunc(listed, func(have *iapmeshv1.SigningKey) bool { return have.Kid == k.KID }) {
			out = append(out, state.SigningKeyProto(k))
		}
	}
	return out
}

// routesLost returns the routes that an active proxy currently serves in a region, and that no proxy in that
// region would serve once the given nodes are stopped.
func routesLost(v *state.View, after map[string]*keyring.Node) []*iapmeshv1.RouteLoss {
	regions := map[string][]*keyring.Node{}
	var order []string
	for _, n := range v.Keyring.NodesByRegion() {
		if n.State == keyring.NodeActive && n.HasRole(keyring.RoleProxy) {
			if regions[n.Region] == nil {
				order = append(order, n.Region)
			}
			regions[n.Region] = append(regions[n.Region], n)
		}
	}

	var out []*iapmeshv1.RouteLoss
	for _, r := range v.Config.Routes {
		for _, region := range order {
			if servedBy(v, r, regions[region], nil) && !servedBy(v, r, regions[region], after) {
				out = append(out, &iapmeshv1.RouteLoss{Route: r.Name, Region: region})
			}
		}
	}
	return out
}

// servedBy reports whether any of the proxies serves the route, ignoring the proxies in gone.
func servedBy(v *state.View, r *resource.Route, proxies []*keyring.Node, gone map[string]*keyring.Node) bool {
	return slices.ContainsFunc(proxies, func(n *keyring.Node) bool {
		return gone[n.ID] == nil &&
			v.Selects(n, r)
	})
}
