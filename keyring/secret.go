package keyring

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// The text format of a provisioning key is iapk_<id>_<body><sum>.
const (
	secretPrefix  = "iapk_"
	publicPrefix  = "iapj_" // for a key that requires a token and is therefore not secret
	secretIDLen   = 16
	secretBodyLen = 90
	secretSumLen  = 6
	secretLen     = len(secretPrefix) + secretIDLen + 1 + secretBodyLen + secretSumLen

	secretVersion  = 1
	secretBodySize = 2 + ed25519.SeedSize + sha256.Size // version, flags, seed, pin

	maxSecretInput = 1024 // allows for whitespace around the key in a file
)

// KeyFormatError describes why a string is not a well-formed provisioning key. Every error from ParseSecret
// wraps a KeyFormatError.
type KeyFormatError string

func (e KeyFormatError) Error() string { return string(e) }

// The format errors, in the order in which ParseSecret checks for them.
const (
	ErrKeyTooLong  KeyFormatError = "far too long"
	ErrKeyPrefix   KeyFormatError = "does not begin with iapk_"
	ErrKeyLength   KeyFormatError = "wrong length: cut off, or something was added"
	ErrKeyID       KeyFormatError = "the id is not 16 characters of a-z and 2-7 between underscores"
	ErrKeyAlphabet KeyFormatError = "characters outside 0-9, A-Z, a-z after the id"
	ErrKeyChecksum KeyFormatError = "wrong checksum: mistyped or damaged"
	ErrKeyOverflow KeyFormatError = "the body overflows"
	ErrKeyVersion  KeyFormatError = "unknown version: written by a newer iapmesh"
	ErrKeyFlags    KeyFormatError = "unknown flags: written by a newer iapmesh"
	ErrKeyMismatch KeyFormatError = "the id is not that of the key"
)

// ProvisioningSecret is the credential that a joining node holds: an Ed25519 seed and the pin of the mesh's
// root CA. Only String reveals the secret. Any other way of printing or logging it shows just the key ID.
type ProvisioningSecret struct {
	// m is a function to hide the secret from fmt. When a ProvisioningSecret is an unexported field of another
	// struct, fmt prints it without calling its methods, and even follows pointers if the verb is wrong. For a
	// function, fmt prints only the address.
	m func() *secretMaterial
}

type secretMaterial struct {
	key    ed25519.PrivateKey
	pin    [sha256.Size]byte
	public bool
}

func holdSecret(m *secretMaterial) ProvisioningSecret {
	return ProvisioningSecret{func() *secretMaterial { return m }}
}

// KeyID derives a provisioning key's ID from its public key. The ID is the base32 encoding of the first 10
// bytes of the key's SHA-256 hash: 16 characters from a-z and 2-7.
func KeyID(pub ed25519.PublicKey) string {
	sum := sha256.Sum256(pub)
	return strings.ToLower(base32.StdEncoding.EncodeToString(sum[:10]))
}

// validKeyID reports whether s has the format of a key ID.
func validKeyID(s string) bool {
	return len(s) == secretIDLen && strings.Trim(s, "abcdefghijklmnopqrstuvwxyz234567") == ""
}

// GenerateKey generates a provisioning key for the mesh whose root CA has the given pin. If random is nil,
// crypto/rand is used.
func GenerateKey(pin [sha256.Size]byte, random io.Reader) (ProvisioningSecret, error) {
	if random == nil {
		random = rand.Reader
	}
	seed := make([]byte, ed25519.SeedSize)
	if _, err := io.ReadFull(random, seed); err != nil {
		return ProvisioningSecret{}, fmt.Errorf("generate provisioning key: %w", err)
	}
	return holdSecret(&secretMaterial{key: ed25519.NewKeyFromSeed(seed), pin: pin}), nil
}

// ParseSecret parses the output of String, ignoring surrounding whitespace. Errors are Invalid, wrap a
// KeyFormatError, and never include any of the input.
func ParseSecret(s string) (ProvisioningSecret, error) {
	m, err := parseSecret(s)
	if err != nil {
		return ProvisioningSecret{}, fault.New(fault.Invalid, "provisioning key: %w", err)
	}
	return holdSecret(m), nil
}

