package restore

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/leader/activity"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Register registers the SnapshotService gRPC service.
func (s *Service) Register(r grpc.ServiceRegistrar) {
	iapmeshv1.RegisterSnapshotServiceServer(r, &server{Service: s})
}

type server struct {
	iapmeshv1.UnimplementedSnapshotServiceServer
	*Service
}

// Save implements SnapshotService.
func (s *server) Save(
	req *iapmeshv1.SaveRequest, stream grpc.ServerStreamingServer[iapmeshv1.SaveResponse],
) error {
	header, entries, err := s.Service.Save(stream.Context(), txn.Caller(stream.Context()), req.OpeningKey)
	if err != nil {
		return err
	}

	if err := stream.Send(
		&iapmeshv1.SaveResponse{Part: &iapmeshv1.SaveResponse_Header{Header: header}}); err != nil {
		return err
	}

	err = state.SendEntries(entries, func(part *iapmeshv1.SnapshotEntries) error {
		return stream.Send(&iapmeshv1.SaveResponse{Part: &iapmeshv1.SaveResponse_Entries{Entries: part}})
	})
	if err != nil {
		return err
	}

	sum := snapshotfile.NewSum(entries...)
	digest := sum.Digest()
	err = stream.Send(
		&iapmeshv1.SaveResponse{Part: &iapmeshv1.SaveResponse_Trailer{
			Trailer: &iapmeshv1.SnapshotTrailer{Count: sum.Count(), Digest: digest[:]},
		}})
	if err == nil && len(req.OpeningKey) > 0 { // without an opening key, the snapshot is not a backup
		activity.RecordSnapshot(s.Writer)
	}
	return err
}

// Restore implements SnapshotService.
func (s *server) Restore(
	stream grpc.ClientStreamingServer[iapmeshv1.RestoreRequest, iapmeshv1.RestoreResponse],
) error {
	in, err := receiveSnapshot(stream)
	if err != nil {
		return err
	}
	status, at, err := s.Service.Restore(stream.Context(), txn.Caller(stream.Context()), *in)
	if err != nil {
		return err
	}
	out := &iapmeshv1.RestoreResponse{Status: status}
	if !in.Statement.DryRun {
		out.Rollout = s.Rollout(at)
	}
	return stream.SendAndClose(out)
}

// receiveSnapshot reads a complete snapshot from stream, enforces its size limits and verifies it against its
// trailer.
func receiveSnapshot(
	stream grpc.ClientStreamingServer[iapmeshv1.RestoreRequest, iapmeshv1.RestoreResponse],
) (*Input, error) {
	first, err := stream.Recv()
	if err != nil {
		return nil, err
	}
	begin := first.GetBegin()
	if begin == nil {
		return nil, fault.New(fault.Invalid, "restore: the first message must be a begin message")
	}
	// An unknown field may ask for a dry run, which must not turn into a real restore.
	if len(begin.ProtoReflect().GetUnknown()) > 0 {
		return nil, fault.New(fault.Invalid, "restore: the request has a field that this node does not "+
			"recognize, so nothing was changed: use the same iapmesh version as this node")
	}

	in := &Input{
		Statement: *state.StatementOf(begin.Statement), Signature: begin.Signature,
		Revision: state.RevisionOf(begin.Header.GetRevision()),
		Groups:   begin.Header.GetRecipientGroups(), OpeningKey: begin.OpeningKey,
		Reported: state.DenialsOf(begin.Reported),
	}

	sum, size, last := snapshotfile.NewSum(), 0, ""
	for {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil, fault.New(fault.Invalid, "restore: the stream was truncated after %d records", sum.Count())
		}
		if err != nil {
			return nil, err
		}

		if end := part.GetEnd(); end != nil {
			if digest := sum.Digest(); end.Trailer.GetCount() != sum.Count() ||
				string(end.Trailer.GetDigest()) != string(digest[:]) {
				return nil, fault.New(fault.Invalid, "restore: the %d records received do not match the end message",
					sum.Count())
			}
			return in, nil
		}

		for _, e := range part.GetEntries().GetEntries() {
			entry := store.Entry{Key: e.GetKey(), Value: e.GetValue(), Revision: state.RevisionOf(e.GetRevision())}
			size += len(entry.Key) + len(entry.Value)
			switch {
			case entry.Key <= last || len(entry.Key) > store.MaxKey || len(entry.Value) > store.MaxBytes:
				return nil, fault.New(fault.Invalid, "restore: record %.80q is out of order after %.80q", entry.Key,
					last)
			case len(in.Entries) >= snapshotfile.MaxEntries || size > snapshotfile.MaxBytes:
				return nil, fault.New(fault.Exhausted, "restore: more than %d records or %d bytes",
					snapshotfile.MaxEntries, snapshotfile.MaxBytes)
			}
			last = entry.Key
			sum.Add(entry)
			in.Entries = append(in.Entries, entry)
		}
	}
}

// GetRestoration implements SnapshotService. The leader handles the call, so that the list is up to date.
func (s *server) GetRestoration(
	ctx context.Context, _ *iapmeshv1.GetRestorationRequest,
) (*iapmeshv1.GetRestorationResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.GetRestorationResponse{Status: s.Service.Restoration(v)}, nil
}

// ConfirmRestoration implements SnapshotService.
func (s *server) ConfirmRestoration(
	ctx context.Context, req *iapmeshv1.ConfirmRestorationRequest,
) (*iapmeshv1.ConfirmRestorationResponse, error) {
	at, err := s.Service.ConfirmRestoration(ctx, txn.Caller(ctx), req.ListDigest, req.Except, req.Unreported)
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.ConfirmRestorationResponse{Status: s.Restoration(s.Source.Load()),
		Rollout: s.Rollout(at)}, nil
}
