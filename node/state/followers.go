package state

import (
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ForFollowers returns a record as a node that hosts no state gets it: a provisioning key without its last
// uses. Only the leader reads these, and each join would send them all to every node.
func ForFollowers(key string, value []byte) []byte {
	if !strings.HasPrefix(key, PrefixKey) {
		return value
	}
	uses := (*iapmeshv1.ProvisioningKey)(nil).ProtoReflect().Descriptor().Fields().ByName("recent_uses").Number()
	var kept []byte
	for rest := value; len(rest) > 0; {
		number, _, size := protowire.ConsumeField(rest)
		if size < 0 {
			return value // the follower says what is wrong with it
		}
		if number != uses {
			kept = append(kept, rest[:size]...)
		}
		rest = rest[size:]
	}
	return kept
}
