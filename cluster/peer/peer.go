// Package peer is the mutual TLS between the parties of a mesh. Each node has one TCP port for all
// protocols, which ALPN tells apart; the package has both the server and the client side.
//
// Invariants. Nodes trust each other by the records of the replicated state, not by certificates alone. A
// peer is accepted if the view has a node with this key, if it is active, and if it has the role that the
// protocol needs. So a revocation works at once, and a mesh that was switched off for a week starts again
// although all certificates have expired. A party that has no view yet (a joining machine, a command line)
// verifies the certificate's chain and its expiry, against a pinned root or a fixed set of roots. A node
// that was removed may only upload its audit log (docs/decisions/0021-a-removed-node-is-told-so.md). A node
// connects only from addresses that its provisioning key allows, if the key names any. With each new view,
// Recheck closes the connections of peers that are no longer trusted. Only TLS 1.3 is accepted, without
// session tickets and early data.
//
// It leaves to others: who may call which method (node/admin, cluster/enroll), and issuing certificates
// (keyring).
package peer

import (
	"net"

	"github.com/iapmesh/iapmesh/keyring"
)

// The protocols of the mesh port, as ALPN names.
const (
	ProtoJoin  = "iapmesh-join/1"  // gRPC EnrollService, no client certificate
	ProtoRaft  = "iapmesh-raft/1"  // hashicorp/raft among control nodes
	ProtoMesh  = "iapmesh-mesh/1"  // gRPC among nodes
	ProtoAudit = "iapmesh-audit/1" // gRPC AuditIngestService: also of nodes that were removed
	ProtoProxy = "iapmesh-proxy/1" // HTTP among proxies: requests of users for applications of other regions
	ProtoAdmin = "h2"              // gRPC for administrators: plain grpcurl works
	// The same services among control nodes: each call names an administrator's session at the console.
	ProtoConsole = "iapmesh-console/1"
	// Spare connections of a proxy behind NAT, which the other node takes instead of dialing: see Port.Adopt.
	ProtoReverse = "iapmesh-reverse/1"
	// A connection that came to the entrance, which a proxy passes on: see Port.ServeEntered.
	ProtoEntered = "iapmesh-entered/1"
)

// The gRPC trailers by which a control node answers beside its answer.
const (
	// LeaderTrailer says who leads, on a node that does not: "<node id> <mesh address>".
	LeaderTrailer = "iapmesh-leader"
	// DecidedTrailer says that an Unavailable is the leader's own decision: the caller need not look for
	// another leader.
	DecidedTrailer = "iapmesh-decided"
	// RevokedTrailer says to an administrator which control nodes the mesh no longer trusts although their
	// certificates have not expired: "<revision> <node id> <node id>…". A command line has no view of the mesh,
	// and would believe them.
	RevokedTrailer = "iapmesh-revoked"
	// ControlNodesTrailer says to an administrator where the control nodes are: one value for each mesh
	// address. Only the leader sends it, together with RevokedTrailer.
	ControlNodesTrailer = "iapmesh-control-nodes"
	// OutdatedTrailer says which proxies lack a feature that a refused change uses: at most 100 node ids, with
	// spaces between them. It is absent if other nodes lack it, too.
	OutdatedTrailer = "iapmesh-outdated"
	// NoLeaderTrailer says that the node which answered a read knows no leader, so its state may be old.
	NoLeaderTrailer = "iapmesh-no-leader"
)

// Trust is what verification asks for: the local view, nil while there is none.
type Trust interface {
	Snapshot() *keyring.Snapshot
}

// Policy says whom a protocol admits. The zero Policy admits nobody at all.
type Policy string

// The policies. Nobody asks for no certificate: the peer is anonymous, its connection bounded in number and
// in time. KnownNode also admits nodes that were revoked or quarantined or have left, on connections that
// are bounded in the same way: only for what such a node may still say. A private node cannot connect as
// Proxy.
const (
	Nobody      Policy = "nobody"
	AnyNode     Policy = "node"
	KnownNode   Policy = "known node"
	ControlNode Policy = "control node"
	Proxy       Policy = "proxy"
	DialOut     Policy = "proxy that dials out"
	Entrance    Policy = "proxy that users connect to"
	Admin       Policy = "admin"
)

// Info is who the other end of a connection is. Both Node and Admin are nil where the protocol admits
// anonymous peers, and for a server that was verified by chain because there was no view.
type Info struct {
	Node       *keyring.Node
	Admin      *keyring.Admin
	RemoteAddr net.Addr

	// AdminSession is set instead of Admin for the holder of a short-lived profile. The peer has only proved
	// the session's key: the server must check on each call that the session is still valid.
	AdminSession string
}

// Name is how logs and records call the peer: node/<id>, admin/<id>, admin-session/<id> or anonymous.
func (p Info) Name() string {
	switch {
	case p.Node != nil:
		return "node/" + p.Node.ID
	case p.Admin != nil:
		return "admin/" + p.Admin.ID
	case p.AdminSession != "":
		return "admin-session/" + p.AdminSession
	}
	return "anonymous"
}
