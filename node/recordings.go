package node

import (
	"cmp"
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// recordReadingWithin is how long an aggregator looks for a control node that records a reading.
const recordReadingWithin = 8 * time.Second

// admitOwner goes by the newest view, as a stream that lasts must.
func (a *assembly) admitOwner(ctx context.Context) error {
	by, err := a.callerAdmin(ctx)
	if err != nil {
		return err
	}
	return by.Role.Require(keyring.Owner, by.Name, "read recording")
}

// recordingsForOwners has a control node record who reads a recording. Consoles do that themselves.
type recordingsForOwners struct {
	collect.RecordingService
	assembly *assembly
}

// ReadRecording implements RecordingService. It sends nothing before the record is on a disk.
func (s recordingsForOwners) ReadRecording(
	req *iapmeshv1.ReadRecordingRequest, stream iapmeshv1.RecordingService_ReadRecordingServer,
) error {
	a, ctx := s.assembly, stream.Context()
	by, err := a.callerAdmin(ctx)
	if err := cmp.Or(err, s.Admit(ctx), collect.CheckRequestID(req.GetRequestId())); err != nil {
		return fault.ToStatus(err)
	}
	if err := a.recordReading(ctx, by, req.GetRequestId()); err != nil {
		return fault.ToStatus(fault.New(fault.Unavailable,
			"a control node must audit access to the recording first, but none did: %v", err))
	}
	return s.RecordingService.ReadRecording(req, stream)
}

// recordReading asks another node if this one may write no record of kind admin (audit.WhoWrites).
func (a *assembly) recordReading(ctx context.Context, by control.Administrator, request string) error {
	r := collect.RecordOfReading(audit.Actor{Subject: by.Name, Email: by.Email, SessionID: by.SessionID},
		request, a.env.Now())
	a.logger.Info("an owner reads a recording", "by", by.Name, "request_id", r.Detail["request"])
	if a.config.HasRole(keyring.RoleControl) {
		return a.auditLog.Record(ctx, r)
	}
	ctx, cancel := context.WithTimeout(ctx, recordReadingWithin)
	defer cancel()
	req := &iapmeshv1.RecordReadingRequest{Admin: strings.TrimPrefix(by.Name, "admin/"),
		RequestId: r.Detail["request"]}
	return a.link.CallConn(ctx,
		func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			_, err := iapmeshv1.NewReadingServiceClient(conn).RecordReading(ctx, req, o...)
			return err
		})
}

// readingsForAggregators serves ReadingService on a control node.
type readingsForAggregators struct {
	iapmeshv1.UnimplementedReadingServiceServer
	assembly *assembly
}

// RecordReading implements ReadingService. Only the aggregator has seen the owner's certificate, so the
// record says whose word it is.
func (s readingsForAggregators) RecordReading(
	ctx context.Context, req *iapmeshv1.RecordReadingRequest,
) (*iapmeshv1.RecordReadingResponse, error) {
	a := s.assembly
	id, err := callerNode(ctx)
	if err != nil {
		return nil, err
	}
	if !a.trusts(id) || !a.source.Load().Keyring.Node(id).HasRole(keyring.RoleAggregator) {
		return nil, fault.New(fault.Denied, "node %s is not an aggregator and does not serve recordings", id)
	}
	if !isOwner(a.source.Load().Keyring, req.GetAdmin()) {
		return nil, fault.New(fault.Denied, "the mesh has no owner %.64q", req.GetAdmin())
	}
	if err := collect.CheckRequestID(req.GetRequestId()); err != nil {
		return nil, err
	}
	by := audit.Actor{Subject: "admin/" + req.GetAdmin()}
	r := collect.RecordOfReading(by, req.GetRequestId(), a.env.Now())
	r.Detail["aggregator"] = id
	if err := a.auditLog.Record(ctx, r); err != nil {
		return nil, fault.Wrap(fault.Unavailable, err)
	}
	return &iapmeshv1.RecordReadingResponse{}, nil
}

func isOwner(s *keyring.Snapshot, name string) bool {
	for _, admin := range s.Admins {
		if admin.Name == name && admin.Role.Includes(keyring.Owner) && admin.RevokedAt.IsZero() {
			return true
		}
	}
	return false
}
