// Package keyring has the rules for what binds a mesh together: provisioning keys, nodes, administrators,
// signing keys, certificate authorities, revocations, and which nodes can decrypt which secrets. Its
// functions take a state and return the next one, without I/O, so that every rule can be tested alone. The
// leader (node/control) stores the results, each in one guarded commit:
// docs/decisions/0081.
//
// Invariants. Nothing that is revoked becomes valid again. A key is never used more often than it allows.
// The key with which a node first joined never changes. An unknown node, key or session is refused.
// Functions get the time as an argument; none reads a clock.
//
// Fields such as CreatedRevision and StateRevision order events without a clock. Each holds the revision of
// the state in which the leader decided the event, or zero if that is not known: docs/decisions/0096.
package keyring

import (
	"cmp"
	"crypto/ed25519"
	"crypto/x509"
	"net/netip"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// Role is what a node may be.
type Role string

// The roles.
const (
	RoleControl    Role = "control"    // hosts the replicated state, can lead
	RoleProxy      Role = "proxy"      // serves users
	RoleAggregator Role = "aggregator" // collects the audit log
)

// KeyState is a provisioning key's state. docs/protocols.md draws the transitions.
type KeyState string

// The states of a provisioning key.
const (
	KeyPending   KeyState = "pending"
	KeyActive    KeyState = "active"
	KeySuspended KeyState = "suspended"
	KeyExhausted KeyState = "exhausted"
	KeyExpired   KeyState = "expired"
	KeyRetiring  KeyState = "retiring"
	KeyRetired   KeyState = "retired"
	KeyRevoked   KeyState = "revoked"
)

// Cascade says what revoking a key does to the nodes that joined under it.
type Cascade string

// The cascades.
const (
	CascadeKeep       Cascade = "keep"
	CascadeQuarantine Cascade = "quarantine"
	CascadeKill       Cascade = "kill"
)

// Key is a provisioning key as the mesh knows it: the public half, its scope, its state.
type Key struct {
	ID            string // of the public key: KeyID
	Name          string
	PublicKey     ed25519.PublicKey
	Grants        []Role
	Service       string   // who calls applications with it; then it has no Grants, and no node can join with it
	Regions       []string // empty: any
	RouteSelector string   // empty: every route
	Private       bool     // its nodes are private
	SourceCIDRs   []netip.Prefix
	Token         *TokenRule // nil: the key is a secret, and enough to join
	NotBefore     time.Time
	ExpiresAt     time.Time
	MaxUses       uint32        // 0: unlimited
	MaxActive     uint32        // 0: unlimited
	ReplaceAfter  time.Duration // of silence, a node that joins replaces one of the same name; 0: never
	LeaveAfter    time.Duration // of silence, a node whose only role is proxy leaves; 0: no such rule
	Uses          uint32
	State         KeyState
	Predecessor   string
	Successor     string
	GraceUntil    time.Time
	CreatedBy     string
	CreatedAt     time.Time
	Reason        string
	Cascade       Cascade
	RevokedAt     time.Time
	RevokedBy     string
	RecentUses    []Use // newest last, at most MaxRecentUses

	NeedsApproval bool // by another administrator than CreatedBy: ApproveKey
	ApprovedBy    string
	ApprovedAt    time.Time
	ApprovalGrace time.Duration // of a successor: the predecessor's grace, which begins with the approval

	RotateEvery     time.Duration // 0: no schedule
	RotateGrace     time.Duration // for how long a predecessor that its schedule retired still admits
	Rotator         string        // id of the node that makes the successors, and has the secrets stored
	RotateRequested bool          // an operator asked the rotator to act now
	ProposedBy      string        // id of the rotator that made this key; empty: an operator issued it
	ScheduledBy     string        // who named the rotator; approves no successor that it makes

	CreatedRevision revision.Revision
	CascadeRevision revision.Revision // when it was revoked with its present Cascade
}

// MaxRecentUses bounds Key.RecentUses.
const MaxRecentUses = 64

// Use says who used a key, and when.
type Use struct {
	Node, Name string
	At         time.Time
}

// NodeState is a node's state.
type NodeState string

// The states of a node.
const (
	NodeEnrolled    NodeState = "enrolled"    // joined, not yet confirmed
	NodeActive      NodeState = "active"      // confirmed
	NodeExpired     NodeState = "expired"     // 24 h silent; its key brings it back
	NodeLeft        NodeState = "left"        // left, or never confirmed, or 7 days silent
	NodeQuarantined NodeState = "quarantined" // by an operator, or by its key's revocation
	NodeRevoked     NodeState = "revoked"     // for good
)

// Addresses are where a node is reached: host:port, empty where it does not listen.
type Addresses struct {
	Mesh   string // mutual TLS among nodes, and the gRPC API
	Gossip string // TCP and UDP
	Proxy  string // users
	// DialOut says that the node is a proxy behind NAT, which has no address. It never changes.
	DialOut bool
}

// Node is an enrolled node. Between enrolled nodes this record is the trust: PublicKey is the certificate's.
type Node struct {
	ID               string
	Name             string
	Region           string
	Roles            []Role
	RouteSelector    string
	Private          bool // see private.go; never changes
	Addresses        Addresses
	PublicKey        ed25519.PublicKey
	SealingPublicKey []byte // HPKE DHKEM(X25519), 32 bytes
	SessionPublicKey ed25519.PublicKey
	ProvisioningKey  string // id; never changes
	BoundKey         string // id; changes by re-binding
	State            NodeState
	JoinID           string // hex
	EnrolledAt       time.Time
	StateSince       time.Time
	CertExpiresAt    time.Time
	Reason           string
	Features         []string // that it reported last, sorted; a node of 0.2 has none
	AuditLogEnd      AuditLogEnd
	// Silent is a hint: the leader has not heard the node for about a minute. It may run all the same, and a
	// leader of 0.3 does not take the hint away. So others try such a node last, and never refuse it for that.
	Silent bool
	// UnconfirmedUntil is for a node that LeftByRule: until then it may still serve, as far as the mesh knows.
	UnconfirmedUntil time.Time
	Voucher          *Voucher // nil: its key demanded no token; never changes

	StateRevision revision.Revision // when it left, or was quarantined or revoked
}

// AuditLogEnd is how far the audit log of a node reaches, as the node has said. Zero: it has not.
type AuditLogEnd struct {
	Run    string    // its newest run
	Size   uint64    // how many records of this run are on its disk
	Stored uint64    // how many of them an aggregator has acknowledged
	Closed bool      // the node has stopped: the log ends here, unless the node starts again
	At     time.Time // when the leader heard it
}

// Trusted reports whether a peer that proves to hold the node's key may speak at all: neither revoked,
// quarantined nor left.
func (n *Node) Trusted() bool {
	return n.State == NodeEnrolled || n.State == NodeActive || n.State == NodeExpired
}

// HasRole reports whether the node may act in the role.
func (n *Node) HasRole(r Role) bool { return slices.Contains(n.Roles, r) }

// Admin is an administrator's credential.
type Admin struct {
	ID        string
	Name      string
	Role      AdminRole
	PublicKey ed25519.PublicKey
	CreatedAt time.Time
	ExpiresAt time.Time
	RevokedAt time.Time
	Reason    string
}

// SigningKind is what a signing key signs.
type SigningKind string

// The kinds of signing keys.
const (
	SigningSession   SigningKind = "session"   // EdDSA, one a proxy node
	SigningAssertion SigningKind = "assertion" // ES256, one a region and selector
	SigningSSH       SigningKind = "ssh"       // an SSH CA: Ed25519, one a region and selector
)

// SigningState is a signing key's state.
type SigningState string

// The states of a signing key.
const (
	SigningAnnounced  SigningState = "announced"
	SigningActive     SigningState = "active"
	SigningVerifyOnly SigningState = "verify_only"
	SigningRetired    SigningState = "retired"
	SigningDestroyed  SigningState = "destroyed"
	SigningRevoked    SigningState = "revoked"
)

// SigningKey is the public half of a key that signs sessions, assertions or SSH certificates.
type SigningKey struct {
	KID             string
	Kind            SigningKind
	Node            string // session keys: whose
	Region          string
	RouteSelector   string
	PublicKey       []byte // session, ssh: Ed25519, 32 bytes; assertion: PKIX DER of a P-256 key
	State           SigningState
	AnnouncedAt     time.Time
	ActiveAt        time.Time
	RetireAt        time.Time // verify_only until then
	StateSince      time.Time
	RotateRequested bool
	Reason          string
	ProvisioningKey string            // lineage: what the signing node joined under
	Revision        revision.Revision // at which the record was last written
	CreatedRevision revision.Revision // zero for session keys
}

// Verifies reports whether what the key signed counts: announced keys do not sign yet, but a token of one is
// no forgery.
func (k *SigningKey) Verifies() bool {
	return k.State == SigningAnnounced || k.State == SigningActive || k.State == SigningVerifyOnly
}

// AuthorityState is a certificate authority's state.
type AuthorityState string

// The states of a certificate authority.
const (
	AuthorityPrepared AuthorityState = "prepared"
	AuthorityActive   AuthorityState = "active"
	AuthorityRetired  AuthorityState = "retired"
)

// Authority is a root of the mesh; its private key is a secret of recipient group control.
type Authority struct {
	Serial      string // hex
	Certificate *x509.Certificate
	State       AuthorityState
	CreatedAt   time.Time
	ActiveAt    time.Time // it issues from then on
	RetiredAt   time.Time // until then
	// CrossCertificates are of this authority's key, each signed by another authority: for the chain of a server
	// whose certificate this one issued.
	CrossCertificates []*x509.Certificate
	Revision          revision.Revision // at which the record was last written

	Succession []byte // leads from earlier authorities to this one: see succession.go

	CreatedRevision revision.Revision
}

// RevocationKind is what a revocation matches.
type RevocationKind string

// The kinds of revocations.
const (
	RevokeSession RevocationKind = "session" // value: session id
	RevokeSubject RevocationKind = "subject" // value: <idp>/<subject>
	RevokeDevice  RevocationKind = "device"  // value: see DeviceValue
)

// Revocation, committed at Revision R, refuses matching sessions with rev < R; with Block, later ones too.
type Revocation struct {
	Kind      RevocationKind
	Value     string
	Block     bool
	Reason    string
	By        string
	At        time.Time
	ExpiresAt time.Time // zero: stands until lifted
	Revision  revision.Revision
	// Addresses are those of a block. After a lift, they still refuse the sessions from before.
	Addresses BlockedAddresses
}

// RecipientGroup is a named set of nodes that may open the secrets encrypted under its key.
type RecipientGroup struct {
	Name      string
	Version   uint32
	Wraps     []Wrap
	RotatedAt time.Time
	// EarlierKeys are there only while secrets are still encrypted with them.
	EarlierKeys []EarlierKey
	KeyRevision revision.Revision // when it got its present key
}

// EarlierKey is a key that a recipient group had before, encrypted with its present key.
type EarlierKey struct {
	Version    uint32
	Ciphertext []byte
	Exposed    bool // a node that has it was revoked
}

// Wrap is a recipient group key, encrypted by HPKE to one member's sealing key.
type Wrap struct {
	Node         string
	Encapsulated []byte
	Ciphertext   []byte
	Apart        bool // it is stored in a record of its own, and not in that of its group
}

// Secret is a value under a recipient group's key.
type Secret struct {
	RecipientGroup string
	Name           string
	Version        uint32
	Ciphertext     []byte
	At             time.Time
}

// The recipient groups.
const (
	GroupControl = "control" // CA keys
	GroupProxies = "proxies" // hand-off and refresh keys, identity providers' client secrets
	GroupGossip  = "gossip"  // the ring of gossip keys
)

// AssertionGroup names the recipient group of the assertion key for a region and selector.
func AssertionGroup(region, selector string) string {
	return "assert/" + region + "/" + cmp.Or(selector, "_")
}

// Mesh is what never changes but by recovery.
type Mesh struct {
	ID          string
	TrustDomain string
	CreatedAt   time.Time
	EngineEpoch uint64 // the first epoch of the engine that the mesh moved to last; 0: it never moved
	CreatedWith string // the version of iapmesh that created the mesh; empty before release 0.5
}
