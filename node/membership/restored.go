package membership

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// After a restore, a node's view may trust none of the new control nodes. However, an owner has signed a
// statement that names the first of them, called the seed. Once the node has verified that signature, it
// stops serving from its old view. It reports the revocations in that view, because the restored snapshot may
// lack them. When the node is released from quarantine, it replicates from the seed.
//
// An old control node cannot return, because its log belongs to another history. It only reports its
// revocations and exits.

// reportDenialsWithin limits one attempt to report revocations.
const reportDenialsWithin = 20 * time.Second

// checkRestoreEvery is how often a control node checks whether a restore has replaced one of its peers.
const checkRestoreEvery = 10 * time.Second

// reportProgress tracks how many of a view's denials a restored mesh has accepted.
type reportProgress struct {
	of   string // identifies the restore and the list of denials
	sent int
}

// awaitsNewEngine reports whether a view predates a restore into a new engine that the node has verified.
func awaitsNewEngine(v *state.View) bool {
	r := v.Keyring.Restoration
	return r != nil && r.Statement.SeedNode != "" && v.Revision.Epoch < r.Statement.NewEpoch
}

// signedRestore is a restoration statement with an owner's signature.
type signedRestore interface {
	GetStatement() *iapmeshv1.RestorationStatement
	GetBy() string
	GetSignature() []byte
}

// founding returns the most recent restore that moved the server's mesh into a new storage engine. Any later
// restore kept that engine, and does not name a seed node.
func (s *server) founding() signedRestore {
	if f := s.restore.GetFounding(); f != nil {
		return f
	}
	return s.restore
}

// isSeedOf reports whether the server holds the key that a restore names. A node's ID is a hash of its key,
// so not even the holder of a CA key can impersonate the seed.
func (s *server) isSeedOf(r signedRestore) bool {
	return s.id == r.GetStatement().GetCarrier() && s.id == keyring.NodeID(s.key)
}

// isNewSeed reports whether an owner has signed for the server's key, in a restore that the view predates.
func (m *Membership) isNewSeed(v *state.View, s *server) bool {
	return s.isSeedOf(s.founding()) && m.verifyRestore(v, s.founding(), false) == nil
}

// announcesRestore reports whether the server claims a restore that view v does not include.
func (s *server) announcesRestore(v *state.View) bool {
	if s.restore == nil {
		return false
	}
	statement, known := state.StatementOf(s.restore.Statement), v.Keyring.Restoration
	if statement.NewEpoch > v.Revision.Epoch {
		return true
	}
	return statement.SeedNode != "" && (known == nil || !bytes.Equal(known.Signature, s.restore.Signature))
}

// verifyRestore checks that a restore leads to a later epoch, and that an owner has signed it.
func (m *Membership) verifyRestore(v *state.View, r signedRestore, trusted bool) error {
	if r.GetStatement().GetNewEpoch() <= v.Revision.Epoch {
		return fault.New(fault.Conflict, "this node is in epoch %d: restore again with --epoch %d",
			v.Revision.Epoch, v.Revision.Epoch+1)
	}
	return m.verifySigner(v, r, trusted)
}

// verifySigner verifies the owner's signature against the view. An old view may lack the owner or the owner's
// last renewal; if trusted is true, the server is already trusted for another reason and vouches for both.
func (m *Membership) verifySigner(v *state.View, r signedRestore, trusted bool) error {
	statement, admin := state.StatementOf(r.GetStatement()), v.Keyring.Admins[r.GetBy()]
	switch {
	case statement.Mesh != v.Keyring.Mesh.ID || statement.DryRun:
		return fault.New(fault.Denied, "it has not restored this mesh")
	case admin == nil && trusted:
		return nil
	case admin == nil:
		return fault.New(fault.Denied, "this node does not know the administrator who signed its restore")
	}

	at := m.Now()
	if trusted {
		at = admin.CreatedAt
	}
	if err := admin.MayRestore(at); err != nil {
		return err
	}
	return statement.VerifySignature(admin.PublicKey, r.GetSignature())
}