func parseSecret(s string) (*secretMaterial, error) {
	if len(s) > maxSecretInput {
		return nil, ErrKeyTooLong
	}

	s = strings.TrimSpace(s)
	rest, ok := strings.CutPrefix(s, secretPrefix)
	public := !ok
	if public {
		rest, ok = strings.CutPrefix(s, publicPrefix)
	}
	switch {
	case !ok:
		return nil, ErrKeyPrefix
	case len(s) != secretLen:
		return nil, ErrKeyLength
	}

	id, text := rest[:secretIDLen], rest[secretIDLen+1:]
	if rest[secretIDLen] != '_' || !validKeyID(id) {
		return nil, ErrKeyID
	}
	if strings.Trim(text, base62Digits) != "" {
		return nil, ErrKeyAlphabet
	}

	signed, sum := s[:secretLen-secretSumLen], s[secretLen-secretSumLen:]
	if sum != secretSum(signed) {
		return nil, ErrKeyChecksum
	}

	body, ok := parseBase62(text[:secretBodyLen], secretBodySize)
	switch {
	case !ok:
		return nil, ErrKeyOverflow
	case body[0] != secretVersion:
		return nil, ErrKeyVersion
	case body[1] != 0:
		return nil, ErrKeyFlags
	}

	m := &secretMaterial{key: ed25519.NewKeyFromSeed(body[2 : 2+ed25519.SeedSize]), public: public}
	copy(m.pin[:], body[2+ed25519.SeedSize:])
	if id != KeyID(m.key.Public().(ed25519.PublicKey)) {
		return nil, ErrKeyMismatch
	}
	return m, nil
}

func secretSum(signed string) string {
	return base62(binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE([]byte(signed))), secretSumLen)
}

// IsZero reports whether s holds no key.
func (s ProvisioningSecret) IsZero() bool { return s.m == nil }

// ID returns the key's ID, or "" for the zero value.
func (s ProvisioningSecret) ID() string {
	if s.m == nil {
		return ""
	}
	return KeyID(s.PublicKey())
}

// PublicKey returns the public key, which is the part that the mesh stores. It returns nil for the zero
// value.
func (s ProvisioningSecret) PublicKey() ed25519.PublicKey {
	if s.m == nil {
		return nil
	}
	return s.m().key.Public().(ed25519.PublicKey)
}

// PrivateKey returns the key that signs join requests, or nil for the zero value.
func (s ProvisioningSecret) PrivateKey() ed25519.PrivateKey {
	if s.m == nil {
		return nil
	}
	return s.m().key
}

// Pin returns the SHA-256 hash of the mesh root CA's public key (SPKI). A node that joins with this key
// trusts only that root.
func (s ProvisioningSecret) Pin() [sha256.Size]byte {
	if s.m == nil {
		return [sha256.Size]byte{}
	}
	return s.m().pin
}

// AsPublic returns the same key with the prefix iapj_, which marks it as not secret. This is accurate only if
// the key's record has a TokenRule.
func (s ProvisioningSecret) AsPublic() ProvisioningSecret {
	if s.m == nil {
		return s
	}
	m := *s.m()
	m.public = true
	return holdSecret(&m)
}

// IsPublic reports whether the key has the iapj_ prefix. See AsPublic.
func (s ProvisioningSecret) IsPublic() bool { return s.m != nil && s.m().public }

func (s ProvisioningSecret) prefix() string {
	if s.IsPublic() {
		return publicPrefix
	}
	return secretPrefix
}

// String returns the full 118-character key, including the secret. Call it only to hand the key over for
// joining.
func (s ProvisioningSecret) String() string {
	if s.m == nil {
		return ""
	}
	body := append([]byte{secretVersion, 0}, s.m().key.Seed()...)
	body = append(body, s.m().pin[:]...)
	signed := s.prefix() + s.ID() + "_" + base62(body, secretBodyLen)
	return signed + secretSum(signed)
}

func (s ProvisioningSecret) redacted() string { return s.prefix() + s.ID() + "_[redacted]" }

// Format implements fmt.Formatter. It prints only the key ID, regardless of the verb.
func (s ProvisioningSecret) Format(f fmt.State, _ rune) { io.WriteString(f, s.redacted()) }

// GoString implements fmt.GoStringer. It shows only the key ID.
func (s ProvisioningSecret) GoString() string { return s.redacted() }

// LogValue implements slog.LogValuer. It shows only the key ID.
func (s ProvisioningSecret) LogValue() slog.Value { return slog.StringValue(s.redacted()) }

// MarshalText always fails, so that the secret is never serialized by accident as part of another value. Use
// String to write it out deliberately.
func (s ProvisioningSecret) MarshalText() ([]byte, error) {
	return nil, fault.New(fault.Internal, "provisioning key %s: a secret key must not be marshalled", s.ID())
}
