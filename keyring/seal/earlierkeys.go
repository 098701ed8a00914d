package seal

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// KeepEarlierKeys stores a recipient group's previous keys in the group's record after a rotation,
// encrypted with the new key. It stores the key that was just replaced (the old parameter) and every
// earlier key attached to it, skipping any that are corrupt. Every member can then decrypt the secrets that
// have not been re-encrypted yet, while the previous keys cannot decrypt anything new.
func KeepEarlierKeys(a keyring.RecipientGroup, key, old GroupKey) (keyring.RecipientGroup, error) {
	if err := checkGroupKey(a, key); err != nil {
		return a, err
	}
	if old.k == nil || old.group != key.group || old.version >= key.version {
		return a, fault.New(fault.Invalid, "%s is not an earlier key of %s", old.shown(), key.shown())
	}

	x, err := key.cipher()
	if err != nil {
		return a, err
	}

	a.EarlierKeys = nil
	for _, e := range slices.Concat(old.earlier, []keyring.EarlierKey{{Version: old.version}}) {
		if k, err := old.ofVersion(e.Version); err == nil {
			e.Ciphertext = x.seal(k.k(), earlierContext(key, e.Version))
			a.EarlierKeys = append(a.EarlierKeys, e)
		}
	}
	return a, nil
}

// WithEarlierKeys returns a copy of k that also carries the earlier keys in its recipient group's record. A
// key returned by OpenRecipientGroup already carries them.
func (k GroupKey) WithEarlierKeys(a keyring.RecipientGroup) GroupKey {
	k.earlier = a.EarlierKeys
	return k
}

// ofVersion returns the key with the given version, which is either k or one of its earlier keys. It returns
// Conflict if there is no such key.
func (k GroupKey) ofVersion(version uint32) (GroupKey, error) {
	if version == k.version {
		return k, nil
	}

	i := slices.IndexFunc(k.earlier, func(e keyring.EarlierKey) bool { return e.Version == version })
	if i < 0 {
		return GroupKey{}, fault.New(fault.Conflict, "the key is %s", k.shown())
	}
	if size := len(k.earlier[i].Ciphertext); size != keySize+overhead {
		return GroupKey{}, fault.New(fault.Invalid, "the encrypted earlier key has %d bytes", size)
	}

	x, err := k.cipher()
	if err != nil {
		return GroupKey{}, err
	}
	key, err := x.open(k.earlier[i].Ciphertext, earlierContext(k, version))
	if err != nil {
		return GroupKey{}, fmt.Errorf("earlier key: %w", err)
	}
	return sealedGroupKey(k.group, version, key), nil
}

func earlierContext(key GroupKey, earlier uint32) []byte {
	return bind("iapmesh/earlier-group-key/v1", key.group, strconv.FormatUint(uint64(key.version), 10),
		strconv.FormatUint(uint64(earlier), 10))
}
