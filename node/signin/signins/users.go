package signins

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// KnownFor is how long each user's last sign-in is retained, so that administrators can query who has access
// to what.
const KnownFor = 30 * 24 * time.Hour

// userPrefix is the ID prefix of the record that holds a user's last sign-in. No session ID has this prefix.
const userPrefix = "user/"

// lastID returns the ID of the record that holds a user's last sign-in. The ID does not reveal the user.
func (s *SignIns) lastID(view *state.View, subject string) (string, error) {
	return s.hashedID(view, userPrefix, "iapmesh/user/v1 "+subject)
}

// hashedID returns a record ID derived from name that does not reveal the name.
func (s *SignIns) hashedID(view *state.View, idPrefix, name string) (string, error) {
	secret, err := s.secret(view)
	if err != nil {
		return "", err
	}
	mac := hmac.New(sha256.New, secret)
	mac.Write([]byte(name))
	return idPrefix + base64.RawURLEncoding.EncodeToString(mac.Sum(nil)), nil
}

// lastRecord returns the record that stores the given sign-in as its user's last sign-in. The record contains
// no secrets.
func (s *SignIns) lastRecord(view *state.View, in *iapmeshv1.SignIn) (store.Entry, error) {
	id, err := s.lastID(view, in.GetIdentity().GetSubject())
	if err != nil {
		return store.Entry{}, err
	}
	last := &iapmeshv1.SignIn{SessionId: id, Identity: in.Identity, SignedInAt: in.SignedInAt,
		CheckedAt: in.CheckedAt, NodeId: in.NodeId, SourceAddress: in.SourceAddress,
		AuthTimeSigned: in.AuthTimeSigned, Administrative: in.Administrative}
	return s.seal(view, last, KnownFor)
}

// setEnded records, in a user's last sign-in, when the provider ended it. A zero time clears the mark after
// the provider has confirmed a sign-in. No decision depends on the mark, so errors are only logged.
func (s *SignIns) setEnded(ctx context.Context, term store.Term, subject string, at time.Time) {
	if err := s.writeEnded(ctx, term, subject, at); err != nil && !fault.Is(err, fault.NotFound) {
		s.cfg.Logger.Warn("cannot update the last sign-in of a user", "subject", subject, "error", err)
	}
}

func (s *SignIns) writeEnded(ctx context.Context, term store.Term, subject string, at time.Time) error {
	view := s.cfg.Views.Load()
	if view == nil {
		return fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}

	id, err := s.lastID(view, subject)
	if err != nil {
		return err
	}
	last, err := s.read(ctx, view, id)
	if err != nil {
		return err
	}

	if at.IsZero() == (last.ProviderEndedAt == nil) || !at.IsZero() && state.Time(last.CheckedAt).After(at) {
		return nil
	}

	last.ProviderEndedAt = state.Stamp(at)
	record, err := s.seal(view, last, KnownFor)
	if err != nil {
		return err
	}
	return s.cfg.Records.WriteRecords(ctx, store.Txn{Term: term, Puts: []store.Entry{record}})
}

// seal encrypts and encodes a record. keep is how long after the sign-in time the record expires.
func (s *SignIns) seal(view *state.View, in *iapmeshv1.SignIn, keep time.Duration) (store.Entry, error) {
	box, err := s.box(view, in.SessionId)
	if err != nil {
		return store.Entry{}, err
	}
	plain, err := proto.Marshal(in)
	if err != nil {
		return store.Entry{}, fault.New(fault.Internal, "encode a sign-in: %w", err)
	}
	value, err := proto.Marshal(&iapmeshv1.StoredSignIn{NodeId: in.NodeId,
		EndsAt: state.Stamp(in.SignedInAt.AsTime().Add(keep)), Sealed: box.Seal(nil, nil, plain, nil)})
	if err != nil {
		return store.Entry{}, fault.New(fault.Internal, "encode a sign-in: %w", err)
	}
	return store.Entry{Key: prefix + in.SessionId, Value: value}, nil
}

// Latest returns a user's identity as of their last sign-in or provider check. It returns NotFound if the
// user is unknown.
func (s *SignIns) Latest(ctx context.Context, subject string) (identity.Identity, error) {
	view := s.cfg.Views.Load()
	if view == nil {
		return identity.Identity{}, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	id, err := s.lastID(view, subject)
	if err != nil {
		return identity.Identity{}, err
	}
	last, err := s.read(ctx, view, id)
	if err != nil {
		return identity.Identity{}, err
	}
	return IdentityOf(last.Identity), nil
}

// IdentitiesOf returns the identities in all of a user's sessions and in their last sign-in. These can
// differ, because each session has the groups from its own last check. It works only on the leader.
func (s *SignIns) IdentitiesOf(ctx context.Context, subject string) ([]identity.Identity, error) {
	_, sessions, err := s.signInsOf(ctx, subject)
	if err != nil {
		return nil, err
	}

	var out []identity.Identity
	for _, in := range sessions {
		out = append(out, IdentityOf(in.Identity))
	}

	switch last, err := s.Latest(ctx, subject); {
	case err == nil:
		out = append(out, last)
	case !fault.Is(err, fault.NotFound):
		return nil, err
	}
	return out, nil
}
