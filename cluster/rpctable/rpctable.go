// Package rpctable has one row for each RPC of the API. A row specifies who can call the RPC, which node
// serves it, and whether it changes state.
//
// Servers and clients both read the table, so it does not depend on server libraries. The zero Row grants
// nothing. Rules that depend on the request, such as the role for a dry run, are in the interceptors in
// node/control. See docs/contributing/adding-an-rpc.md.
package rpctable

import (
	"iter"
	"maps"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
)

// Row holds the rules of one RPC.
type Row struct {
	// Mutates reports whether a call can make a lasting change to the replicated state, sign-ins, stored audit
	// logs, the leadership or a user's connection. Writing the audit record of a read does not count.
	Mutates bool

	// Role is the lowest role that an administrator needs. It is empty if the RPC is not for administrators.
	Role keyring.AdminRole
	// StoredProfile requires a stored profile, and rejects short-lived sessions regardless of their role.
	StoredProfile bool
	// Editors allows the editors of any zone, regardless of their role. The handler must limit what they can
	// change and see.
	Editors bool
	// PullRequests allows a CI job that any pull request can start, if the job has the role. The handler must
	// not tell such a job about users, their sessions or their requests.
	PullRequests bool
	// AnsweredBy specifies whether an administrator's call needs the leader.
	AnsweredBy Answerer

	// Nodes allows unary calls from other nodes over a control node's mesh protocol. The handler may require a
	// node role. Joins and audit shipping have their own servers, which do not read this field.
	Nodes bool
	// Limit is the per-node rate limit for the call. Every node stores each write, and each commit loads the
	// leader and its quorum, so a compromised node must not be able to write without limit.
	Limit Limit
	// Private also allows private nodes. The call must be about the caller itself, or require a proof that the
	// caller cannot forge. Streams bypass the interceptor, so a stream handler must reject private nodes
	// itself.
	Private bool
	// Entrance is the protocol on which a dial_out proxy can make the call through the tunnel endpoint.
	Entrance Protocol
}

// Answerer specifies which nodes serve an administrator's call.
type Answerer int

// The values of Answerer.
const (
	Leader    Answerer = iota // other nodes refer the caller to the leader
	AnyNode                   // any node that has the service, even without a leader
	ByRequest                 // the handler decides whether the request needs the leader
)

// Limit is a token bucket that gains one call per Every. The zero Limit allows any rate.
type Limit struct {
	Every time.Duration
	Burst int
}

// Protocol is one of the gRPC protocols that the tunnel endpoint carries. The zero value is none.
type Protocol string

// The protocols correspond to peer.ProtoJoin, peer.ProtoMesh and peer.ProtoAudit.
const (
	Join  Protocol = "join"
	Mesh  Protocol = "mesh"
	Audit Protocol = "audit"
)

// Of returns the row of a method, such as "/iapmesh.v1.KeyService/RotateKey". For an unknown method, it
// returns the zero Row and false, and the caller must assume that the method changes state.
func Of(fullMethod string) (Row, bool) {
	row, ok := rows()[fullMethod]
	return row, ok
}

// All iterates over the full method names and their rows, in no particular order.
func All() iter.Seq2[string, Row] { return maps.All(rows()) }
