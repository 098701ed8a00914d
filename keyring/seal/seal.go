// Package seal encrypts secrets at rest. A Sealer encrypts a node's data directory with a data key, which a
// key file or a KMS protects. A GroupKey encrypts what several nodes must share, and is itself encrypted
// for each member of the recipient group (HPKE). See docs/decisions/0017-a-kms-can-open-the-seal.md.
//
// Invariants. There is no data key for the whole mesh: a stolen disk opens at most itself. Data can be
// decrypted only with the context, or the name and version, with which it was encrypted. This package does
// not log, and no error contains a key, a plaintext, or the URL of a key provider that contains a key. Who
// is a member, and when keys are rotated, is decided by keyring and the leader.
package seal

import (
	"crypto/rand"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	version   = 1
	keySize   = 32
	nonceSize = 24 // of XAES-256-GCM
	overhead  = 1 + nonceSize + tagSize
)

// Overhead is by how many bytes sealing makes a plaintext longer.
const Overhead = overhead

// Sealer seals what a node writes into its data directory. It is safe for concurrent use.
type Sealer struct {
	aead     *xaes
	provider string
}

func newSealer(dataKey []byte, provider string) (*Sealer, error) {
	aead, err := newXAES(dataKey)
	if err != nil {
		return nil, err
	}
	return &Sealer{aead, provider}, nil
}

// KeyProvider is the URL of the key provider that opened it, without any key.
func (s *Sealer) KeyProvider() string { return s.provider }

// Seal encrypts: version(1)=1 ‖ nonce(24) ‖ ciphertext and tag, XAES-256-GCM (C2SP) under a random nonce.
// context says what is sealed and where it lies; it is authenticated, not stored, and Open needs the same.
func (s *Sealer) Seal(plaintext, context []byte) ([]byte, error) {
	return s.aead.seal(plaintext, context), nil
}

// Open decrypts what Seal made. Internal: it was damaged, sealed under another data key, or for another
// context.
func (s *Sealer) Open(sealed, context []byte) ([]byte, error) { return s.aead.open(sealed, context) }

// String keeps the key out of logs.
func (s *Sealer) String() string { return "sealer" }

// seal puts version and nonce before the ciphertext. The version is authenticated with the context.
func (x *xaes) seal(plaintext, context []byte) []byte {
	out := make([]byte, 1+nonceSize, overhead+len(plaintext))
	out[0] = version
	rand.Read(out[1:]) // never fails: crypto/rand ends the process instead
	return x.sealTo(out, out[1:1+nonceSize], plaintext, aad(context))
}

func (x *xaes) open(sealed, context []byte) ([]byte, error) {
	switch {
	case len(sealed) < overhead:
		return nil, fault.New(fault.Internal, "decrypt: the data is truncated after %d bytes", len(sealed))
	case sealed[0] != version:
		return nil, fault.New(fault.Internal, "decrypt: unknown version %d", sealed[0])
	}
	plaintext, err := x.openTo(nil, sealed[1:1+nonceSize], sealed[1+nonceSize:], aad(context))
	if err != nil {
		return nil, fault.New(fault.Internal,
			"decrypt: the data is damaged, or was encrypted with a different key or for a different location")
	}
	return plaintext, nil
}

func aad(context []byte) []byte {
	return append(append(make([]byte, 0, 1+len(context)), version), context...)
}
