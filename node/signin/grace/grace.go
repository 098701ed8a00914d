// Package grace keeps data readable that proxies encrypted with the hand-off secret or an affinity secret,
// after a node's orderly departure has rotated that secret (docs/decisions/0077). The leader stores the
// previous values in a second secret of the same recipient group, and proxies decrypt through Keys.
//
// Each reader decides independently when a grace period has ended: by its own clock, by a revocation or
// quarantine in its view, or because the list was written for a different secret.
//
// Proxies try previous secrets in turn, because a ciphertext has no key ID. The old secret is still
// used for encryption for two minutes, so that a lagging proxy can finish a sign-in.
package grace

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
)

// Window is how long a previous secret can still decrypt after it was last used for encryption. Both windows
// are documented in SECURITY.md.
type Window time.Duration

const (
	// SignIn is the window for anything that grants access. It is longer than the longest sign-in.
	SignIn = Window(15 * time.Minute)
	// Cookie is the window for state that clients store: a browser's upstream affinity, an MCP session, and
	// sign-out data.
	Cookie    = Window(cookieFor)
	cookieFor = 7 * 24 * time.Hour
)

const (
	// Overlap is how long proxies keep encrypting with the previous secret, so that every proxy has the new
	// secret before it is used.
	Overlap = 2 * keyring.Skew
	// MaxEarlier limits the number of previous secrets in a List, and thus the work spent on a ciphertext that
	// no secret decrypts. Rotations caused by nodes leaving add one secret per hour.
	MaxEarlier = 256
	// SecretSize is the size in bytes of the hand-off secret and of each affinity secret.
	SecretSize = 32
)

// ListName returns the name of the secret that stores the previous values of secret.
func ListName(secret string) string { return secret + "-earlier" }

// Earlier is a previous value of a secret.
type Earlier struct {
	Secret []byte
	Until  time.Time // when proxies stop encrypting with it
}

// List holds the previous values of one secret, newest first.
type List struct {
	Written time.Time // when the newest value in the list was replaced
	Earlier []Earlier
}

// A List is encoded as the fingerprint of the current secret, followed by Written and then each entry's
// Secret and Until. Times are big-endian Unix milliseconds.
const (
	timeSize   = 8
	headerSize = sha256.Size + timeSize
	entrySize  = SecretSize + timeSize
)

func fingerprint(present []byte) []byte {
	sum := sha256.Sum256(slices.Concat([]byte("iapmesh/earlier-secrets/v1"), present))
	return sum[:]
}

// Encode serializes the list and binds it to present, the current secret.
func (l List) Encode(present []byte) []byte {
	out := binary.BigEndian.AppendUint64(fingerprint(present), uint64(l.Written.UnixMilli()))
	for _, e := range l.Earlier[:min(len(l.Earlier), MaxEarlier)] {
		out = binary.BigEndian.AppendUint64(append(out, e.Secret...), uint64(e.Until.UnixMilli()))
	}
	return out
}

// Decode parses a list. It returns an empty list unless Encode produced the data for the same current secret.
func Decode(encoded, present []byte) List {
	entries := len(encoded) - headerSize
	if entries < 0 || entries > MaxEarlier*entrySize || entries%entrySize != 0 ||
		!bytes.HasPrefix(encoded, fingerprint(present)) {
		return List{}
	}
	l := List{Written: timeOf(encoded[sha256.Size:])}
	for e := range slices.Chunk(encoded[headerSize:], entrySize) {
		l.Earlier = append(l.Earlier, Earlier{Secret: e[:SecretSize], Until: timeOf(e[SecretSize:])})
	}
	return l
}

func timeOf(b []byte) time.Time { return time.UnixMilli(int64(binary.BigEndian.Uint64(b))) }

// Ended reports whether a revocation or quarantine has ended the grace period of every secret in the list.
func (l List) Ended(s *keyring.Snapshot, group string) bool {
	return !l.Written.After(s.DistrustedAt(group))
}

// Decrypts reports whether the secret may still be used for decryption within window w. An Until far in the
// future comes from a wrong clock and must not extend the window.
func (e Earlier) Decrypts(w Window, now time.Time) bool {
	age := now.Sub(e.Until)
	return age < time.Duration(w) && age > -time.Duration(SignIn)
}
