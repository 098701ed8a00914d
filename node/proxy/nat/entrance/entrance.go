// Package entrance lets a site (a proxy with dial_out) reach all nodes through a single address: the
// user-facing HTTPS port of any proxy. Client implements the site's side, and Server implements the mesh's
// side. See docs/decisions/0064.
//
//	site ── TLS, Proto ──▶ proxy ── TLS, peer.ProtoEntered ──▶ node
//	     └────────────── the mesh's TLS, end to end ───────────┘
//
// The site sends the target node's ID as a string, or an empty string for any control node. The proxy then
// sends the site's address to that node as a string. Each string has a one-byte length prefix and receives a
// one-byte response. After that, the proxy forwards bytes in both directions. Bytes sent to the site are
// wrapped in frames with a two-byte length prefix. An empty frame signals that the proxy is shutting down,
// and a second one that it no longer waits for users' sessions.
//
// Invariants: The site trusts nothing on the basis of the outer TLS connection, so it does not verify the
// proxy. The proxy connects only to nodes in its view. Callers that do not authenticate with a trusted site's
// key are limited in number, duration and bytes. While the entrance is disabled, no connection stays open
// through it.
//
// Package cluster/peer decides which peers and protocols are accepted through the entrance.
//
// Because the site does not verify the outer TLS connection, it needs no current CA. It still presents a
// certificate so that the proxy can apply limits. The server name is not checked, because sites may use old
// or regional names. Only the target node sees the inner protocol, so that node enforces the allowlist.
package entrance

import (
	"errors"
	"io"
	"net"
	"time"
)

// Proto is the entrance's ALPN protocol name on the user-facing HTTPS port.
const Proto = "iapmesh-entrance/1"

// answer is the one-byte response that a proxy sends to a site, or a node sends to a proxy.
type answer byte

const (
	accepted    answer = 'y'
	off         answer = 'o'
	unknownNode answer = 'u'
	unreachable answer = 'd'
	notReady    answer = 's'
)

// describe returns the answer's metric label, and the error message that the site reports for it.
func (a answer) describe() (label, text string) {
	switch a {
	case accepted:
		return "accepted", ""
	case off:
		return "off", "it is disabled: set entrance in the mesh's Settings"
	case unknownNode:
		return "unknown_node", "it does not forward to that node: that node has left, the mesh does not trust " +
			"this node, or the name belongs to another mesh"
	case unreachable:
		return "unreachable", "the proxy there cannot connect to the node"
	case notReady:
		return "not_ready", "the proxy there is starting or stopping"
	}
	return "", "the response is not from a tunnel endpoint (entrance)"
}

const (
	maxText  = 64               // a node ID is 18 bytes, and an address at most 47
	openWait = 10 * time.Second // timeout from the handshake to the answer
)

var errLongText = errors.New("the text is too long")

func writeText(w io.Writer, text string) error {
	if len(text) > maxText {
		return errLongText
	}
	_, err := w.Write(append([]byte{byte(len(text))}, text...))
	return err
}

func readText(r io.Reader) (string, error) {
	var buf [maxText]byte
	if _, err := io.ReadFull(r, buf[:1]); err != nil {
		return "", err
	}
	if buf[0] > maxText {
		return "", errLongText
	}
	text := buf[:buf[0]]
	if _, err := io.ReadFull(r, text); err != nil {
		return "", err
	}
	return string(text), nil
}

// ask sends a length-prefixed string and reads the one-byte answer.
func ask(c io.ReadWriter, text string) (answer, error) {
	if err := writeText(c, text); err != nil {
		return 0, err
	}
	var got [1]byte
	_, err := io.ReadFull(c, got[:])
	return answer(got[0]), err
}

// socket unwraps c and returns the innermost connection.
func socket(c net.Conn) net.Conn {
	for {
		switch layer := c.(type) {
		case interface{ NetConn() net.Conn }:
			c = layer.NetConn()
		case interface{ Raw() net.Conn }: // a PROXY protocol connection
			c = layer.Raw()
		default:
			return c
		}
	}
}

// abort closes a connection immediately, without waiting for TLS to notify the peer.
func abort(c net.Conn) {
	socket(c).Close()
	c.Close()
}
