package membership

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rendezvous"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// restoredMesh is how a node finds its mesh again that was restored while the node had an older view. By that
// view, it trusts none of the new control nodes. But an administrator whom it knows has signed for the first
// of them, the seed. From then on, the node serves nobody by its old view. It reports to the seed whom its
// view refuses, because the snapshot may be older, and follows it once it is released.
//
// A control node cannot come back, because its log is of another history. It only reports, before it ends.
type restoredMesh struct {
	seed atomic.Pointer[seedNode]

	// Of one goroutine alone.
	reported map[string]int // how many denials, by the restore's signature and the view's revision
	calls    int            // that reported something
}

type seedNode struct {
	epoch  uint64
	node   leaderclient.ControlNode
	client *leaderclient.Client
}

// When a node that nobody answers asks whether its mesh was restored.
const (
	restoredAfter = 4 * time.Second
	restoredEvery = 2 * time.Second
	// reportDenialsWithin is how long a control node that ends tries to report what it refuses.
	reportDenialsWithin = 20 * time.Second
)

// Follow connects to the control node to follow: one of this region if there is one, and the next one after
// each break. After a restore it is the seed.
func (m *Membership) Follow(context.Context) (c iapmeshv1.MeshServiceClient, nodeID string, err error) {
	if err := m.Duplicate(); err != nil { // the leader would end the other process's stream for this one
		return nil, "", fault.Wrap(fault.Unavailable, err)
	}
	known := m.Identity.ControlNodes()
	if v := m.Source.Load(); v != nil {
		if seed := m.seed(v); seed != nil {
			c, err := seed.client.Node(seed.node)
			return c, seed.node.NodeID, err
		}
		known = leaderclient.ControlNodes(v.Keyring)
	}
	if len(known) == 0 {
		return nil, "", fault.New(fault.Unavailable, "no control node is known")
	}
	pick := m.nextToFollow(known)
	c, err = m.Leader.Node(pick)
	return c, pick.NodeID, err
}

// nextToFollow goes through the control nodes in the order in which this node prefers them.
func (m *Membership) nextToFollow(known []leaderclient.ControlNode) leaderclient.ControlNode {
	known = slices.Clone(known)
	rendezvous.Sort(known, rendezvous.Node{ID: m.Identity.NodeID, Region: m.Identity.Region},
		func(n leaderclient.ControlNode) rendezvous.Node {
			return rendezvous.Node{ID: n.NodeID, Region: n.Region}
		})
	return known[(m.next.Add(1)-1)%uint64(len(known))]
}

// seed is the control node of a later epoch than the view's, if one was found.
func (m *Membership) seed(v *state.View) *seedNode {
	if s := m.restored.seed.Load(); s != nil && v.Revision.Epoch < s.epoch {
		return s
	}
	return nil
}

// findRestoredMesh asks, while the node follows nobody, until ctx ends.
func (m *Membership) findRestoredMesh(ctx context.Context) error {
	var turn spread
	for range wait.Ticks(ctx, restoredEvery) {
		v := m.Source.Load()
		if age, known := m.Freshness.Age(); v == nil || known && age < restoredAfter {
			turn = spread{}
		} else if turn.due(m.meshSize(), time.Now()) {
			m.askForRestore(ctx, v)
		}
	}
	if s := m.restored.seed.Load(); s != nil {
		s.client.Close()
	}
	return nil
}

// reportToRestoredMesh reports whom a control node refuses that the mesh has removed. If a restore was the
// reason, it may be the only one that knows some revocations.
func (m *Membership) reportToRestoredMesh(ctx context.Context) {
	v := m.Source.Load()
	if v == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, reportDenialsWithin)
	defer cancel()
	for before := -1; m.restored.calls != before; { // an attempt that reported something is worth another
		before = m.restored.calls
		if m.askForRestore(ctx, v) {
			m.Logger.Info("reported to the restored mesh whom this node refuses", "denials", len(v.Keyring.Denials()))
			return
		}
	}
}

