// Package reverse lets nodes connect to a proxy behind NAT. That proxy keeps spare connections to them
// (Connector). A node takes one when it would otherwise dial (Pool), and then uses it like one that it
// has dialed. See docs/decisions/0064-a-proxy-behind-nat-keeps-spare-connections.md.
//
// On a spare connection only the Pool asks, with two bytes, and the Connector answers with one:
//
//	ping 0        → yes
//	take waiting  → yes, and the connection belongs to the protocol that take names; or no
//
// Invariants. Only the node that took a connection sends requests on it. A connection that the network drops
// in silence ends on both sides within 30 seconds, spare or in use. Spare connections are limited in number.
//
// It leaves to cluster/peer who is trusted, and to end the connections of nodes that no longer are.
package reverse

import (
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
)

// The first byte of a question, and the answers.
const (
	ping      = 'i'
	takeProxy = 'p'
	takeMesh  = 'm'
	yes       = 'y'
	no        = 'n'
)

// protocols are those for which a connection can be taken.
var protocols = map[byte]string{takeProxy: peer.ProtoProxy, takeMesh: peer.ProtoMesh} // never written

const (
	minSpare = 2  // connections to each node
	maxSpare = 32 // the same, while callers wait there

	pingEvery  = 5 * time.Second
	answerWait = 3 * time.Second
	silentFor  = 12 * time.Second // without a ping, until the Connector replaces a spare connection
)
