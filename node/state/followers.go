package state

import (
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ForFollowers returns a record as a node that hosts no state gets it: a provisioning key without its last
// uses, and without the keys of its issuer. Only the leader reads these, and each join would send them all to
// every node.
func ForFollowers(key string, value []byte) []byte {
	if !strings.HasPrefix(key, PrefixKey) {
		return value
	}
	fields := (*iapmeshv1.ProvisioningKey)(nil).ProtoReflect().Descriptor().Fields()
	uses, rule := fields.ByName("recent_uses").Number(), fields.ByName("token_rule").Number()
	var kept []byte
	for rest := value; len(rest) > 0; {
		number, _, size := protowire.ConsumeField(rest)
		if size < 0 {
			return value // the follower says what is wrong with it
		}
		switch number {
		case uses:
		case rule:
			kept = append(kept, withoutIssuerKeys(rest[:size])...)
		default:
			kept = append(kept, rest[:size]...)
		}
		rest = rest[size:]
	}
	return kept
}

// withoutIssuerKeys trims the encoded field token_rule of a provisioning key.
func withoutIssuerKeys(field []byte) []byte {
	p := &iapmeshv1.ProvisioningKey{}
	if proto.Unmarshal(field, p) != nil || p.TokenRule == nil {
		return field
	}
	p.TokenRule.Keys, p.TokenRule.Ca = "", ""
	return put(PrefixKey, p).Value
}
