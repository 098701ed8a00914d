// Package backup implements the administrator's side of snapshots. It saves a snapshot, signs the request to
// restore one, and collects from the audit log what has been revoked since. The mesh trusts only the
// administrator's signature, and the collected denials can only add revocations, never remove them. See
// docs/decisions/0018-a-restore-merges-and-waits.md.
package backup

import (
	"context"
	"crypto/ed25519"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Save fetches a snapshot of the entire state from the leader, and verifies that it is complete.
func Save(ctx context.Context, client *profile.Client) (*snapshotfile.Snapshot, error) {
	private, public, err := snapshotfile.NewOpeningKey()
	if err != nil {
		return nil, err
	}
	out, err := read(ctx, client, public)
	if err != nil {
		return nil, err
	}
	out.OpeningKey = private
	return out, nil
}

// State is like Save, but without a key to the secrets, which stay encrypted for their recipients.
func State(ctx context.Context, client *profile.Client) (*snapshotfile.Snapshot, error) {
	return read(ctx, client, nil)
}

func read(
	ctx context.Context, client *profile.Client, openingKey []byte,
) (out *snapshotfile.Snapshot, err error) {
	err = client.Call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		stream, err := iapmeshv1.NewSnapshotServiceClient(conn).Save(ctx,
			&iapmeshv1.SaveRequest{OpeningKey: openingKey}, o...)
		if err != nil {
			return err
		}
		out, err = receive(stream)
		return err
	})
	return out, err
}

func receive(stream grpc.ServerStreamingClient[iapmeshv1.SaveResponse]) (*snapshotfile.Snapshot, error) {
	s, sum, size := &snapshotfile.Snapshot{}, snapshotfile.NewSum(), 0
	for {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil, fault.New(fault.Unavailable, "the snapshot is truncated after %d records", sum.Count())
		}
		if err != nil {
			return nil, err
		}

		if h := part.GetHeader(); h != nil {
			s.Mesh, s.TrustDomain, s.Revision, s.TakenAt, s.By = h.MeshId, h.TrustDomain, state.RevisionOf(h.Revision),
				state.Time(h.Time), h.By
			for _, w := range h.RecipientGroups {
				s.Groups = append(s.Groups, snapshotfile.AudienceWrap{Name: w.GetName(), Version: w.GetVersion(),
					Wrapped: w.GetWrapped()})
			}
		}

		for _, e := range part.GetEntries().GetEntries() {
			entry := snapshotfile.Entry{Key: e.GetKey(), Value: e.GetValue(),
				Revision: state.RevisionOf(e.GetRevision())}
			if size += len(entry.Key) + len(entry.Value); size > snapshotfile.MaxBytes ||
				len(s.Entries) >= snapshotfile.MaxEntries {
				return nil, fault.New(fault.Exhausted, "the state is larger than %d records or %d bytes",
					snapshotfile.MaxEntries, snapshotfile.MaxBytes)
			}
			sum.Add(entry)
			s.Entries = append(s.Entries, entry)
		}

		if t := part.GetTrailer(); t != nil {
			if digest := sum.Digest(); t.Count != sum.Count() || string(t.Digest) != string(digest[:]) ||
				s.Mesh == "" {
				return nil, fault.New(fault.Unavailable, "received %d records, which do not match the trailer",
					sum.Count())
			}
			return s, nil
		}
	}
}

// Statement returns the statement to sign in order to restore a snapshot over the state that now describes.
// The restore moves from the current epoch to the next. If an earlier restore is unfinished, the statement
// reuses that restore's epochs.
func Statement(
	s *snapshotfile.Snapshot, now *iapmeshv1.RestorationStatus, at time.Time,
) (*keyring.RestorationStatement, error) {
	if now.MeshId != s.Mesh {
		return nil, fault.New(fault.Conflict, "the snapshot belongs to mesh %s, but "+
			"this is mesh %s", s.Mesh, now.MeshId)
	}
	out := newStatement(s, keyring.RestoreSnapshot, now.Revision.GetEpoch(), at)
	if r := now.Restoration; r != nil && r.Phase != iapmeshv1.RestorationPhase_RESTORATION_PHASE_CONFIRMED {
		out.OldEpoch, out.NewEpoch = r.Statement.GetOldEpoch(), r.Statement.GetNewEpoch()
	}
	return out, nil
}