// askForRestore asks one control node after the other, until one has proved a restore and has all denials.
func (m *Membership) askForRestore(ctx context.Context, v *state.View) (done bool) {
	addresses := slices.Clone(m.JoinAddresses)
	for _, n := range slices.Concat(leaderclient.ControlNodes(v.Keyring), m.Identity.ControlNodes()) {
		addresses = append(addresses, n.Address)
	}
	slices.Sort(addresses)
	for _, address := range slices.Compact(addresses) {
		err := m.askRestored(ctx, v, address)
		if err == nil {
			return true
		}
		if ctx.Err() == nil {
			m.Quiet.Info("asked a control node whether the mesh was restored", "address", address, "error", err)
		}
	}
	return false
}

func (m *Membership) askRestored(ctx context.Context, v *state.View, address string) error {
	authority := v.Keyring.ActiveAuthority()
	if authority == nil {
		return fault.New(fault.Unavailable, "the view has no authority")
	}
	pinned := peer.Pinned{Pin: keyring.Pin(authority.Certificate), NetDial: m.NetDial, Via: m.Via, Clock: m.Now}
	return enroll.AskRestored(ctx, pinned, address, func(ctx context.Context, r enroll.Restored) error {
		s, err := m.verifyRestore(v, r)
		if err != nil {
			return errors.Join(err, m.reportRefusal(ctx, v, r, err))
		}
		if !m.isControl() {
			m.Source.Announce(&keyring.Restoration{ // with it, the node serves nobody
				Statement: *s, By: r.Answer.By, Signature: r.Answer.Signature, Phase: keyring.RestorationAwaiting,
				SessionsFrom: revision.Revision{Epoch: s.NewEpoch},
			})
			if err := m.setSeed(v, r, s, address); err != nil {
				return err
			}
		}
		if r.Answer.Phase == iapmeshv1.RestorationPhase_RESTORATION_PHASE_CONFIRMED {
			return nil
		}
		if err := m.reportDenials(ctx, v, r, s.NewEpoch); err != nil { // another control node may lead
			return fmt.Errorf("report whom this node refuses: %w", err)
		}
		return nil
	})
}

// verifyRestore checks a restore by the view of before it: the same mesh, a later epoch, and the signature of
// an administrator whom the view knows and has not revoked.
func (m *Membership) verifyRestore(
	v *state.View, r enroll.Restored,
) (*keyring.RestorationStatement, error) {
	s := state.StatementOf(r.Answer.Statement)
	admin := v.Keyring.Admins[r.Answer.By]
	switch {
	case s.Mesh != v.Keyring.Mesh.ID:
		return nil, fault.New(fault.Denied, "it restored another mesh")
	case s.NewEpoch <= v.Revision.Epoch:
		return nil, fault.New(fault.NotFound, "its mesh was not restored after this node's view")
	case r.Answer.ControlNode.GetNodeId() != r.Node:
		return nil, fault.New(fault.Denied, "it is node %s, but says that it is %.64q", r.Node,
			r.Answer.ControlNode.GetNodeId())
	case admin == nil:
		return nil, fault.New(fault.Denied, "this node does not know the administrator who signed its restore")
	}
	if err := admin.MayRestore(m.Now()); err != nil {
		return nil, err
	}
	if err := s.VerifySignature(admin.PublicKey, r.Answer.Signature); err != nil {
		return nil, err
	}
	if n := v.Keyring.Nodes[r.Node]; s.SeedNode != r.Node &&
		(n == nil || !n.Trusted() || !n.HasRole(keyring.RoleControl)) {
		return nil, fault.New(fault.Denied,
			"node %s is not trusted, and the administrator has signed for another one", r.Node)
	}
	return s, nil
}