// superseded reports whether the view includes a restore that was signed after the server's restore. Two
// histories share no revisions, so only the signed times can order them.
func (s *server) superseded(v *state.View) bool {
	known := v.Keyring.Restoration
	return known != nil && state.Time(s.restore.Statement.GetTime()).Before(known.Statement.Time)
}

// acceptRestore stops this node from serving from a view that a restore has replaced. It returns an error if
// the node will not follow the restore.
func (m *Membership) acceptRestore(v *state.View, s *server, trusted bool) error {
	if err := m.verifyRestore(v, s.restore, trusted); err != nil {
		// The node cannot follow a genuine restore whose epoch is too low. That restore has still made the view
		// obsolete, so stop serving.
		if s.isSeedOf(s.restore) && v.Keyring.Node(s.id) == nil && !s.superseded(v) &&
			m.verifySigner(v, s.restore, false) == nil {
			m.fence(v, report.ReasonRestored)
		}
		return err
	}
	if !trusted {
		return fault.New(fault.Denied, "node %s is not trusted, and the administrator signed the restore for a "+
			"different node",
			s.id)
	}

	statement := state.StatementOf(s.restore.Statement)
	if f := s.founding().GetStatement(); f.GetNewEpoch() > v.Revision.Epoch {
		// This node's view predates the move to the new storage engine, so it needs the seed even if a later
		// restore kept that engine.
		statement.SeedNode = f.GetCarrier()
	}
	if m.isControl() && statement.SeedNode == "" {
		return nil // a control node learns of the restore through its storage engine
	}
	m.Source.Announce(&keyring.Restoration{
		Statement: *statement, By: s.restore.By, Signature: s.restore.Signature,
		Phase: keyring.RestorationAwaiting, SessionsFrom: revision.Revision{Epoch: statement.NewEpoch},
	})
	m.fence(v, report.ReasonRestored)
	return nil
}

// watchForRestore lets old control nodes notice a restore even though they have a quorum of their own, and
// therefore never search.
func (m *Membership) watchForRestore(ctx context.Context) error {
	if !m.isControl() {
		return nil
	}

	for range wait.Ticks(ctx, checkRestoreEvery) {
		m.checkForRestore(ctx, checkRestoreEvery)
	}
	return nil
}

// checkForRestore fences this control node if a restored mesh responds at the address of a peer. The fence
// starts the search, which does the rest. Unlike the search, the check ignores join.addresses and former
// control nodes, because a restore drill at such an address must not stop a working mesh.
func (m *Membership) checkForRestore(ctx context.Context, timeout time.Duration) {
	v := m.Source.Load()
	if v == nil || m.stopped() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	closeAll := m.contactAll(ctx, m.otherAddresses(leaderclient.ControlNodes(v.Keyring)), func(s *server) {
		v := m.Source.Load()
		if !s.isSeedOf(s.founding()) || !s.announcesRestore(v) {
			return
		}
		if err := m.acceptRestore(v, s, m.isNewSeed(v, s)); err != nil {
			m.Quiet.Warn("a control node reports a snapshot restore that this node rejects",
				"address", s.address, "error", err)
		}
	})
	closeAll()
}

// reportToRestoredMesh reports the revocations known to this control node after the mesh has removed it. If a
// restore removed the node, it may be the only node that knows some of them.
func (m *Membership) reportToRestoredMesh(ctx context.Context) {
	if m.Source.Load() == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, reportDenialsWithin)
	defer cancel()

	r := m.searchOnce(ctx)
	for r.reportedMore && !r.reportedAll {
		r = m.searchOnce(ctx)
	}
	if r.reportedAll {
		m.Logger.Info("reported this node's revocations to the restored mesh")
	}
}

// reportRefusal tells a restored mesh why this node does not follow it, so that its administrator does not
// wait for the node in vain.
func (m *Membership) reportRefusal(ctx context.Context, v *state.View, s *server, why error) error {
	statement := state.StatementOf(s.restore.Statement)
	if statement.Mesh != v.Keyring.Mesh.ID || statement.SeedNode == "" || m.isControl() || s.superseded(v) {
		return nil
	}

	refusal := &iapmeshv1.DenialReport{Refusal: why.Error()}
	if statement.NewEpoch <= v.Revision.Epoch {
		refusal = &iapmeshv1.DenialReport{NodeEpoch: v.Revision.Epoch}
	}
	m.Quiet.Error("the mesh was restored, but this node cannot follow it and keeps its old view",
		"epoch", statement.NewEpoch, "peer", s.id, "error", why)
	return m.sendReport(ctx, s, refusal)
}

