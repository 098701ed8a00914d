// Package seal encrypts secrets at rest. A Sealer encrypts a node's data directory with a data key, which is
// protected by a key file or a KMS. A GroupKey encrypts the secrets that several nodes share, and is itself
// encrypted with HPKE for each member of the recipient group. See
// docs/decisions/0017-the-seal-cipher-and-kms.md.
//
// There is no mesh-wide data key, so a stolen disk exposes at most its own data. Data can be decrypted only
// with the same context, or the same name and version, that it was encrypted with. This package does not log,
// and its errors never contain a key, a plaintext, or a key provider URL that embeds a key. Package keyring
// and the leader decide group membership and when to rotate keys.
package seal

import (
	"crypto/rand"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	version   = 1
	keySize   = 32
	nonceSize = 24 // size of an XAES-256-GCM nonce
	overhead  = 1 + nonceSize + tagSize
)

// Overhead is the number of bytes that sealing adds to a plaintext.
const Overhead = overhead

// Sealer encrypts the data that a node writes to its data directory. It is safe for concurrent use.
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

// KeyProvider returns the URL of the key provider that unwrapped the data key, with any embedded key removed.
func (s *Sealer) KeyProvider() string { return s.provider }

// Seal encrypts plaintext with XAES-256-GCM (C2SP) and a random nonce. The result is a version byte (1), the
// 24-byte nonce, and the ciphertext with its tag. context identifies the data and where it is stored. It is
// authenticated but not included in the result, and the same value must be passed to Open.
func (s *Sealer) Seal(plaintext, context []byte) ([]byte, error) {
	return s.aead.seal(plaintext, context), nil
}

// Open decrypts the output of Seal. It returns Internal if the data is corrupt or was sealed with a different
// data key or context.
func (s *Sealer) Open(sealed, context []byte) ([]byte, error) { return s.aead.open(sealed, context) }

// String returns a placeholder, to keep the key out of logs.
func (s *Sealer) String() string { return "sealer" }

// seal encrypts plaintext and prepends the version and nonce. The version is authenticated along with the
// context.
func (x *xaes) seal(plaintext, context []byte) []byte {
	out := make([]byte, 1+nonceSize, overhead+len(plaintext))
	out[0] = version
	rand.Read(out[1:]) // never returns an error; crypto/rand crashes the process instead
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
