package seal

import (
	"fmt"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// MaxSecret is the maximum size of a secret's plaintext in bytes.
const MaxSecret = 64 << 10

// NewSecret encrypts a secret with a recipient group's key. The ciphertext is bound to the group, the
// secret's name and the key's version.
func NewSecret(key GroupKey, name string, plaintext []byte, now time.Time) (keyring.Secret, error) {
	if name == "" || len(name) > 512 || len(plaintext) > MaxSecret {
		return keyring.Secret{}, fault.New(fault.Invalid,
			"secret %.80q: the name is %d bytes and the value %d; the limits are 512 and %d",
			name, len(name), len(plaintext), MaxSecret)
	}
	s := keyring.Secret{RecipientGroup: key.group, Name: name, Version: key.version, At: now}
	x, err := key.cipher()
	if err != nil {
		return keyring.Secret{}, err
	}
	s.Ciphertext = x.seal(plaintext, secretContext(s))
	return s, nil
}

// OpenSecret decrypts a secret with key or one of its earlier keys. It returns Conflict if the secret belongs
// to a different recipient group, or if none of the keys has the secret's version.
func OpenSecret(key GroupKey, s keyring.Secret) ([]byte, error) {
	if s.RecipientGroup != key.group {
		return nil, fault.New(fault.Conflict, "secret %s/%s, version %d: the key is %s", s.RecipientGroup,
			s.Name, s.Version, key.shown())
	}

	key, err := key.ofVersion(s.Version)
	if err != nil {
		return nil, fmt.Errorf("secret %s/%s, version %d: %w", s.RecipientGroup, s.Name, s.Version, err)
	}

	if len(s.Ciphertext) > MaxSecret+overhead {
		return nil, fault.New(fault.Invalid, "secret %s/%s: too large (%d bytes)", s.RecipientGroup, s.Name,
			len(s.Ciphertext))
	}

	x, err := key.cipher()
	if err != nil {
		return nil, err
	}
	plaintext, err := x.open(s.Ciphertext, secretContext(s))
	if err != nil {
		return nil, fmt.Errorf("secret %s/%s: %w", s.RecipientGroup, s.Name, err)
	}
	return plaintext, nil
}

// Reseal re-encrypts a secret with the next version of its recipient group's key.
func Reseal(old, next GroupKey, s keyring.Secret, now time.Time) (keyring.Secret, error) {
	if old.group != next.group {
		return keyring.Secret{}, fault.New(fault.Invalid, "secret %s/%s: cannot move to recipient group %s",
			s.RecipientGroup, s.Name, next.group)
	}
	plaintext, err := OpenSecret(old, s)
	if err != nil {
		return keyring.Secret{}, err
	}
	return NewSecret(next, s.Name, plaintext, now)
}

func (k GroupKey) cipher() (*xaes, error) {
	if k.k == nil {
		return nil, fault.New(fault.Internal, "recipient group: the key is missing")
	}
	return newXAES(k.k())
}

func secretContext(s keyring.Secret) []byte {
	return bind("iapmesh/secret/v1", s.RecipientGroup, s.Name, strconv.FormatUint(uint64(s.Version), 10))
}