// sendReport fills in a report's node and epoch, signs the report for this connection, and sends it.
func (m *Membership) sendReport(ctx context.Context, s *server, d *iapmeshv1.DenialReport) error {
	d.NodeId, d.NodeName, d.Epoch = m.Identity.NodeID, m.Identity.Name, s.restore.Statement.GetNewEpoch()
	body, err := proto.Marshal(d)
	if err != nil {
		return fault.New(fault.Internal, "report denials: %w", err)
	}
	signature, err := keyring.SignDenialReport(m.Identity.NodeKey(), s.ekm, body)
	if err != nil {
		return err
	}

	_, err = iapmeshv1.NewRestorationServiceClient(s.client).ReportDenials(ctx,
		&iapmeshv1.ReportDenialsRequest{Body: body, Signature: signature})
	return fault.FromStatus(err)
}

// reportDenials reports the revocations in the view, continuing where an earlier attempt stopped. It always
// resends the final marker, because a leader tracks completion only in memory.
func (m *Membership) reportDenials(
	ctx context.Context, r *round, s *server, status *iapmeshv1.MembershipStatusResponse,
) error {
	// After the restore is confirmed, only a node that the mesh has no record of still reports. The owner
	// knowingly confirmed without the reports of the listed nodes, but could not have known about an unlisted
	// node.
	confirmed := s.restore.Phase == iapmeshv1.RestorationPhase_RESTORATION_PHASE_CONFIRMED
	if r.reportedAll || confirmed && status.Reason != report.ReasonUnknownNode {
		return nil
	}

	v, progress := m.Source.Load(), &m.search.progress
	all := state.DenialsProto(m.denialsOf(v))
	if of := fmt.Sprint(s.restore.Signature, v.Revision.Exact(), len(all)); progress.of != of {
		*progress = reportProgress{of: of}
	}

	for !r.reportedAll {
		left := all[progress.sent:]
		part := left[:batchSize(left)]
		err := m.sendReport(ctx, s,
			&iapmeshv1.DenialReport{Denials: part, Offset: uint32(progress.sent), Last: len(part) == len(left)})
		if fault.Is(err, fault.NotFound) && progress.sent > 0 { // the leader has changed, so start over
			progress.sent = 0
			continue
		}
		if err != nil {
			return fmt.Errorf("report this node's revocations: %w", err)
		}

		progress.sent += len(part)
		r.reportedMore, r.reportedAll = true, len(part) == len(left)
	}
	return nil
}

// denialsOf lists what administrators have revoked or suspended in a view, in a stable order.
func (m *Membership) denialsOf(v *state.View) []keyring.Denial {
	denials := slices.DeleteFunc(v.Keyring.Denials(), func(d keyring.Denial) bool {
		return d.Value == m.Identity.NodeID && report.IsFence(d.Reason)
	})

	earlier := m.Source.Followed().Keyring.Unconfirmed() // an unconfirmed restore suspends all keys itself
	for _, id := range slices.Sorted(maps.Keys(v.Keyring.Keys)) {
		k := v.Keyring.Keys[id]
		if k.State == keyring.KeySuspended && (earlier == nil || k.Reason != earlier.Reason()) {
			denials = append(denials,
				keyring.Denial{Kind: keyring.DenyKey, Value: id, State: string(k.State), Reason: k.Reason})
		}
	}
	return denials
}

// Limits for one call that reports denials. They are well below keyring.MaxReportedDenials.
const (
	callDenials = 40
	callBytes   = 12 << 10
)

// batchSize returns how many of the denials fit in one call.
func batchSize(denials []*iapmeshv1.Denial) int {
	size := 0
	for n, d := range denials {
		if size += proto.Size(d); n == callDenials || size > callBytes && n > 0 {
			return n
		}
	}
	return len(denials)
}
