package raftstore

import (
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/crypto/chacha20poly1305"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Seal encrypts the data that this member stores on disk. It is an AEAD under the node's local key, with
// context as the associated data. Package keyring/seal provides an implementation.
type Seal interface {
	Seal(plaintext, context []byte) ([]byte, error)
	Open(sealed, context []byte) ([]byte, error)
}

const (
	keyFile    = "store.key"
	keyContext = "iapmesh/raft/store-key/v1/" // followed by the node ID
)

// keys holds the encryption keys derived from the store key, which is 32 random bytes stored sealed in the
// data directory. With this indirection, the possibly slow seal is called only once per start, and no AES key
// reaches GCM's limit of 2^32 random nonces.
type keys struct {
	log, marker cipher.AEAD // XChaCha20-Poly1305, which has no practical limit on random nonces
	root        []byte      // the store key, from which each snapshot's key is derived
}

// openKeys unseals the store key, or generates one if the directory is new.
func openKeys(dir, node string, seal Seal) (*keys, error) {
	path := filepath.Join(dir, keyFile)
	sealed, err := os.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return createKeys(dir, path, node, seal)
	case err != nil:
		return nil, fmt.Errorf("read store key: %w", err)
	}
	root, err := seal.Open(sealed, []byte(keyContext+node))
	if err != nil {
		return nil, fmt.Errorf("decrypt %s: the file was changed, or belongs to another node or seal: %w", path,
			err)
	}
	if len(root) != 32 {
		return nil, fault.New(fault.Invalid, "decrypt %s: the key has %d bytes, expected 32", path, len(root))
	}
	return deriveKeys(root)
}

func createKeys(dir, path, node string, seal Seal) (*keys, error) {
	for _, name := range []string{walDir, "snapshots"} {
		if names, err := os.ReadDir(filepath.Join(dir, name)); err == nil && len(names) > 0 {
			return nil, fault.New(fault.Invalid, "%s is missing, and the data in %s cannot be decrypted without it",
				path,
				filepath.Join(dir, name))
		}
	}
	root := derive.Random(32)
	sealed, err := seal.Seal(root, []byte(keyContext+node))
	if err != nil {
		return nil, fmt.Errorf("seal store key: %w", err)
	}
	if err := atomicfile.Write(path, sealed, 0o600); err != nil {
		return nil, fmt.Errorf("write store key: %w", err)
	}
	return deriveKeys(root)
}

func deriveKeys(root []byte) (*keys, error) {
	k := &keys{root: root}
	for purpose, aead := range map[string]*cipher.AEAD{"log": &k.log, "marker": &k.marker} {
		key, err := hkdf.Key(sha256.New, root, nil, "iapmesh/raft/"+purpose+"/v1", 32)
		if err != nil {
			return nil, fmt.Errorf("derive %s key: %w", purpose, err)
		}
		if *aead, err = chacha20poly1305.NewX(key); err != nil {
			return nil, fmt.Errorf("derive %s key: %w", purpose, err)
		}
	}
	return k, nil
}

// snapshot returns the cipher for the snapshot with the given salt. The salt is random, so the key is unique
// and nonces can be a counter that starts at zero.
func (k *keys) snapshot(salt []byte) (cipher.AEAD, error) {
	key, err := hkdf.Key(sha256.New, k.root, salt, "iapmesh/raft/snapshot/v1", 32)
	if err != nil {
		return nil, fmt.Errorf("derive snapshot key: %w", err)
	}
	return chacha20poly1305.New(key)
}

// sealRandom encrypts plaintext with a random nonce and appends nonce ‖ ciphertext to dst.
func sealRandom(aead cipher.AEAD, dst, plaintext, context []byte) []byte {
	n := len(dst)
	dst = append(dst, make([]byte, aead.NonceSize())...)
	nonce := dst[n:]
	rand.Read(nonce)
	return aead.Seal(dst, nonce, plaintext, context)
}

// openRandom is the inverse of sealRandom. Its result shares no memory with sealed.
func openRandom(aead cipher.AEAD, sealed, context []byte) ([]byte, error) {
	if len(sealed) < aead.NonceSize() {
		return nil, fault.New(fault.Invalid, "%d bytes are too few for a nonce", len(sealed))
	}
	return aead.Open(nil, sealed[:aead.NonceSize()], sealed[aead.NonceSize():], context)
}
