package keyring

import (
	"crypto/ed25519"
	"encoding/hex"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// maxPublicKeyText is the maximum input length for ParsePublicKey. It leaves room for an ID, a hex-encoded
// key and whitespace.
const maxPublicKeyText = 256

// PublicKeyText formats a provisioning key's public key as "<id> <hex>", for copying between machines.
func PublicKeyText(pub ed25519.PublicKey) string { return KeyID(pub) + " " + hex.EncodeToString(pub) }

// ParsePublicKey parses the output of PublicKeyText, or just the hex-encoded key. If the ID is present, it
// serves as a checksum for the key.
func ParsePublicKey(s string) (ed25519.PublicKey, error) {
	if len(s) > maxPublicKeyText {
		return nil, fault.New(fault.Invalid, "public key: got %d characters, expected 64 hex digits", len(s))
	}

	words := strings.Fields(s)
	if len(words) == 0 || len(words) > 2 {
		return nil, fault.New(fault.Invalid, "public key: must be 64 hex digits, with or without the key's id "+
			"before them")
	}
	if strings.HasPrefix(words[0], secretPrefix) {
		return nil, fault.New(fault.Invalid,
			"public key: this is the secret key, not the public one. Do not share it")
	}

	pub, err := hex.DecodeString(words[len(words)-1])
	if err != nil || len(pub) != ed25519.PublicKeySize {
		return nil, fault.New(fault.Invalid, "public key: must be 64 hex digits")
	}
	if len(words) == 2 && words[0] != KeyID(pub) {
		return nil, fault.New(fault.Invalid, "public key: it belongs to key %s, not to %.40s: check that you "+
			"copied it completely",
			KeyID(pub), words[0])
	}
	return pub, nil
}

// lowOrder reports whether pub is a low-order point, for which signatures can be forged without a private
// key. Key generation never produces such a point, but users can supply their own public key, and might well
// enter 64 zeros.
func lowOrder(pub ed25519.PublicKey) bool {
	y := slices.Clone(pub)
	y[31] &= 0x7f // clear the sign bit
	return slices.Contains(lowOrderPoints(), hex.EncodeToString(y))
}

// lowOrderPoints returns the y coordinates of the points of order 1, 2, 4 and 8, including their
// non-canonical encodings.
func lowOrderPoints() []string {
	return []string{
		"0000000000000000000000000000000000000000000000000000000000000000",
		"0100000000000000000000000000000000000000000000000000000000000000",
		"26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05",
		"c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a",
		"ecffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
		"edffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
		"eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
	}
}
