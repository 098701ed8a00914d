// Package reverse lets nodes connect to a site, which is a proxy behind NAT. The site (Site, Connector) keeps
// spare connections open to selected nodes (Plan). Instead of dialing the site, such a node takes a spare
// connection (Pool) and uses it like a connection that it dialed. Other nodes (Caller) ask such a node to
// take a connection for them and relay their TLS traffic (Relayer). See docs/decisions/0064.
//
// On a spare connection, the Pool sends two-byte messages, and the Connector replies to each with one byte:
//
//	ping 0        → yes
//	take waiting  → yes, and the connection switches to the protocol that take specifies; or no
//
// A take on behalf of another node is followed by that node's address (16 bytes) and port (2 bytes).
//
// Invariants: Only the node for which a connection was taken sends requests on it, and a relay can neither
// read nor modify them. If the network silently drops a connection, whether spare or in use, both sides close
// it within 30 seconds. The numbers of spare and relayed connections are limited.
//
// Package cluster/peer decides which nodes are trusted, and closes the connections of nodes that lose trust.
//
// dial_out is fixed at join time, since a node's report must not enable a feature. Probes normally stop at
// the relay and are rate limited during outages, or they would overwhelm sites and relays. A stopping relay
// notifies callers, because notifying the site would race with requests. A site connects directly to each
// node that lacks the relay feature, so relays need no feature gate.
package reverse

import (
	"encoding/binary"
	"io"
	"net/netip"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
)

// The message types and response codes on a spare connection.
const (
	ping      = 'i'
	takeProxy = 'p'
	takeMesh  = 'm'
	passProxy = 'P' // like takeProxy, but on behalf of another node
	passMesh  = 'M'
	yes       = 'y'
	no        = 'n'
)

// protocols maps each take message type to the protocol that the connection switches to.
var protocols = map[byte]string{ // read-only
	takeProxy: peer.ProtoProxy, takeMesh: peer.ProtoMesh, passProxy: peer.ProtoProxy, passMesh: peer.ProtoMesh,
}

const addressBytes = 18

func appendAddress(to []byte, a netip.AddrPort) []byte {
	ip := a.Addr().As16()
	return binary.BigEndian.AppendUint16(append(to, ip[:]...), a.Port())
}

func readAddress(r io.Reader) (netip.AddrPort, error) {
	var b [addressBytes]byte
	_, err := io.ReadFull(r, b[:])
	return netip.AddrPortFrom(netip.AddrFrom16([16]byte(b[:16])).Unmap(), binary.BigEndian.Uint16(b[16:])), err
}

const (
	minSpare = 2  // spare connections to each node
	maxSpare = 32 // maximum spare connections to a node where callers are waiting

	pingEvery   = 5 * time.Second
	answerWait  = 3 * time.Second
	pingTimeout = 12 * time.Second // the Connector replaces a spare after this long without a ping
)
