package signins

import (
	"context"
	"crypto/cipher"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const prefix = "sign-in/" // key prefix of all records, followed by the session ID

// keyLabel, followed by a record's ID, is the HKDF label of the record's encryption key.
const keyLabel = "iapmesh/sign-in/v1 "

// opened caches the decrypted secret, because decrypting it takes longer than reading many records.
type opened struct {
	from  *keyring.Secret
	value []byte
}

// secret returns the secret from which the keys of all records derive.
func (s *SignIns) secret(view *state.View) ([]byte, error) {
	from := view.Keyring.Secrets[keyring.GroupControl+"/"+keyring.SecretSignIns]
	if have := s.opened.Load(); have != nil && have.from == from {
		return have.value, nil
	}
	value, err := s.cfg.Secrets.Open(view.Keyring, keyring.GroupControl, keyring.SecretSignIns)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "secret of sign-ins: %w", err)
	}
	s.opened.Store(&opened{from, value})
	return value, nil
}

// box returns the cipher for one record. Each record has its own key, so that the limit on random nonces per
// key is never reached.
func (s *SignIns) box(view *state.View, id string) (cipher.AEAD, error) {
	secret, err := s.secret(view)
	if err != nil {
		return nil, err
	}
	return derive.Cipher(secret, keyLabel+id)
}

// read loads and decrypts a record. It returns NotFound if the record does not exist.
func (s *SignIns) read(ctx context.Context, view *state.View, id string) (*iapmeshv1.SignIn, error) {
	value, err := s.cfg.Records.Record(ctx, prefix+id)
	if err != nil {
		return nil, err
	}
	_, stored, err := decodeStored(store.Entry{Key: prefix + id, Value: value})
	if err != nil {
		return nil, err
	}
	return s.open(view, id, stored)
}

func (s *SignIns) open(view *state.View, id string, stored directory.Envelope) (*iapmeshv1.SignIn, error) {
	box, err := s.box(view, id)
	if err != nil {
		return nil, err
	}
	plain, err := box.Open(nil, nil, stored.Sealed, nil)
	if err != nil {
		return nil, fault.New(fault.Internal, "sign-in of session %s: not encrypted by this mesh", id)
	}
	in := &iapmeshv1.SignIn{}
	if err := proto.Unmarshal(plain, in); err != nil {
		return nil, fault.New(fault.Internal, "sign-in of session %s: %w", id, err)
	}
	return in, nil
}

func decodeStored(e store.Entry) (id string, stored directory.Envelope, err error) {
	id = strings.TrimPrefix(e.Key, prefix)
	stored, err = directory.DecodeEnvelope(e.Value)
	if err != nil {
		return id, directory.Envelope{}, fault.New(fault.Internal, "sign-in of session %s: %w", id, err)
	}
	return id, stored, nil
}

// write stores a sign-in. was is the sign-in's previous identity, or nil if the sign-in is new.
func (s *SignIns) write(
	ctx context.Context, term store.Term, view *state.View, in *iapmeshv1.SignIn, was *iapmeshv1.UserIdentity,
) error {
	if err := s.cutOffChanged(ctx, in, was); err != nil {
		return err
	}

	session, err := s.seal(view, in, resource.MaxSession)
	if err != nil {
		return err
	}

	user, err := s.lastRecord(view, in)
	if err != nil {
		return err
	}
	if err := s.cfg.Records.WriteRecords(ctx, store.Txn{Term: term,
		Puts: []store.Entry{session, user}}); err != nil {
		return err
	}

	s.names.note(in)
	s.typos.outdated.Store(true)
	if !proto.Equal(was, in.Identity) {
		s.recordGroups(in)
		s.groups.note(view, in, directory.HasGroups(in.Identity))
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.term == term {
		s.known.put(in.SessionId, knownOf(in))
	}
	return nil
}

func (s *SignIns) delete(ctx context.Context, term store.Term, ids ...string) error {
	return s.deleteIn(ctx, store.Txn{Term: term}, ids...)
}

// deleteIn adds the deletion of records to a transaction, and commits it.
func (s *SignIns) deleteIn(ctx context.Context, t store.Txn, ids ...string) error {
	s.mu.Lock()
	for _, id := range ids {
		delete(s.checked, id)
		delete(s.failed, id)
		delete(s.tombstones, id)
		s.known.drop(id)
		t.Deletes = append(t.Deletes, prefix+id, prefix+grantsPrefix+id)
	}
	s.mu.Unlock()
	slices.Sort(t.Deletes)
	t.Deletes = slices.Compact(t.Deletes) // ids may already include grants records
	return s.cfg.Records.WriteRecords(ctx, t)
}

// IdentityProto encodes an identity.
func IdentityProto(i identity.Identity) *iapmeshv1.UserIdentity {
	return &iapmeshv1.UserIdentity{Subject: i.Subject, Email: i.Email, Name: i.Name, Groups: i.Groups,
		GroupsUnknown: i.GroupsUnknown, GroupsAmong: i.GroupsAmong, AuthTime: state.Stamp(i.AuthTime), Amr: i.AMR,
		UnverifiedEmail: i.UnverifiedEmail, Claims: i.Claims, Acr: i.ACR, Device: deviceProto(i.Device),
		GroupsCause: i.GroupsCause}
}

func deviceProto(d *identity.Device) *iapmeshv1.Device {
	if d == nil {
		return nil
	}
	return &iapmeshv1.Device{Authority: d.Authority, Id: d.ID, Ca: d.CA, Serial: d.Serial,
		Until: state.Stamp(d.Until)}
}

// DeviceOf decodes the device of a sign-in. It returns nil if d is nil.
func DeviceOf(d *iapmeshv1.Device) *identity.Device {
	if d == nil {
		return nil
	}
	return &identity.Device{Authority: d.Authority, ID: d.Id, CA: d.Ca, Serial: d.Serial,
		Until: state.Time(d.Until)}
}

// IdentityOf is the inverse of IdentityProto. Callers must validate an identity received from another node.
func IdentityOf(p *iapmeshv1.UserIdentity) identity.Identity {
	i := identity.Identity{Subject: p.GetSubject(), Email: p.GetEmail(), Name: p.GetName(),
		Groups: p.GetGroups(), UnverifiedEmail: p.GetUnverifiedEmail(), Claims: p.GetClaims(),
		GroupsUnknown: p.GetGroupsUnknown(), GroupsAmong: p.GetGroupsAmong(), AMR: p.GetAmr(), ACR: p.GetAcr(),
		Device: DeviceOf(p.GetDevice()), GroupsCause: p.GetGroupsCause()}
	if t := p.GetAuthTime(); t != nil {
		i.AuthTime = t.AsTime().Truncate(time.Second)
	}
	return i
}
