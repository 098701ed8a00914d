// Package followers decides which followers receive a write, and how soon. A follower is a node that keeps a
// copy of the state without hosting it.
//
// A write is withheld from a follower only if the follower makes the same decisions without it. The scope of
// a follower's copy is decided in package node, and state.ForFollowers trims the records that are sent. See
// docs/decisions/0141-followers-receive-only-what-they-use.md.
package followers

import (
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Recipient returns the ID of the only follower that needs a write, or "" if all followers need it. It
// applies to the writes of a commit, not to deletions or whole-state transfers.
//
// Only the holder of a session key needs to know that the key should be rotated, has been promoted or has
// stopped signing. Other nodes accept the key's tokens from its first record until it is retired or revoked.
func Recipient(key string, value []byte) (node string) {
	if !strings.HasPrefix(key, state.PrefixSigningKey) {
		return ""
	}

	var record iapmeshv1.SigningKey
	if proto.Unmarshal(value, &record) != nil {
		return "" // every follower must stop accepting a key whose record is corrupt
	}

	k := state.SigningKeyOf(&record, revision.Revision{})
	if k.Kind != keyring.SigningSession || !k.Verifies() || mayBeFirstRecord(k) {
		return ""
	}
	return k.Node
}

// mayBeFirstRecord reports whether a write may be the one that creates a key. A key is created in the
// announced state, or in the active state if its node has no active key. In both cases, StateSince equals
// AnnouncedAt.
func mayBeFirstRecord(k *keyring.SigningKey) bool {
	return k.State == keyring.SigningAnnounced || !k.RotateRequested && k.StateSince.Equal(k.AnnouncedAt)
}
