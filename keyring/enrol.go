package keyring

import (
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/base32"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// NodeID derives a node's ID from its certificate key. The ID is "n-" followed by 16 characters from a-z and
// 2-7, which is a valid DNS label. A node never changes its key, so a retried join always yields the same ID.
func NodeID(pub ed25519.PublicKey) string { return derivedID("n-", "iapmesh/node-id/v1", pub) }

func derivedID(prefix, domain string, pub []byte) string {
	sum := sha256.Sum256(append([]byte(domain), pub...))
	return prefix + strings.ToLower(base32.StdEncoding.EncodeToString(sum[:10]))
}

// EnrolRequest describes the node in a verified join request.
type EnrolRequest struct {
	JoinID           string // hex-encoded
	Name             string
	Region           string
	Roles            []Role
	Addresses        Addresses
	PublicKey        ed25519.PublicKey
	SealingPublicKey []byte
	SessionPublicKey ed25519.PublicKey
	CertExpiresAt    time.Time
	Voucher          *Voucher // see JoinFacts.Voucher
	Now              time.Time
}

// EnrolNode returns the record for a new node that key k has already admitted. The node inherits the key's
// route selector.
func EnrolNode(k Key, r EnrolRequest) (Node, error) {
	if err := validEnrol(k, r); err != nil {
		return Node{}, err
	}
	return Node{
		ID:               NodeID(r.PublicKey),
		Name:             r.Name,
		Region:           r.Region,
		Roles:            slices.Sorted(slices.Values(r.Roles)),
		RouteSelector:    k.RouteSelector,
		Private:          k.Private,
		Addresses:        r.Addresses,
		PublicKey:        slices.Clone(r.PublicKey),
		SealingPublicKey: slices.Clone(r.SealingPublicKey),
		SessionPublicKey: slices.Clone(r.SessionPublicKey),
		ProvisioningKey:  k.ID,
		BoundKey:         k.ID,
		State:            NodeEnrolled,
		JoinID:           r.JoinID,
		EnrolledAt:       r.Now,
		StateSince:       r.Now,
		CertExpiresAt:    r.CertExpiresAt,
		Voucher:          r.Voucher,
	}, nil
}

func validEnrol(k Key, r EnrolRequest) error {
	if err := ruleToken(&k, &JoinFacts{Voucher: r.Voucher}); err != nil {
		return err
	}
	if err := names.Valid("node name", r.Name); err != nil {
		return err
	}
	if err := names.ValidRegion(r.Region); err != nil {
		return err
	}
	if err := validRoles("roles", r.Roles); err != nil {
		return err
	}
	if err := validPublicKey("node key", r.PublicKey); err != nil {
		return err
	}
	if err := validPublicKey("session key", r.SessionPublicKey); err != nil {
		return err
	}

	if err := r.Addresses.Validate(); err != nil {
		return err
	}
	switch {
	case r.Addresses.DialOut && !slices.Equal(r.Roles, []Role{RoleProxy}):
		return fault.New(fault.Invalid, "dial_out: the node can have only the role proxy")
	case len(r.SealingPublicKey) != 32:
		return fault.New(fault.Invalid, "sealing key: it has %d bytes, must have 32", len(r.SealingPublicKey))
	case len(r.JoinID) < 16 || len(r.JoinID) > 64 || strings.Trim(r.JoinID, "0123456789abcdef") != "":
		return fault.New(fault.Invalid, "join id: must have 16 to 64 lower-case hex digits")
	case r.PublicKey.Equal(r.SessionPublicKey), r.PublicKey.Equal(k.PublicKey),
		r.SessionPublicKey.Equal(k.PublicKey):
		return fault.New(fault.Invalid, "the node key, the session key and the provisioning key must be "+
			"different")
	}
	return nil
}

// String lists the addresses that are set, for example "mesh 10.0.0.1:7443, gossip 10.0.0.1:7444".
func (a Addresses) String() string {
	var out []string
	for _, f := range [][2]string{{"mesh", a.Mesh}, {"gossip", a.Gossip}, {"proxy", a.Proxy}} {
		if f[1] != "" {
			out = append(out, f[0]+" "+f[1])
		}
	}
	return strings.Join(out, ", ")
}

// Validate checks the addresses that a node reports for itself.
func (a Addresses) Validate() error {
	if a.DialOut && a != (Addresses{DialOut: true}) {
		return fault.New(fault.Invalid, "dial_out: the node can have no address")
	}
	for _, addr := range []string{a.Mesh, a.Gossip, a.Proxy} {
		if err := validText("address", addr, 261); err != nil {
			return err
		}
	}
	return nil
}

// JoinIdentity holds the fields that identify a join, so that a retry can be recognized.
type JoinIdentity struct {
	JoinID     string // hex-encoded
	Key        string // ID of the provisioning key
	NodeKey    ed25519.PublicKey
	SessionKey ed25519.PublicKey
	Voucher    *Voucher // see JoinFacts.Voucher; may differ from the first attempt's voucher
}

// ResumeJoin checks a retried join, whose ID the mesh has seen before (see Snapshot.NodeByJoinID). If it
// returns nil, the client receives the same node again and no key use is consumed. It returns Conflict if the
// ID belongs to a different join, and Denied if the key is revoked or the node is no longer trusted.
func ResumeJoin(k Key, n Node, id JoinIdentity) error {
	if err := ruleToken(&k, &JoinFacts{Voucher: id.Voucher}); err != nil {
		return err
	}
	switch {
	case n.JoinID != id.JoinID || n.ProvisioningKey != id.Key || k.ID != id.Key ||
		!n.PublicKey.Equal(id.NodeKey) || !n.SessionPublicKey.Equal(id.SessionKey):
		return fault.New(fault.Conflict,
			"join %s: its id or one of its keys belongs to another join: join again with a new id and new keys",
			id.JoinID)
	case k.State == KeyRevoked:
		return refuse(&k, "revoked at %s", phrase.Time(k.RevokedAt))
	case !n.Trusted():
		return fault.New(fault.Denied, "node %s is %s since %s: join again with a new id and new keys", n.ID,
			n.State, phrase.Time(n.StateSince))
	}
	return nil
}
