package secrets

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/certlist"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// everywhereWithin is how long PutACME waits for nodes to receive a file. If the ACME CA then queries a node
// that is still behind, the leader retries.
const everywhereWithin = 15 * time.Second

// certificateFiles is the name prefix of certificates, their private keys, and certmagic's metadata for them.
const certificateFiles = keyring.SecretACME + "certificates:"

func isACME(s *keyring.Secret) bool {
	return (s.RecipientGroup == keyring.GroupProxies || s.RecipientGroup == keyring.GroupControl) &&
		strings.HasPrefix(s.Name, keyring.SecretACME)
}

// PutACME stores a file from node/control/acme as a secret of a recipient group. If everywhere is true, it
// waits up to everywhereWithin for every live node to receive the file.
func (s *Service) PutACME(ctx context.Context, group, name string, value []byte, everywhere bool) error {
	at, err := s.store(ctx, "store "+name, plainSecret{group, name, value},
		func(t *txn.Tx, stored *keyring.Secret) error {
			if host, ok := certlist.ACMEHost(name); ok {
				t.Record(action.ObtainCertificate, "leader", map[string]string{"host": host})
			} else {
				t.Upkeep(action.OfKeys)
			}
			return admitACME(t, stored)
		})
	if err != nil || !everywhere {
		return err
	}

	waiting, cancel := context.WithTimeout(ctx, everywhereWithin)
	defer cancel()
	err = s.WatchRollout(waiting, at, false, func(*iapmeshv1.Rollout) error { return nil })
	if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		return nil
	}
	return err
}

// DeleteACME deletes files that were stored with PutACME.
func (s *Service) DeleteACME(ctx context.Context, group string, names []string) error {
	_, err := s.Act(ctx, "delete files of ACME", func(t *txn.Tx) error {
		t.Upkeep(action.OfKeys)
		for _, name := range names {
			if have, err := t.Get(state.SecretPath(group, name)); err != nil {
				return err
			} else if have != nil {
				t.Delete(state.SecretPath(group, name))
			}
		}
		return nil
	})
	return err
}

// replaceCertificate makes node/control/acme obtain a new certificate with a new private key, because the
// current key may be compromised. It deletes the certificate's metadata, which causes certmagic to request a
// new certificate. Proxies serve the old certificate until then. It does nothing unless secret is a
// certificate's private key.
func replaceCertificate(t *txn.Tx, secret *keyring.Secret) error {
	site, ok := strings.CutSuffix(secret.Name, ".key")
	if !ok || !strings.HasPrefix(secret.Name, certificateFiles) {
		return nil
	}
	notes := state.SecretPath(keyring.GroupControl, site+".json")
	have, err := t.Get(notes)
	if have != nil {
		t.Delete(notes)
	}
	return err
}
