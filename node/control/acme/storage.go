package acme

import (
	"context"
	"crypto/tls"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/caddyserver/certmagic"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
)

// storage implements certmagic.Storage on the replicated state. Its locks are local to the process, because
// only the leader runs certmagic.
type storage struct {
	Config
	group uint32 // version of the proxies' key when certmagic started
	mu    sync.Mutex
	locks map[string]chan struct{} // each channel is closed on unlock; guarded by mu
}

var _ certmagic.Storage = (*storage)(nil)

// find returns the secret that stores a file, or nil if there is none.
func (s *storage) find(key string) *keyring.Secret {
	return s.Views.Load().Keyring.Secrets[groupOf(key)+"/"+secretOf(key)]
}

// keys returns the keys of all files at or below the given key.
func (s *storage) keys(below string) []string {
	below = strings.TrimSuffix(below, "/")
	var keys []string
	for _, secret := range s.Views.Load().Keyring.Secrets {
		key, ours := keyOf(secret.Name)
		if ours && (below == "" || key == below || strings.HasPrefix(key, below+"/")) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}

// finishWithin is how long a write may continue after certmagic is stopped.
const finishWithin = 10 * time.Second

// finishing returns a context that outlives ctx. certmagic writes a private key and then its certificate. If
// it were interrupted in between, it would delete the key, and no proxy could serve the host.
func finishing(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), finishWithin)
}

// Store implements certmagic.Storage. For a challenge, it waits until all nodes have the value, because the
// CA may contact any of them.
func (s *storage) Store(ctx context.Context, key string, value []byte) error {
	if strings.HasPrefix(key, "certificates/") && strings.HasSuffix(key, ".json") &&
		s.Views.Load().Keyring.Groups[keyring.GroupProxies].Version != s.group {
		// The proxies' key has changed since certmagic started, so a revoked proxy may have the certificate's
		// private key. Skip writing the metadata, which makes certmagic obtain a new certificate.
		return nil
	}
	if !isChallenge(key) {
		var cancel context.CancelFunc
		ctx, cancel = finishing(ctx)
		defer cancel()
	}
	return s.Writer.PutACME(ctx, groupOf(key), secretOf(key), value, isChallenge(key))
}

// Load implements certmagic.Storage.
func (s *storage) Load(_ context.Context, key string) ([]byte, error) {
	value, err := s.Opener.Open(s.Views.Load().Keyring, groupOf(key), secretOf(key))
	if fault.Is(err, fault.NotFound) {
		return nil, fs.ErrNotExist
	}
	return value, err
}

// Delete implements certmagic.Storage.
func (s *storage) Delete(ctx context.Context, key string) error {
	ctx, cancel := finishing(ctx)
	defer cancel()
	return s.delete(ctx, s.keys(key))
}

func (s *storage) delete(ctx context.Context, keys []string) error {
	names := map[string][]string{}
	for _, key := range keys {
		names[groupOf(key)] = append(names[groupOf(key)], secretOf(key))
	}
	for group, all := range names {
		if err := s.Writer.DeleteACME(ctx, group, all); err != nil {
			return err
		}
	}
	return nil
}

// Exists implements certmagic.Storage.
func (s *storage) Exists(_ context.Context, key string) bool {
	return s.find(key) != nil || len(s.keys(key)) > 0
}

// List implements certmagic.Storage.
func (s *storage) List(_ context.Context, below string, recursive bool) ([]string, error) {
	found := map[string]bool{}
	below = strings.TrimSuffix(below, "/")
	for _, key := range s.keys(below) {
		if rest := strings.TrimPrefix(strings.TrimPrefix(key, below), "/"); !recursive {
			rest, _, _ = strings.Cut(rest, "/")
			key = path.Join(below, rest)
		}
		found[key] = true
	}
	if len(found) == 0 {
		return nil, fs.ErrNotExist
	}
	return slices.Sorted(maps.Keys(found)), nil
}

// Stat implements certmagic.Storage.
func (s *storage) Stat(_ context.Context, key string) (certmagic.KeyInfo, error) {
	if secret := s.find(key); secret != nil {
		return certmagic.KeyInfo{Key: key, Modified: secret.At, Size: int64(len(secret.Ciphertext)),
			IsTerminal: true}, nil
	}
	if len(s.keys(key)) > 0 {
		return certmagic.KeyInfo{Key: key}, nil
	}
	return certmagic.KeyInfo{}, fs.ErrNotExist
}

// Lock implements certmagic.Storage.
func (s *storage) Lock(ctx context.Context, name string) error {
	for {
		s.mu.Lock()
		held := s.locks[name]
		if held == nil {
			s.locks[name] = make(chan struct{})
		}
		s.mu.Unlock()
		if held == nil {
			return nil
		}
		if err := wait.For(ctx, held); err != nil {
			return err
		}
	}
}

// Unlock implements certmagic.Storage.
func (s *storage) Unlock(_ context.Context, name string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if held := s.locks[name]; held != nil {
		close(held)
		delete(s.locks, name)
	}
	return nil
}

// tidy deletes challenges left by a former leader, and the certificates and expired failures of hosts that
// are no longer wanted. Certificates from an earlier issuer are kept until the current issuer has issued a
// replacement. If a former leader wrote a new private key but not its certificate, the metadata is deleted so
// that certmagic obtains both again. Unwanted certificates that may still serve a wanted host are kept until
// they are replaced; see handover.
func (s *storage) tidy(ctx context.Context, issuer string, hosts []string) (handover, error) {
	wanted := map[string]bool{}
	for _, host := range hosts {
		wanted[certmagic.StorageKeys.Safe(host)] = true
	}

	var old []string
	outgoing := handover{}
	for _, key := range s.keys("") {
		if isChallenge(key) || isFailure(key) && !wanted[path.Base(key)] && s.loadFailure(ctx, key).expired() {
			old = append(old, key)
			continue
		}
		part := strings.Split(key, "/") // certificates/<issuer>/<host>/<file>
		if len(part) != 4 || part[0] != "certificates" {
			continue
		}

		issuerPrefix := certmagic.StorageKeys.CertsPrefix(issuer)
		if !wanted[part[2]] {
			outgoing[key] = replacements(issuer, part[2], wanted)
		} else if path.Join(part[:2]...) != issuerPrefix &&
			s.find(path.Join(issuerPrefix, part[2], part[2]+".crt")) != nil {
			old = append(old, key)
		} else if site, isMetadata := strings.CutSuffix(key, ".json"); isMetadata && s.torn(ctx, site) {
			old = append(old, key)
		}
	}

	return outgoing, s.delete(ctx, append(outgoing.replaced(s), old...))
}

// torn reports whether a certificate does not match its private key.
func (s *storage) torn(ctx context.Context, site string) bool {
	chain, err := s.Load(ctx, site+".crt")
	if err != nil {
		return false
	}
	key, err := s.Load(ctx, site+".key")
	if err != nil {
		return false
	}
	_, err = tls.X509KeyPair(chain, key)
	return err != nil
}
