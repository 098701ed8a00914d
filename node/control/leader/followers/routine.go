package followers

import (
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Routine reports whether a write or deletion may reach the followers of a large mesh about a second late.
// This applies only to the regular bookkeeping writes that every node causes. Everything else is sent
// immediately, including revocations, quarantines, joins, configuration changes and records that cannot be
// decoded.
func Routine(e store.Entry) bool {
	switch {
	case strings.HasPrefix(e.Key, state.PrefixWrap):
		// A wrapped key is used only after a change to its group's record, and that change is sent immediately.
		return true
	case e.Deleted:
		return false
	case strings.HasPrefix(e.Key, state.PrefixNode):
		var n iapmeshv1.Node
		return proto.Unmarshal(e.Value, &n) == nil && n.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE
	case strings.HasPrefix(e.Key, state.PrefixSigningKey):
		var k iapmeshv1.SigningKey
		return proto.Unmarshal(e.Value, &k) == nil && isRotationStep(state.SigningKeyOf(&k, e.Revision))
	}
	return false
}

// isRotationStep reports whether a record belongs to the regular rotation of a session key.
func isRotationStep(k *keyring.SigningKey) bool {
	if k.Kind != keyring.SigningSession {
		return false
	}

	switch k.State {
	case keyring.SigningAnnounced, keyring.SigningVerifyOnly, keyring.SigningRetired, keyring.SigningDestroyed:
		return true
	case keyring.SigningActive:
		return !mayBeFirstRecord(k) // a node's first key signs without waiting for other nodes
	default:
		return false
	}
}
