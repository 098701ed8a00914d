package secrets

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// everywhereWithin is how long PutACME waits for nodes. The CA may ask one that is behind, and the leader
// tries again.
const everywhereWithin = 15 * time.Second

// certificateFiles begins the names of certificates, their private keys, and certmagic's notes on them.
const certificateFiles = keyring.SecretACME + "certificates:"

func isACME(s *keyring.Secret) bool {
	return (s.RecipientGroup == keyring.GroupProxies || s.RecipientGroup == keyring.GroupControl) &&
		strings.HasPrefix(s.Name, keyring.SecretACME)
}

// PutACME writes a file of node/acme as a secret of a recipient group. With everywhere, it returns when every
// live node has it.
func (s *Service) PutACME(ctx context.Context, group, name string, value []byte, everywhere bool) error {
	at, err := s.store(ctx, "store "+name, plainSecret{group, name, value},
		func(t *txn.Tx, stored *keyring.Secret) error {
			if host, ok := certifiedHost(name); ok {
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

// certifiedHost is the host whose certificate a file holds; ok is false for other files.
func certifiedHost(name string) (host string, ok bool) {
	site, ok := strings.CutSuffix(name, ".crt")
	host = strings.Replace(site[strings.LastIndexByte(site, ':')+1:], "wildcard_", "*", 1)
	return host, ok && strings.HasPrefix(name, certificateFiles)
}

// DeleteACME deletes such secrets.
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

// replaceCertificate has node/acme obtain a certificate anew, with another private key, because somebody else
// may have the present one. Proxies serve that until then. certmagic does so if its notes on a certificate
// are missing. It does nothing unless the secret is the private key of a certificate.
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
