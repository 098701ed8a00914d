package secrets

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/state"
)

func (s *Service) makeSecret(t *txn.Tx, key seal.GroupKey, name string, size int) error {
	value := make([]byte, size)
	if _, err := io.ReadFull(s.Random, value); err != nil {
		return fmt.Errorf("generate secret %s: %w", name, err)
	}
	return Put(t, key, name, value)
}

// Put encrypts a value with a recipient group's key and writes it as the named secret.
func Put(t *txn.Tx, key seal.GroupKey, name string, value []byte) error {
	s, err := seal.NewSecret(key, name, value, t.Now)
	if err != nil {
		return err
	}
	if _, err := t.Get(state.SecretPath(s.RecipientGroup, s.Name)); err != nil {
		return err
	}
	t.Put(state.PutSecret(&s))
	return nil
}

// errKeyExposed tells ActWithKey to rotate the group's key and retry. It is never returned to callers.
var errKeyExposed = errors.New("a node that is no longer trusted has the key")

// ActWithKey is like Act, for a commit that writes secrets with the key of a recipient group. If a former
// member still has the key, even after an orderly departure, the key is rotated first. If the group is for
// proxies and does not exist yet, as in a new mesh or region, it is created.
func (s *Service) ActWithKey(
	ctx context.Context, what, group string, decide func(*txn.Tx, seal.GroupKey) error,
) (revision.Revision, error) {
	for replaced := false; ; replaced = true {
		at, err := s.Act(ctx, what, func(t *txn.Tx) error {
			a, err := t.Group(group)
			region, _ := keyring.RegionOfGroup(group)
			if fault.Is(err, fault.NotFound) && (region != "" || group == keyring.GroupProxies) {
				if err := s.createGroup(t, group, membersOf(t.View.Keyring, group)); err != nil {
					return err
				}
				t.Upkeep(action.OfKeys)
				a, err = t.Group(group)
			}
			if err != nil {
				return err
			}

			// In a large mesh, a proxy may leave during every rotation of the proxies group. Tolerate orderly
			// departures after one rotation.
			e := exposureOf(t.View.Keyring, a)
			if tolerated := replaced && group == keyring.GroupProxies && !e.urgent(); !e.none() && !tolerated {
				return errKeyExposed
			}

			key, err := s.Member.RecipientGroup(a)
			if err != nil {
				return err
			}
			return decide(t, key)
		})
		if !errors.Is(err, errKeyExposed) {
			return at, err
		}

		if err := s.removeFormerMembers(ctx, group); err != nil {
			return revision.Revision{}, err
		}
	}
}

// store writes a secret if admit accepts it. admit must also declare the commit's audit action.
func (s *Service) store(
	ctx context.Context, what string, v plainSecret, admit func(*txn.Tx, *keyring.Secret) error,
) (revision.Revision, error) {
	return s.ActWithKey(ctx, what, v.group, func(t *txn.Tx, key seal.GroupKey) error {
		if err := Put(t, key, v.name, v.value); err != nil {
			return err
		}
		secret, err := t.Secret(v.group, v.name)
		if err != nil {
			return err
		}
		return admit(t, secret)
	})
}

type plainSecret struct {
	group, name string
	value       []byte
}

// SetSecret stores a value for the proxies, such as an identity provider's client secret. The API never
// returns the value.
func (s *Service) SetSecret(
	ctx context.Context, by, name string, value []byte,
) (revision.Revision, error) {
	return s.SetValue(ctx, by, Value{Secret: Name{keyring.GroupProxies, name}, Bytes: value})
}

// Value is a new value for one copy of a secret.
type Value struct {
	Secret Name
	Bytes  []byte
	Force  bool // replace a stored certificate even if hosts or its intermediate CA are lost
}

// SetValue is like SetSecret, but stores the value for the members of v.Secret.Group.
func (s *Service) SetValue(ctx context.Context, by string, v Value) (revision.Revision, error) {
	secret, value := v.Secret, v.Bytes
	name := secret.Name
	if err := names.Valid("secret", name); err != nil {
		return revision.Revision{}, err
	}
	if len(value) == 0 || len(value) > seal.MaxSecret {
		return revision.Revision{}, fault.New(fault.Invalid, "secret %s: %d bytes, "+
			"expected 1 to %d", name, len(value),
			seal.MaxSecret)
	}

	if own := keyring.UserSecret(name); own == keyring.SecretSAML || own == keyring.SecretSAMLNext {
		if secret.Group != keyring.GroupProxies {
			return revision.Revision{}, fault.New(fault.Invalid,
				"secret %s is the SAML key, which proxies in all regions need", name)
		}
		if _, err := saml.ParseKey(value); err != nil {
			return revision.Revision{}, fmt.Errorf("secret %s is the SAML key: %w", name, err)
		}
	}

	// Proxies of release 0.8 read a certificate and its key only from well-formed PEM.
	if _, err := keypair.Decode(name, value, value); err == nil {
		value = pemtext.Clean(value)
	}

	if at, done := receipt.Earlier(ctx, nil); done {
		return at, nil
	}

	return s.store(ctx, "set secret "+name, plainSecret{secret.Group, keyring.UserSecret(name), value},
		func(t *txn.Tx, stored *keyring.Secret) error {
			if err := s.checkCertificate(t, v, stored); err != nil {
				return err
			}
			if err := checkClientCertificate(t.View.Config.Routes, v); err != nil {
				return err
			}

			t.Record(action.SetSecret, by, secret.AddTo(map[string]string{}))
			receipt.Checkpoint(ctx)
			return admitSecret(t, stored)
		})
}
