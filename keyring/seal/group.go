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

// GroupKey opens and seals the secrets of one recipient group in one version. Printed or logged, it does not
// show itself.
type GroupKey struct {
	group   string
	version uint32
	k       func() []byte        // behind a function: see keyring.ProvisioningSecret
	earlier []keyring.EarlierKey // encrypted with k
}

// RecipientGroup is the name of the key's recipient group.
func (k GroupKey) RecipientGroup() string { return k.group }

// Version is the key's version; it grows by one with each rotation.
func (k GroupKey) Version() uint32 { return k.version }

func (k GroupKey) shown() string {
	return fmt.Sprintf("[key %d of recipient group %s]", k.version, k.group)
}

// Format shows recipient group and version, whatever the verb.
func (k GroupKey) Format(f fmt.State, _ rune) { io.WriteString(f, k.shown()) }

// LogValue shows recipient group and version.
func (k GroupKey) LogValue() slog.Value { return slog.StringValue(k.shown()) }

func newGroupKey(group string, version uint32) GroupKey {
	key := derive.Random(keySize)
	return sealedGroupKey(group, version, key)
}

func sealedGroupKey(group string, version uint32, key []byte) GroupKey {
	return GroupKey{group: group, version: version, k: func() []byte { return key }}
}

// NewRecipientGroup makes a recipient group, version 1, with its key. members are sealing public keys by node
// id.
func NewRecipientGroup(
	name string, members map[string][]byte, now time.Time,
) (keyring.RecipientGroup, GroupKey, error) {
	if name == "" || len(name) > 512 {
		return keyring.RecipientGroup{}, GroupKey{}, fault.New(fault.Invalid,
			"recipient group: its name has %d bytes, expected 1 to 512", len(name))
	}
	return wrapAll(name, 1, members, now)
}

// Rotate makes the recipient group's next version with a new key for exactly these members. Whoever is left
// out opens nothing that is sealed from now on; the secrets must be resealed (Reseal) in the same commit
// unless KeepEarlierKeys follows, and renewed at their source if the reason is mistrust.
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

// AddMember wraps the recipient group's key to one more node. A member is wrapped to anew, as when its
// sealing key has changed.
func AddMember(
	a keyring.RecipientGroup, key GroupKey, node string, pub []byte,
) (keyring.RecipientGroup, error) {
	if err := fits(a, key); err != nil {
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

func fits(a keyring.RecipientGroup, key GroupKey) error {
	if key.k == nil || key.group != a.Name || key.version != a.Version {
		return fault.New(fault.Conflict, "recipient group %s, version %d: the key is %s", a.Name, a.Version,
			key.shown())
	}
	return nil
}

// IsMember reports whether the recipient group's key is wrapped to a node.
func IsMember(a keyring.RecipientGroup, node string) bool {
	return slices.ContainsFunc(a.Wraps, func(w keyring.Wrap) bool { return w.Node == node })
}

// OpenRecipientGroup unwraps the recipient group's key for a member. Denied: the node is none, or the wrap is
// not for its key.
func OpenRecipientGroup(a keyring.RecipientGroup, node string, priv SealingKey) (GroupKey, error) {
	return openGroup(a, node, priv, groupInfo(a.Name, a.Version, node))
}

// OpenFormat1Group is OpenRecipientGroup for a group that release 0.1 wrote.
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
