package seal

import (
	"fmt"
	"strconv"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// WrapForSnapshot encrypts a recipient group's key to opening, the public key that protects a snapshot. This
// allows the snapshot to be restored even if no member of the group survives.
func WrapForSnapshot(key GroupKey, opening []byte) ([]byte, error) {
	if key.k == nil {
		return nil, fault.New(fault.Internal, "recipient group: the key is missing")
	}
	out, err := WrapTo(opening, snapshotInfo(key.group, key.version), key.k())
	if err != nil {
		return nil, fmt.Errorf("recipient group %s: %w", key.group, err)
	}
	return out, nil
}

// OpenFromSnapshot is the inverse of WrapForSnapshot. It returns Denied if the group key was wrapped for a
// different key, recipient group or version.
func OpenFromSnapshot(opening SealingKey, group string, version uint32, wrapped []byte) (GroupKey, error) {
	key, err := UnwrapFrom(opening, snapshotInfo(group, version), wrapped)
	if err != nil {
		return GroupKey{}, fmt.Errorf("recipient group %s, version %d: %w", group, version, err)
	}
	if len(key) != keySize {
		return GroupKey{}, fault.New(fault.Invalid, "recipient group %s: its key has %d bytes, expected %d", group,
			len(key),
			keySize)
	}
	return sealedGroupKey(group, version, key), nil
}

func snapshotInfo(group string, version uint32) []byte {
	return bind("iapmesh/snapshot/audience/v1", group, strconv.FormatUint(uint64(version), 10))
}