// reportRefusal tells a mesh that has begun again why this node does not follow it. Else its administrator
// would wait for the node in vain. Nothing is said of a restore that is older than the one of the view.
func (m *Membership) reportRefusal(ctx context.Context, v *state.View, r enroll.Restored, why error) error {
	s, known := state.StatementOf(r.Answer.Statement), v.Keyring.Restoration
	if s.Mesh != v.Keyring.Mesh.ID || s.SeedNode == "" || m.isControl() ||
		known != nil && (bytes.Equal(known.Signature, r.Answer.Signature) || s.Time.Before(known.Statement.Time)) {
		return nil
	}
	report := &iapmeshv1.DenialReport{NodeId: m.Identity.NodeID, Epoch: s.NewEpoch}
	if s.NewEpoch <= v.Revision.Epoch {
		report.NodeEpoch = v.Revision.Epoch
		why = fmt.Errorf("this node is in epoch %d: restore again with --epoch %d", v.Revision.Epoch,
			v.Revision.Epoch+1)
	} else {
		report.Refusal = why.Error()
	}
	m.Quiet.Error("the mesh was restored, but this node cannot follow it and keeps its old view",
		"epoch", s.NewEpoch, "peer", r.Node, "error", why)
	return m.sendReport(ctx, r, report)
}

// sendReport signs a report for this connection, and sends it.
func (m *Membership) sendReport(ctx context.Context, r enroll.Restored, d *iapmeshv1.DenialReport) error {
	body, err := proto.Marshal(d)
	if err != nil {
		return fault.New(fault.Internal, "report denials: %w", err)
	}
	signature, err := keyring.SignDenialReport(m.Identity.NodeKey(), r.EKM, body)
	if err != nil {
		return err
	}
	_, err = r.Client.ReportDenials(ctx, &iapmeshv1.ReportDenialsRequest{Body: body, Signature: signature})
	return fault.FromStatus(err)
}

// setSeed makes the control node the one to follow, if the administrator has signed for it. It is verified by
// the mesh's roots, because the view has no record of it. Its first change brings one.
func (m *Membership) setSeed(
	v *state.View, r enroll.Restored, s *keyring.RestorationStatement, address string,
) error {
	if s.SeedNode != r.Node || m.seed(v) != nil {
		return nil
	}
	bundle := &peer.Bundle{Roots: v.Keyring.Roots(), TrustDomain: v.Keyring.Mesh.TrustDomain}
	dialer, err := peer.NewDialer(peer.DialConfig{
		Identity: m.Presented, Bundle: func() *peer.Bundle { return bundle }, NetDial: m.NetDial, Clock: m.Now,
		Logger: m.Logger, Via: m.Via,
	})
	if err != nil {
		return err
	}
	m.Logger.Warn("the mesh was restored: this node serves again once an administrator releases it",
		"epoch", s.NewEpoch, "peer", r.Node, "address", address, "by", r.Answer.By)
	m.restored.seed.Store(&seedNode{epoch: s.NewEpoch, client: &leaderclient.Client{Dialer: dialer},
		node: leaderclient.ControlNode{NodeID: r.Node, Address: address}})
	return nil
}

// reportDenials reports whom this node's view refuses, from where an earlier attempt ended. It always says
// again that this was all, because a leader only has that in memory.
func (m *Membership) reportDenials(
	ctx context.Context, v *state.View, r enroll.Restored, epoch uint64,
) error {
	if m.restored.reported == nil {
		m.restored.reported = map[string]int{}
	}
	key, left := string(r.Answer.Signature)+v.Revision.Exact(), state.DenialsProto(v.Keyring.Denials())
	for left = left[m.restored.reported[key]:]; ; {
		part := left[:oneCall(left)]
		left = left[len(part):]
		if err := m.sendReport(ctx, r, &iapmeshv1.DenialReport{NodeId: m.Identity.NodeID, Epoch: epoch,
			Denials: part, Last: len(left) == 0}); err != nil {
			return err
		}
		m.restored.reported[key] += len(part)
		m.restored.calls++
		if len(left) == 0 {
			return nil
		}
	}
}

// What one call reports at most, well below keyring.MaxReportedDenials.
const (
	callDenials = 40
	callBytes   = 12 << 10
)

// oneCall is how many of the denials fit in one call.
func oneCall(denials []*iapmeshv1.Denial) int {
	size := 0
	for n, d := range denials {
		if size += proto.Size(d); n == callDenials || size > callBytes && n > 0 {
			return n
		}
	}
	return len(denials)
}