// newStatement returns a statement that restores a snapshot and advances from epoch to the next epoch.
func newStatement(
	s *snapshotfile.Snapshot, kind keyring.RestorationKind, epoch uint64, at time.Time,
) *keyring.RestorationStatement {
	nonce := derive.Random(16)
	return &keyring.RestorationStatement{
		Mesh: s.Mesh, Kind: kind, OldEpoch: epoch, NewEpoch: epoch + 1, Digest: s.Digest[:],
		SnapshotRevision: s.Revision,
		SnapshotTime:     s.TakenAt.UTC().Truncate(time.Millisecond), Time: at.UTC().Truncate(time.Millisecond),
		Nonce: nonce,
	}
}

// Sign signs a statement with a profile's key.
func Sign(p *profile.Profile, s *keyring.RestorationStatement) ([]byte, error) {
	if err := p.RequireStored("restoring or recovering a mesh"); err != nil {
		return nil, err
	}

	key, err := p.PrivateKey()
	if err != nil {
		return nil, err
	}
	return ed25519.Sign(key, s.Message()), nil
}

// Pending returns the status of the latest restore.
func Pending(ctx context.Context, client *profile.Client) (*iapmeshv1.RestorationStatus, error) {
	resp, err := profile.Unary(ctx, client, iapmeshv1.SnapshotServiceClient.GetRestoration, nil)
	return resp.GetStatus(), err
}

// Restoring holds a snapshot to restore, with its signed statement and the denials to keep.
type Restoring struct {
	Snapshot  *snapshotfile.Snapshot
	Statement *keyring.RestorationStatement
	Signature []byte
	Reported  []keyring.Denial
}

// Restore sends a snapshot to the mesh to be restored. If the leader changes in the meantime, the new leader
// continues. If the statement requests a dry run, Restore sends no keys or secrets, not even encrypted ones.
func Restore(
	ctx context.Context, client *profile.Client, r Restoring,
) (out *iapmeshv1.RestoreResponse, err error) {
	err = client.Call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		stream, err := iapmeshv1.NewSnapshotServiceClient(conn).Restore(ctx, o...)
		if err != nil {
			return err
		}
		// After io.EOF, CloseAndRecv returns the real error.
		if err := r.send(stream); err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		out, err = stream.CloseAndRecv()
		return err
	})
	return out, err
}

func (r *Restoring) send(
	stream grpc.ClientStreamingClient[iapmeshv1.RestoreRequest, iapmeshv1.RestoreResponse],
) error {
	s, dry := r.Snapshot, r.Statement.DryRun
	header := &iapmeshv1.SnapshotHeader{MeshId: s.Mesh, TrustDomain: s.TrustDomain,
		Revision: state.RevisionProto(s.Revision), Time: state.Stamp(s.TakenAt), By: s.By}

	entries, openingKey := s.Entries, s.OpeningKey
	if dry {
		openingKey = nil
		entries = slices.DeleteFunc(slices.Clone(entries), func(e snapshotfile.Entry) bool {
			return strings.HasPrefix(e.Key, state.PrefixSecret) || strings.HasPrefix(e.Key, state.PrefixWrap) ||
				strings.HasPrefix(e.Key, state.PrefixRecipientGroup)
		})
	} else {
		for _, a := range s.Groups {
			header.RecipientGroups = append(header.RecipientGroups,
				&iapmeshv1.RecipientGroupWrap{Name: a.Name, Version: a.Version, Wrapped: a.Wrapped})
		}
	}

	begin := &iapmeshv1.RestoreBegin{
		Statement: state.StatementProto(r.Statement), Signature: r.Signature, Header: header,
		OpeningKey: openingKey,
		Reported:   state.DenialsProto(r.Reported),
	}
	if err := stream.Send(
		&iapmeshv1.RestoreRequest{Part: &iapmeshv1.RestoreRequest_Begin{Begin: begin}}); err != nil {
		return err
	}

	err := state.SendEntries(entries, func(part *iapmeshv1.SnapshotEntries) error {
		return stream.Send(&iapmeshv1.RestoreRequest{Part: &iapmeshv1.RestoreRequest_Entries{Entries: part}})
	})
	if err != nil {
		return err
	}

	sum := snapshotfile.NewSum(entries...)
	digest := sum.Digest()
	return stream.Send(&iapmeshv1.RestoreRequest{Part: &iapmeshv1.RestoreRequest_End{End: &iapmeshv1.RestoreEnd{
		Trailer: &iapmeshv1.SnapshotTrailer{Count: sum.Count(), Digest: digest[:]},
	}}})
}
