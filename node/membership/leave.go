package membership

import (
	"context"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Left describes a node that has left the mesh. Revision is the revision from which the node is no longer
// trusted. It is zero if the node had already left, or if the leader's response was lost.
type Left struct {
	NodeID   string            `json:"node"`
	Name     string            `json:"name"`
	MeshID   string            `json:"mesh"`
	Revision revision.Revision `json:"-"`
	// Unsent is the number of audit records that have not reached an aggregator, and remain in the data
	// directory. It is zero unless their loss was accepted.
	Unsent uint64 `json:"unsent_audit_records,omitempty"`
	// EndUnknown is true if the mesh has not confirmed where the node's audit log ends.
	EndUnknown bool `json:"audit_log_end_unknown,omitempty"`
	// ExportWarnings describes what the audit exports lose when an aggregator leaves, one warning per line.
	ExportWarnings string `json:"export_warnings,omitempty"`
}

// leaveWithin is the timeout for Leave's first attempt. After a timeout, Leave checks whether the node has
// already left, in which case no leader responds to it. The timeout doubles with each attempt, because the
// leader may have to query the aggregators.
const leaveWithin = 3 * time.Second

// LeaveOptions configures Leave.
type LeaveOptions struct {
	Dial       peer.DialConfig // only NetDial, Via, Clock and Logger are used
	HasStore   bool            // whether the data directory holds records that the node stored as an aggregator
	AcceptLoss bool            // leave even if the node has the only copy of audit records
}

// Leave permanently removes a stopped node from its mesh, authenticating with the identity in its data
// directory. It first uploads the rest of the audit log, and then reports where the log ends. It does both
// even if the node has already left.
//
// It returns NotFound if the directory does not belong to a node, and Conflict if the node is running. It
// returns Denied if the node was revoked, or if the mesh would lose its quorum or the only copy of audit
// records. It returns Unavailable if no leader responds before ctx is done.
func Leave(ctx context.Context, directory seal.Directory, options LeaveOptions) (*Left, error) {
	fallback.Logger(&options.Dial.Logger)
	id, err := identity.Read(ctx, directory)
	if err != nil {
		return nil, err
	}
	if !id.Enrolled() {
		return nil, fault.New(fault.Invalid, "the node in %s has not joined a mesh", directory.Path)
	}

	unlock, err := identity.LockStopped(directory.Path)
	if err != nil {
		return nil, err
	}
	unlock() // the upload takes the same lock when it opens the spool

	dialer, err := id.Dialer(options.Dial)
	if err != nil {
		return nil, err
	}

	log := lastLog{id: id, dialer: dialer, dial: options.Dial}
	unsent, err := log.handOver(ctx, options)
	if err != nil {
		return nil, err
	}

	if unlock, err = identity.LockStopped(directory.Path); err != nil {
		return nil, err
	}
	defer unlock()

	log.end = ClosedEnd(id)
	request := &iapmeshv1.LeaveRequest{AuditLogEnd: log.end, AcceptLoss: options.AcceptLoss}
	left, err := askToLeave(ctx, id, dialer, request)
	if err != nil {
		return nil, err
	}

	known := (!left.Revision.IsZero() && log.end != nil) || log.close(ctx)
	// The end of the log does not matter for a node that is only an aggregator.
	left.EndUnknown = !known && (id.HasRole(keyring.RoleProxy) || id.HasRole(keyring.RoleControl))
	left.Unsent = unsent
	return left, nil
}

// askToLeave sends leave requests to the leader until the node has left.
func askToLeave(
	ctx context.Context, id *identity.Identity, dialer *peer.Dialer, req *iapmeshv1.LeaveRequest,
) (*Left, error) {
	leader := &leaderclient.Client{Dialer: dialer, ControlNodes: id.ControlNodes}
	defer leader.Close()

	left := &Left{NodeID: id.NodeID, Name: id.Name, MeshID: id.MeshID}
	for within := leaveWithin; ; within = min(2*within, time.Minute) {
		attempt, cancel := context.WithTimeout(ctx, within)
		answer, err := leader.Mesh("leave the mesh").Leave(attempt, req)
		left.Revision = state.RevisionOf(answer.GetRevision())
		cancel()

		if err == nil {
			left.ExportWarnings = strings.Join(finding.Texts(answer.Findings), "\n")
			return left, nil
		}

		// Check whether the node has already left. If a response is lost, the request is resent, and then refused
		// because the first request took effect.
		refused := !fault.Is(err, fault.Unavailable)
		for _, control := range id.ControlNodes() {
			st, err := askStatusOf(ctx, id, dialer, control)
			if err != nil {
				continue
			}
			switch st.State {
			case iapmeshv1.NodeState_NODE_STATE_LEFT:
				return left, nil
			case iapmeshv1.NodeState_NODE_STATE_REVOKED:
				return nil, errRevoked(id, st)
			}
			// After a refusal, ask every control node: there is no further attempt, and this one may lag behind the
			// node that refused.
			if !refused {
				break
			}
		}

		if refused || ctx.Err() != nil {
			return nil, err
		}
	}
}

func errRevoked(id *identity.Identity, status *iapmeshv1.MembershipStatusResponse) error {
	return fault.New(fault.Denied, "leave the mesh: node %s was revoked at %s", id.NodeID,
		phrase.Time(state.Time(status.Since)))
}

// ClosedEnd returns the end of a stopped node's audit log, or nil if its spool cannot be read. Verification
// then reports that the end is unknown.
func ClosedEnd(id *identity.Identity) *iapmeshv1.AuditLogEnd {
	end, err := spool.ReadEnd(id.Path(identity.SpoolDir))
	if err != nil {
		return nil
	}
	return &iapmeshv1.AuditLogEnd{Run: end.Run.String(), Size: end.Size, Stored: end.Stored, Closed: true}
}
