package collect

import (
	"context"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Events is the Kind by which a Filter selects events. No record has this kind: they are stored as outcomes.
const Events audit.Kind = "event"

// kindOf is the kind by which a search finds a record.
func kindOf(r *audit.Record) audit.Kind {
	if r.IsEvent() {
		return Events
	}
	return r.Kind
}

// RecordOfReading says that an owner has asked for the recording of a request. Only a control node may write
// it.
func RecordOfReading(by audit.Actor, request string, now time.Time) *audit.Record {
	return &audit.Record{Kind: audit.KindAdmin, Time: now, Actor: by,
		Detail: map[string]string{"action": "recording.read", "request": fmt.Sprintf("%.64s", request)}}
}

// RecordingService serves RecordingService. Apart from exports and copies, content leaves an aggregator only
// here.
type RecordingService struct {
	iapmeshv1.UnimplementedRecordingServiceServer
	Aggregator *Aggregator
	Admit      func(context.Context) error // returns nil if the caller may read content; it is required
}

// ReadRecording implements RecordingService. The caller is checked again before each message.
func (s RecordingService) ReadRecording(
	req *iapmeshv1.ReadRecordingRequest, stream iapmeshv1.RecordingService_ReadRecordingServer,
) error {
	ctx := stream.Context()
	if err := s.Admit(ctx); err != nil {
		return fault.ToStatus(err)
	}
	if len(req.GetRequestId()) < audit.ShortID {
		return fault.ToStatus(fault.New(fault.Invalid, "request id %q: give at least its first %d characters",
			req.GetRequestId(), audit.ShortID))
	}
	f := Filter{Kind: Events, RequestID: req.GetRequestId(), Node: req.GetNode()}
	for e, err := range s.Aggregator.Records(ctx, f) {
		if err == nil {
			err = s.Admit(ctx)
		}
		if err == nil {
			err = stream.Send(&iapmeshv1.ReadRecordingResponse{Id: e.ID.String(),
				Record: e.Record.AppendWithContent(nil)})
		}
		if err != nil {
			return fault.ToStatus(err)
		}
	}
	return nil
}
