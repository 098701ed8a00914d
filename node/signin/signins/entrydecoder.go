package signins

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
)

// entryDecoder decrypts records for the directory. It sees every record at startup, so it reuses its buffers
// and the part of the key derivation that all records share. It is not safe for concurrent use.
type entryDecoder struct {
	s       *SignIns
	entries directory.Decoder

	secret    []byte
	extracted []byte // the result of HKDF-Extract for secret
	buf       []byte // a record's plaintext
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
	case strings.HasPrefix(id, grantsPrefix) && !strings.HasPrefix(id, endingPrefix):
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
	if d.extracted == nil || !hmac.Equal(secret, d.secret) {
		key, err := hkdf.Extract(sha256.New, secret, nil)
		if err != nil {
			return nil, err
		}
		d.secret, d.extracted = secret, key
	}

	key, err := hkdf.Expand(sha256.New, d.extracted, keyLabel+id, 32)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}
