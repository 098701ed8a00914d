package seal

import (
	"crypto/ecdh"
	"crypto/hpke"
	"fmt"
	"io"
	"log/slog"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// maxWrapped is the maximum plaintext size for HPKE encryption to a node, which is meant for keys rather than
// bulk data.
const maxWrapped = 64 << 10

// SealingKey is a node's HPKE private key, using DHKEM(X25519, HKDF-SHA256). Printing or logging it does not
// reveal the key.
type SealingKey struct {
	k func() hpke.PrivateKey // a function hides the key from fmt; see keyring.ProvisioningSecret
}

func kem() hpke.KEM { return hpke.DHKEM(ecdh.X25519()) }

func holdKey(k hpke.PrivateKey) SealingKey { return SealingKey{func() hpke.PrivateKey { return k }} }

// GenerateSealingKey generates a new sealing key for a node.
func GenerateSealingKey() (SealingKey, error) {
	k, err := kem().GenerateKey()
	if err != nil {
		return SealingKey{}, fmt.Errorf("generate sealing key: %w", err)
	}
	return holdKey(k), nil
}

// ParseSealingKey parses the 32-byte private key returned by Bytes.
func ParseSealingKey(b []byte) (SealingKey, error) {
	k, err := kem().NewPrivateKey(b)
	if err != nil {
		return SealingKey{}, fault.New(fault.Invalid, "sealing key: it has %d bytes, must be an X25519 private "+
			"key of 32",
			len(b))
	}
	return holdKey(k), nil
}

// Bytes returns the 32-byte private key. The caller must encrypt it before storing it.
func (k SealingKey) Bytes() ([]byte, error) {
	if k.k == nil {
		return nil, fault.New(fault.Internal, "sealing key is missing")
	}
	return k.k().Bytes()
}

// PublicKey returns the 32-byte public key that is stored in the node's record, or nil for the zero value.
func (k SealingKey) PublicKey() []byte {
	if k.k == nil {
		return nil
	}
	return k.k().PublicKey().Bytes()
}

// Format implements fmt.Formatter. It prints a placeholder instead of the key, regardless of the verb.
func (k SealingKey) Format(f fmt.State, _ rune) { io.WriteString(f, "[sealing key]") }

// LogValue implements slog.LogValuer. It shows a placeholder instead of the key.
func (k SealingKey) LogValue() slog.Value { return slog.StringValue("[sealing key]") }

// WrapTo encrypts plaintext to the public sealing key pub, using HPKE base mode with HKDF-SHA256 and
// AES-256-GCM. The result is the 32-byte encapsulated key followed by the ciphertext. info identifies the
// purpose, and the same value must be passed to UnwrapFrom.
func WrapTo(pub, info, plaintext []byte) ([]byte, error) {
	if len(plaintext) > maxWrapped {
		return nil, fault.New(fault.Invalid, "encrypt: too large (%d bytes; the limit is %d)", len(plaintext),
			maxWrapped)
	}
	k, err := kem().NewPublicKey(pub)
	if err != nil {
		return nil, fault.New(fault.Invalid, "sealing key: it has %d bytes, must be an X25519 public key of 32",
			len(pub))
	}
	out, err := hpke.Seal(k, hpke.HKDFSHA256(), hpke.AES256GCM(), info, plaintext)
	if err != nil {
		return nil, fault.New(fault.Invalid, "encrypt for a sealing key: %w", err)
	}
	return out, nil
}

// UnwrapFrom decrypts the output of WrapTo. It returns Denied if the data is corrupt or was encrypted for a
// different key or purpose.
func UnwrapFrom(priv SealingKey, info, wrapped []byte) ([]byte, error) {
	if priv.k == nil {
		return nil, fault.New(fault.Internal, "sealing key is missing")
	}
	if len(wrapped) > maxWrapped+encapsulatedSize+tagSize {
		return nil, fault.New(fault.Invalid, "decrypt: too large (%d bytes)", len(wrapped))
	}
	out, err := hpke.Open(priv.k(), hpke.HKDFSHA256(), hpke.AES256GCM(), info, wrapped)
	if err != nil {
		return nil, fault.New(fault.Denied, "decrypt: the data is damaged, or is for another sealing key or "+
			"purpose")
	}
	return out, nil
}

const encapsulatedSize = 32 // size of an X25519 encapsulated key

// bind concatenates a domain separator and length-prefixed fields, so that different field lists never
// produce the same bytes.
func bind(domain string, fields ...string) []byte {
	out := []byte(domain)
	for _, f := range fields {
		out = append(out, byte(len(f)>>24), byte(len(f)>>16), byte(len(f)>>8), byte(len(f)))
		out = append(out, f...)
	}
	return out
}
