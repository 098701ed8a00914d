// Package clientaddr detects load balancers that the mesh mistakes for users, because they are not configured
// in trusted_proxies or listen.proxy_protocol.
//
// It has two sources of information. For the doctor command, a node sends a request along the same path as
// users' requests, and the proxy that receives it responds with the address that it saw (Token, Seen). In
// addition, each proxy tracks the untrusted peers that send X-Forwarded-For (Forwarders). Neither affects
// access decisions.
//
// The doctor's request is signed, because the response reveals internal addresses.
package clientaddr

import (
	"crypto/ed25519"
	"encoding/base64"
	"net/netip"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
)

const (
	// Path is the endpoint at which a proxy returns Seen as JSON. The response contains internal addresses, so
	// without a valid Header the proxy returns 404.
	Path = "/.iapmesh/client_address"
	// Header carries a Token.
	Header = "X-Iapmesh-Doctor"

	tokenLimit = 512 // bytes
)

// Seen is what a proxy knows about the origin of a request.
type Seen struct {
	Peer    netip.AddrPort `json:"peer"`    // the TCP peer, or the address in a PROXY header
	Client  netip.Addr     `json:"client"`  // the address that rules are evaluated with
	Trusted bool           `json:"trusted"` // Peer is in trusted_proxies or ingresses
	// Forwarded reports whether the request has a header that only HTTP proxies add, such as X-Forwarded-For.
	Forwarded bool `json:"forwarded"`
	// Origin is the first address in X-Forwarded-For, or the zero value if there is none.
	Origin netip.Addr `json:"origin,omitzero"`
}

// Token returns a token that authenticates a node's request. It has the form NODE_ID.UNIX_TIME.SIGNATURE, and
// is valid for keyring.Skew.
func Token(nodeID string, key ed25519.PrivateKey, now time.Time) string {
	claim := nodeID + "." + strconv.FormatInt(now.Unix(), 10)
	return claim + "." + base64.RawURLEncoding.EncodeToString(ed25519.Sign(key, signedPart(claim)))
}

func signedPart(claim string) []byte { return []byte("iapmesh/client-address/v1\x00" + claim) }

// Verify reports whether token was recently signed by a trusted node.
func Verify(token string, nodes *keyring.Snapshot, now time.Time) bool {
	if len(token) > tokenLimit {
		return false
	}
	parts := strings.Split(token, ".")
	if len(parts) != 3 {
		return false
	}

	n := nodes.Nodes[parts[0]]
	if n == nil || !n.Trusted() || n.Private || len(n.PublicKey) != ed25519.PublicKeySize {
		return false
	}
	issued, err := strconv.ParseInt(parts[1], 10, 64)
	if err != nil || now.Sub(time.Unix(issued, 0)).Abs() > keyring.Skew {
		return false
	}

	signature, err := base64.RawURLEncoding.DecodeString(parts[2])
	return err == nil && ed25519.Verify(n.PublicKey, signedPart(parts[0]+"."+parts[1]), signature)
}
