// Package peer implements the client and server sides of mutual TLS within a mesh. Each node has one TCP port
// for all protocols, which are selected by ALPN.
//
// Nodes trust each other based on the records in the replicated state, not on certificates alone. A peer is
// accepted if the view contains an active node with the peer's key and with the role that the protocol
// requires. As a result, revocation takes effect immediately, and a mesh that was powered off for a week can
// restart even though all its certificates have expired. A client that has no view, such as a joining machine
// or the CLI, instead verifies the certificate's chain and expiry against a pinned root or a fixed set of
// roots.
//
// The package also enforces these rules:
//   - A removed node may only upload its audit log (docs/decisions/0021-nodes-check-for-their-removal.md).
//   - If a node's provisioning key restricts source addresses, the node can connect only from those
//     addresses.
//   - After each view change, Recheck closes the connections of peers that are no longer trusted.
//   - Only TLS 1.3 is accepted, without session tickets or early data.
//
// Other packages authorize individual methods (node/admin, cluster/enroll) and issue certificates (keyring).
package peer

import (
	"net"

	"github.com/iapmesh/iapmesh/keyring"
)

// ALPN names of the protocols on the mesh port.
const (
	ProtoJoin  = "iapmesh-join/1"  // gRPC EnrollService, no client certificate
	ProtoRaft  = "iapmesh-raft/1"  // hashicorp/raft among control nodes
	ProtoMesh  = "iapmesh-mesh/1"  // gRPC among nodes
	ProtoAudit = "iapmesh-audit/1" // gRPC AuditIngestService; also open to removed nodes
	ProtoProxy = "iapmesh-proxy/1" // HTTP among proxies, for user requests to applications in other regions
	ProtoAdmin = "h2"              // gRPC for administrators; compatible with plain grpcurl
	// ProtoClient is the same as ProtoAdmin. Our own clients offer it first, because it shows them at no cost
	// that the node is newer than release 0.8.
	ProtoClient = "iapmesh-admin/1"
	// ProtoConsole carries the administrator services between control nodes. Each call identifies an
	// administrator's console session.
	ProtoConsole = "iapmesh-console/1"
	// ProtoReverse is for spare connections opened by a proxy behind NAT, which the other node uses instead of
	// dialing the proxy. See Port.Adopt.
	ProtoReverse = "iapmesh-reverse/1"
	// ProtoEntered is used by a proxy to forward a connection that arrived at the entrance. See
	// Port.ServeEntered.
	ProtoEntered = "iapmesh-entered/1"
)

// Names of the gRPC trailers that control nodes attach to their responses.
const (
	// LeaderTrailer is sent by a follower to identify the leader. Its format is "<node id> <mesh address>".
	LeaderTrailer = "iapmesh-leader"
	// DecidedTrailer indicates that an Unavailable error came from the leader itself, so the caller need not
	// search for another leader.
	DecidedTrailer = "iapmesh-decided"
	// RevokedTrailer tells an administrator which control nodes are no longer trusted even though their
	// certificates have not expired. The CLI has no view of the mesh, and would otherwise keep trusting them.
	// Its format is "<revision> <node id> <node id>…".
	RevokedTrailer = "iapmesh-revoked"
	// ControlNodesTrailer tells an administrator the mesh addresses of the control nodes, one address per
	// value. Only the leader sends it, together with RevokedTrailer.
	ControlNodesTrailer = "iapmesh-control-nodes"
	// OutdatedTrailer lists the proxies that lack a feature required by a rejected change, as up to 100
	// space-separated node IDs. It is omitted if nodes other than proxies also lack the feature.
	OutdatedTrailer = "iapmesh-outdated"
	// NoLeaderTrailer indicates that the node that served a read knows of no leader, so the result may be
	// stale.
	NoLeaderTrailer = "iapmesh-no-leader"
)

// Trust provides the local view against which peers are verified. Snapshot returns nil if there is no view
// yet.
type Trust interface {
	Snapshot() *keyring.Snapshot
}

// Policy specifies which peers a protocol admits. The zero Policy rejects all peers.
type Policy string

// The available policies. The Nobody policy requests no client certificate, so peers are anonymous and their
// connections are limited in number and lifetime. KnownNode also admits nodes that were revoked or
// quarantined or have left, with the same connection limits; use it only for calls that such nodes may still
// make. The Proxy policy rejects inbound connections from private nodes.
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

// Info identifies the remote end of a connection. Node and Admin are both nil if the protocol admits
// anonymous peers, or if a server was verified by its certificate chain because there was no view.
type Info struct {
	Node       *keyring.Node
	Admin      *keyring.Admin
	RemoteAddr net.Addr

	// AdminSession is set instead of Admin if the peer uses a short-lived profile. The peer has only proved
	// possession of the session's key, so the server must check on each call that the session is still valid.
	AdminSession string
}

// Name returns the peer's name for logs and audit records: node/<id>, admin/<id>, admin-session/<id> or
// anonymous.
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
