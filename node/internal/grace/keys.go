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

// Cache remembers the Keys of the last snapshot: to open a secret takes an HPKE decapsulation. The zero value
// is ready.
type Cache struct{ last atomic.Pointer[Keys] }

// Keys are a secret and its earlier values, as one snapshot has them.
type Keys struct {
	*opened
	snapshot *keyring.Snapshot
	ended    bool
}

// opened is shared by the snapshots that have the same records.
type opened struct {
	records [2]*keyring.Secret // the secret and its list
	list    List
	present *ciphers
	earlier []ciphers // as in list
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
			encoded, _ := from.Open(s, group, ListName(name)) // then there is no grace, and the node reports why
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

// Size is the length of the present secret, in bytes.
func (k *Keys) Size() int { return len(k.present.secret) }

// ciphers derives each cipher of a secret at its first use.
type ciphers struct {
	secret  []byte
	byLabel sync.Map // of cipher.AEAD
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

// Cipher is the cipher of one purpose at one moment. It chooses its own nonces.
type Cipher struct {
	cipher.AEAD // encrypts
	keys        *Keys
	label       string
	window      Window
	now         time.Time
}

// Cipher returns the cipher for the purpose that a label names (HKDF-SHA-256, AES-256-GCM).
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

// maxText bounds what is tried with each earlier secret. A hand-off ticket, the longest text, is shorter.
const maxText = 32 << 10

// Open implements cipher.AEAD, with all secrets that are within the window.
func (c Cipher) Open(dst, _, sealed, context []byte) ([]byte, error) {
	plain, _, err := c.Decrypt(sealed, context)
	return append(dst, plain...), err
}

// Decrypt is Open, and also says for how long the secret that fits has not encrypted any more. If that is
// above zero, the text should be encrypted anew.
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

func (c Cipher) decryptWith(with *ciphers, sealed, context []byte) ([]byte, error) {
	aead, err := with.of(c.label)
	if err != nil {
		return nil, err
	}
	return aead.Open(nil, nil, sealed, context)
}
