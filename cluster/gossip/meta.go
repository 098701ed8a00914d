package gossip

import (
	"net/netip"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxMeta is memberlist's size limit for a member's metadata, in bytes.
const maxMeta = 512

// Self is the metadata that a node advertises about itself.
type Self struct {
	NodeID   string
	Region   string
	Roles    []iapmeshv1.Role
	MeshAddr string // host:port
	Version  string
}

// Member describes a node in a gossip pool. All fields come from gossip and are unverified.
type Member struct {
	Self
	Addr  netip.AddrPort // the gossip address
	Alive bool           // false if the node has left or stopped responding
	Pool  string
}

// State returns "alive" or "gone".
func (m Member) State() string {
	if m.Alive {
		return "alive"
	}
	return "gone"
}

func (s Self) encode() ([]byte, error) {
	b, err := proto.Marshal(&iapmeshv1.GossipMeta{
		NodeId: s.NodeID, Region: s.Region, Roles: s.Roles, MeshAddress: s.MeshAddr, Version: s.Version,
	})
	if err != nil {
		return nil, fault.New(fault.Invalid, "gossip: encode this node's data: %w", err)
	}
	if _, err := decodeMeta(b); err != nil {
		return nil, err
	}
	return b, nil
}

// decodeMeta decodes and validates the metadata that a member advertises.
func decodeMeta(b []byte) (Self, error) {
	if len(b) > maxMeta {
		return Self{}, fault.New(fault.Invalid, "gossip: the member's data has %d bytes; the limit is %d", len(b),
			maxMeta)
	}

	var meta iapmeshv1.GossipMeta
	if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(b, &meta); err != nil {
		return Self{}, fault.New(fault.Invalid, "gossip: member's data: %w", err)
	}

	if len(meta.Roles) > 8 {
		return Self{}, fault.New(fault.Invalid, "gossip: the member has %d roles; the limit is 8", len(meta.Roles))
	}
	for _, field := range []struct {
		name, value string
		limit       int
		required    bool
	}{
		{"node id", meta.NodeId, 63, true},
		{"region", meta.Region, 63, true},
		{"mesh address", meta.MeshAddress, 261, false},
		{"version", meta.Version, 64, false},
	} {
		if field.required && field.value == "" || len(field.value) > field.limit || !printable(field.value) {
			return Self{}, fault.New(fault.Invalid,
				"gossip: the member's %s %.80q: must be printable ASCII without spaces, at most %d bytes",
				field.name, field.value, field.limit)
		}
	}

	return Self{
		NodeID: meta.NodeId, Region: meta.Region, Roles: slices.Clip(meta.Roles),
		MeshAddr: meta.MeshAddress, Version: meta.Version,
	}, nil
}

func printable(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' })
}
