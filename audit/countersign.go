package audit

import (
	"crypto/ed25519"
	"encoding/binary"
	"errors"
	"strconv"
	"time"

	"golang.org/x/mod/sumdb/note"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Countersign adds the aggregator's signature to a checkpoint that the aggregator has verified and stored.
// The signature is a C2SP tlog-cosignature (signature type 4, Ed25519). It attests that at the given time the
// aggregator held a tree of that size and root, and no conflicting tree. The aggregator's key is named
// "iapmesh/audit/v1/<mesh>/<aggregator>".
func Countersign(signed []byte, aggregator string, s Signer, at time.Time) ([]byte, error) {
	c, err := Peek(signed)
	if err != nil {
		return nil, err
	}
	if err := CheckName(aggregator); err != nil {
		return nil, err
	}

	n, err := openAny(signed)
	if err != nil {
		return nil, err
	}

	key := &aggregatorKey{name: originPrefix + c.Mesh + "/" + aggregator, public: s.Public(), sign: s.Sign,
		at: at}
	out, err := note.Sign(n, key)
	if err != nil {
		return nil, fault.New(fault.Internal, "countersign checkpoint of %s/%s: %w", c.Node, c.Run, err)
	}
	return out, nil
}

// openAny parses a note without verifying its signatures, so that they are preserved when another signature
// is added.
func openAny(signed []byte) (*note.Note, error) {
	_, err := note.Open(signed, note.VerifierList())
	if unverified := (*note.UnverifiedNoteError)(nil); errors.As(err, &unverified) {
		return unverified.Note, nil
	}
	return nil, fault.New(fault.Invalid, "checkpoint: %w", err)
}

// VerifyCountersignature checks that the aggregator countersigned the note, and returns the signing time.
func VerifyCountersignature(signed []byte, aggregator string, key ed25519.PublicKey) (time.Time, error) {
	c, err := Peek(signed)
	if err != nil {
		return time.Time{}, err
	}

	if len(key) != ed25519.PublicKeySize {
		return time.Time{}, fault.New(fault.Invalid, "countersignature of %s: its public key has %d bytes",
			aggregator,
			len(key))
	}

	k := &aggregatorKey{name: originPrefix + c.Mesh + "/" + aggregator, public: key}
	if _, err := note.Open(signed, note.VerifierList(k)); err != nil {
		return time.Time{}, fault.New(fault.Denied, "countersignature of %s on %s/%s at %d: %w", aggregator,
			c.Node, c.Run, c.Size, err)
	}
	return k.at, nil
}

// aggregatorKey signs and verifies notes of signature type 4. A signature is an 8-byte big-endian timestamp
// in seconds, followed by an Ed25519 signature over "cosignature/v1" LF "time <seconds>" LF text. Verify
// stores the timestamp in the at field.
type aggregatorKey struct {
	name   string
	public ed25519.PublicKey
	sign   func([]byte) ([]byte, error)
	at     time.Time
}

func (k *aggregatorKey) Name() string    { return k.name }
func (k *aggregatorKey) KeyHash() uint32 { return keyHash(k.name, 4, k.public) }

func cosigned(seconds uint64, msg []byte) []byte {
	b := strconv.AppendUint([]byte("cosignature/v1\ntime "), seconds, 10)
	return append(append(b, '\n'), msg...)
}

func (k *aggregatorKey) Sign(msg []byte) ([]byte, error) {
	seconds := uint64(max(k.at.Unix(), 0))
	sig, err := k.sign(cosigned(seconds, msg))
	if err != nil {
		return nil, err
	}
	return append(binary.BigEndian.AppendUint64(nil, seconds), sig...), nil
}

func (k *aggregatorKey) Verify(msg, sig []byte) bool {
	if len(sig) != 8+ed25519.SignatureSize {
		return false
	}
	seconds := binary.BigEndian.Uint64(sig)
	if seconds > 1<<40 || !ed25519.Verify(k.public, cosigned(seconds, msg), sig[8:]) {
		return false
	}
	k.at = time.Unix(int64(seconds), 0).UTC()
	return true
}
