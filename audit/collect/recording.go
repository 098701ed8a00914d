package collect

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Events is the Kind by which a Filter selects events. No record has this kind: they are stored as outcomes.
const Events audit.Kind = "event"

// Searches is the Kind by which a Filter selects the records of searches and exports of the audit log. They
// are stored as audit.KindAdmin, because older releases treat an unknown kind as forged.
const Searches audit.Kind = "search"

// kindOf is the kind by which a search finds a record.
func kindOf(r *audit.Record) audit.Kind {
	if r.IsEvent() {
		return Events
	}
	return r.Kind
}

// RecordOfReading says that an owner has asked for the recording of a request. Only a control node may write
// it. It is written before the search, so it has the id as the owner has given it.
func RecordOfReading(by audit.Actor, request string, now time.Time) *audit.Record {
	request = fmt.Sprintf("%.64s", request)
	return &audit.Record{Kind: audit.KindAdmin, Time: now, Actor: by, RequestID: request,
		Detail: map[string]string{"action": audit.ActionReadRecording, "request": request}}
}

// CheckRequestID refuses a text that is neither the id of a request nor enough of its beginning.
func CheckRequestID(id string) error {
	if len(id) < audit.ShortID {
		return fault.New(fault.Invalid, "request id %q: specify at least the first "+
			"%d characters", id, audit.ShortID)
	}
	if !mayBeRequestID(id) {
		return fault.New(fault.Invalid, "%.64q is not a request id: expected only 0-9 and a-f", id)
	}
	return nil
}

func mayBeRequestID(text string) bool {
	return len(text) >= audit.ShortID && len(text) <= 64 && strings.Trim(text, "0123456789abcdef-") == ""
}

// readsRequest reports whether a record is a reading that names this request by the beginning of its id.
func readsRequest(r *audit.Record, id string) bool {
	return r.IsReading() && r.RequestID != "" && mayBeRequestID(id) && beginsID(id, r.RequestID)
}

// shortened is as much of a request id as each record has that it selects. Other texts stay whole.
func shortened(text string) string {
	if mayBeRequestID(text) {
		return text[:audit.ShortID]
	}
	return text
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
	if err := CheckRequestID(req.GetRequestId()); err != nil {
		return fault.ToStatus(err)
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
