package grace

import (
	"crypto/cipher"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/keyring"
)

// Opener decrypts a secret of a recipient group.
type Opener interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// Cache caches the Keys of the latest snapshot, because opening a secret requires an HPKE decapsulation. The
// zero value is ready to use.
type Cache struct{ last atomic.Pointer[Keys] }

// Keys holds a secret and its previous values, as of one snapshot.
type Keys struct {
	*opened
	snapshot *keyring.Snapshot
	ended    bool
}

// opened holds the decrypted secrets. It is shared between snapshots whose records are unchanged.
type opened struct {
	records [2]*keyring.Secret // the secret and its list of previous values
	list    List
	present *ciphers
	earlier []ciphers // parallel to list.Earlier
}

// Load returns the keys of a secret.
func (c *Cache) Load(from Opener, s *keyring.Snapshot, group, name string) (*Keys, error) {
	last := c.last.Load()
	if last != nil && last.snapshot == s {
		return last, nil
	}

	k := &Keys{snapshot: s}
	records := [2]*keyring.Secret{s.Secrets[group+"/"+name], s.Secrets[group+"/"+ListName(name)]}
	if last != nil && records[0] != nil && last.records == records {
		k.opened = last.opened
	} else {
		present, err := from.Open(s, group, name)
		if err != nil {
			return nil, err
		}
		k.opened = &opened{records: records, present: &ciphers{secret: present}}
		if records[1] != nil {
			// On error there is no grace period, and the node reports why.
			encoded, _ := from.Open(s, group, ListName(name))
			k.setList(Decode(encoded, present))
		}
	}

	k.ended = len(k.earlier) == 0 || k.list.Ended(s, group)
	c.last.Store(k)
	return k, nil
}

func (o *opened) setList(l List) {
	o.list, o.earlier = l, make([]ciphers, len(l.Earlier))
	for i, e := range l.Earlier {
		o.earlier[i].secret = e.Secret
	}
}

// Size returns the length of the current secret in bytes.
func (k *Keys) Size() int { return len(k.present.secret) }

// ciphers lazily derives and caches the ciphers of one secret.
type ciphers struct {
	secret  []byte
	byLabel sync.Map // maps a label to its cipher.AEAD
}

func (c *ciphers) of(label string) (cipher.AEAD, error) {
	if have, ok := c.byLabel.Load(label); ok {
		return have.(cipher.AEAD), nil
	}
	aead, err := derive.Cipher(c.secret, label)
	if err == nil {
		c.byLabel.Store(label, aead)
	}
	return aead, err
}

// Cipher encrypts and decrypts for one purpose at one point in time. It generates its own nonces.
type Cipher struct {
	cipher.AEAD // used for encryption
	keys        *Keys
	label       string
	window      Window
	now         time.Time
}

// Cipher returns the cipher for the purpose identified by label (HKDF-SHA-256, AES-256-GCM).
func (k *Keys) Cipher(label string, w Window, now time.Time) (Cipher, error) {
	encrypts := k.present
	for i := 0; !k.ended && i < len(k.earlier) && now.Before(k.list.Earlier[i].Until); i++ {
		if k.list.Earlier[i].Decrypts(w, now) {
			encrypts = &k.earlier[i]
		}
	}
	aead, err := encrypts.of(label)
	return Cipher{aead, k, label, w, now}, err
}

// maxText is the maximum size of a ciphertext that is tried with previous secrets. The longest valid
// ciphertext, a hand-off ticket, is shorter.
const maxText = 32 << 10

// Open implements cipher.AEAD. It tries every secret that is within the window.
func (c Cipher) Open(dst, _, sealed, context []byte) ([]byte, error) {
	plain, _, err := c.Decrypt(sealed, context)
	return append(dst, plain...), err
}

// Decrypt is like Open, but also returns how long ago the matching secret stopped being used for encryption.
// If retired is positive, the caller should re-encrypt the data.
func (c Cipher) Decrypt(sealed, context []byte) (plain []byte, retired time.Duration, err error) {
	plain, err = c.decryptWith(c.keys.present, sealed, context)
	if err == nil || c.keys.ended || len(sealed) > maxText {
		return plain, 0, err
	}
	for i, e := range c.keys.list.Earlier {
		if !e.Decrypts(c.window, c.now) {
			continue
		}
		if plain, err := c.decryptWith(&c.keys.earlier[i], sealed, context); err == nil {
			return plain, c.now.Sub(e.Until), nil
		}
	}
	return nil, 0, err
}

func (c Cipher) decryptWith(keys *ciphers, sealed, context []byte) ([]byte, error) {
	aead, err := keys.of(c.label)
	if err != nil {
		return nil, err
	}
	return aead.Open(nil, nil, sealed, context)
}
