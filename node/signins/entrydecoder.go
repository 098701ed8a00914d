package signins

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
	"hash"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/directory"
	"github.com/iapmesh/iapmesh/node/state"
)

// entryDecoder decrypts records for the directory. It sees every record at startup, so it reuses its buffers
// and the part of the key derivation that all records share. It is not safe for concurrent use.
type entryDecoder struct {
	s       *SignIns
	entries directory.Decoder

	secret []byte
	expand hash.Hash // HMAC under the key that HKDF extracts from secret
	buf    []byte    // holds a record's label, then its key, then its plaintext
}

// decode implements directory.Config.Decode.
func (d *entryDecoder) decode(e store.Entry) (*directory.Entry, error) {
	if strings.HasPrefix(e.Key, prefix+tombstonePrefix) || strings.HasPrefix(e.Key, prefix+sharedPrefix) {
		return nil, nil
	}
	view := d.s.cfg.Views.Load()
	if view == nil {
		return nil, errNoView
	}

	id, stored, err := decodeStored(e)
	if err != nil {
		return nil, err
	}
	box, err := d.box(view, id)
	if err != nil {
		return nil, err
	}
	d.buf, err = box.Open(d.buf[:0], nil, stored.Sealed, nil)
	if err != nil {
		return nil, fault.New(fault.Internal, "sign-in of session %s: not encrypted by this mesh", id)
	}
	defer clear(d.buf) // it may contain a refresh token

	kind := directory.Session
	switch {
	case isUserRecord(id):
		kind = directory.User
	case strings.HasPrefix(id, grantsPrefix):
		kind = directory.Grants
	}

	entry, err := d.entries.Decode(kind, id, d.buf)
	if err != nil {
		return nil, fault.New(fault.Internal, "sign-in of session %s: %w", id, err)
	}
	return entry, nil
}

// box returns the same cipher as SignIns.box.
func (d *entryDecoder) box(view *state.View, id string) (cipher.AEAD, error) {
	secret, err := d.s.secret(view)
	if err != nil {
		return nil, err
	}
	if d.expand == nil || !hmac.Equal(secret, d.secret) {
		key, err := hkdf.Extract(sha256.New, secret, nil)
		if err != nil {
			return nil, err
		}
		d.secret, d.expand = secret, hmac.New(sha256.New, key)
	}

	// A 32-byte key is the first block of HKDF-Expand: HMAC(label ‖ 0x01). See RFC 5869, section 2.3.
	d.buf = append(append(append(d.buf[:0], keyLabel...), id...), 1)
	d.expand.Reset()
	d.expand.Write(d.buf)

	block, err := aes.NewCipher(d.expand.Sum(d.buf[:0]))
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}
