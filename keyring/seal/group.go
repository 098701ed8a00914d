package seal

import (
	"cmp"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// GroupKey is one version of the key that encrypts and decrypts a recipient group's secrets. Printing or
// logging it does not reveal the key.
type GroupKey struct {
	group   string
	version uint32
	k       func() []byte        // a function hides the key from fmt; see keyring.ProvisioningSecret
	earlier []keyring.EarlierKey // encrypted with k
}

// RecipientGroup returns the name of the key's recipient group.
func (k GroupKey) RecipientGroup() string { return k.group }

// Version returns the key's version, which increases by one with each rotation.
func (k GroupKey) Version() uint32 { return k.version }

func (k GroupKey) shown() string {
	return fmt.Sprintf("[key %d of recipient group %s]", k.version, k.group)
}

// Format implements fmt.Formatter. It prints only the group name and version, regardless of the verb.
func (k GroupKey) Format(f fmt.State, _ rune) { io.WriteString(f, k.shown()) }

// LogValue implements slog.LogValuer. It shows only the group name and version.
func (k GroupKey) LogValue() slog.Value { return slog.StringValue(k.shown()) }

func newGroupKey(group string, version uint32) GroupKey {
	key := derive.Random(keySize)
	return sealedGroupKey(group, version, key)
}

func sealedGroupKey(group string, version uint32, key []byte) GroupKey {
	return GroupKey{group: group, version: version, k: func() []byte { return key }}
}

// NewRecipientGroup creates version 1 of a recipient group and returns its record and key. members maps node
// IDs to public sealing keys.
func NewRecipientGroup(
	name string, members map[string][]byte, now time.Time,
) (keyring.RecipientGroup, GroupKey, error) {
	if name == "" || len(name) > 512 {
		return keyring.RecipientGroup{}, GroupKey{}, fault.New(fault.Invalid,
			"recipient group: its name has %d bytes, expected 1 to 512", len(name))
	}
	return wrapAll(name, 1, members, now)
}

// Rotate creates the next version of a recipient group, with a new key wrapped for exactly the given members.
// Removed members cannot decrypt anything encrypted from then on. The caller must either re-encrypt the
// secrets with Reseal in the same commit, or call KeepEarlierKeys. If a removed member is no longer trusted,
// the secret values themselves must also be replaced at their source.
func Rotate(
	a keyring.RecipientGroup, members map[string][]byte, now time.Time,
) (keyring.RecipientGroup, GroupKey, error) {
	if a.Version == 0 || a.Version+1 == 0 {
		return a, GroupKey{}, fault.New(fault.Invalid, "recipient group %s: version %d cannot rotate", a.Name,
			a.Version)
	}
	next, key, err := wrapAll(a.Name, a.Version+1, members, now)
	if err != nil {
		return a, GroupKey{}, err
	}
	return next, key, nil
}

func wrapAll(
	name string, version uint32, members map[string][]byte, now time.Time,
) (keyring.RecipientGroup, GroupKey, error) {
	if len(members) == 0 {
		return keyring.RecipientGroup{}, GroupKey{}, fault.New(fault.Invalid,
			"recipient group %s: it has no members, so nobody could decrypt its secrets", name)
	}
	a, key := keyring.RecipientGroup{Name: name, Version: version, RotatedAt: now}, newGroupKey(name, version)
	for _, node := range slices.Sorted(maps.Keys(members)) {
		w, err := wrapFor(key, node, members[node])
		if err != nil {
			return keyring.RecipientGroup{}, GroupKey{}, err
		}
		a.Wraps = append(a.Wraps, w)
	}
	return a, key, nil
}

func wrapFor(key GroupKey, node string, pub []byte) (keyring.Wrap, error) {
	out, err := WrapTo(pub, groupInfo(key.group, key.version, node), key.k())
	if err != nil {
		return keyring.Wrap{}, fmt.Errorf("recipient group %s: member %s: %w", key.group, node, err)
	}
	return keyring.Wrap{Node: node, Encapsulated: out[:encapsulatedSize],
		Ciphertext: out[encapsulatedSize:]}, nil
}

func groupInfo(name string, version uint32, node string) []byte {
	return bind("iapmesh/recipient-group/v1", name, strconv.FormatUint(uint64(version), 10), node)
}

// AddMember wraps the recipient group's key for another node. If the node is already a member, its wrapped
// key is replaced, for example because its sealing key has changed.
func AddMember(
	a keyring.RecipientGroup, key GroupKey, node string, pub []byte,
) (keyring.RecipientGroup, error) {
	if err := checkGroupKey(a, key); err != nil {
		return a, err
	}
	w, err := wrapFor(key, node, pub)
	if err != nil {
		return a, err
	}
	wraps := slices.DeleteFunc(slices.Clone(a.Wraps), func(have keyring.Wrap) bool { return have.Node == node })
	a.Wraps = append(wraps, w)
	slices.SortFunc(a.Wraps, func(x, y keyring.Wrap) int { return cmp.Compare(x.Node, y.Node) })
	return a, nil
}

func checkGroupKey(a keyring.RecipientGroup, key GroupKey) error {
	if key.k == nil || key.group != a.Name || key.version != a.Version {
		return fault.New(fault.Conflict, "recipient group %s, version %d: the key is %s", a.Name, a.Version,
			key.shown())
	}
	return nil
}

// IsMember reports whether the recipient group's key is wrapped for the node.
func IsMember(a keyring.RecipientGroup, node string) bool {
	return slices.ContainsFunc(a.Wraps, func(w keyring.Wrap) bool { return w.Node == node })
}

// OpenRecipientGroup unwraps the recipient group's key for a member. It returns Denied if the node is not a
// member or the key was not wrapped for priv.
func OpenRecipientGroup(a keyring.RecipientGroup, node string, priv SealingKey) (GroupKey, error) {
	return openGroup(a, node, priv, groupInfo(a.Name, a.Version, node))
}

// OpenFormat1Group is like OpenRecipientGroup, but for a group written by release 0.1.
func OpenFormat1Group(a keyring.RecipientGroup, node string, priv SealingKey) (GroupKey, error) {
	return openGroup(a, node, priv,
		bind("iapmesh/audience/v1", a.Name, strconv.FormatUint(uint64(a.Version), 10), node))
}

func openGroup(a keyring.RecipientGroup, node string, priv SealingKey, info []byte) (GroupKey, error) {
	for _, w := range a.Wraps {
		if w.Node != node {
			continue
		}

		if len(w.Encapsulated) != encapsulatedSize {
			return GroupKey{}, fault.New(fault.Invalid, "recipient group %s: the encrypted key has %d bytes", a.Name,
				len(w.Encapsulated))
		}

		key, err := UnwrapFrom(priv, info, slices.Concat(w.Encapsulated, w.Ciphertext))
		if err != nil {
			return GroupKey{}, fmt.Errorf("recipient group %s, version %d: %w", a.Name, a.Version, err)
		}
		if len(key) != keySize {
			return GroupKey{}, fault.New(fault.Invalid, "recipient group %s: its key has %d bytes, expected %d",
				a.Name, len(key),
				keySize)
		}
		return sealedGroupKey(a.Name, a.Version, key).WithEarlierKeys(a), nil
	}
	return GroupKey{}, fault.New(fault.Denied, "recipient group %s: node %s is not a member", a.Name, node)
}
