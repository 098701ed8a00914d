package gossip

import (
	"encoding/binary"
	"net"
)

// The memberlist wire format that follows the label. A packet consists of an encrypted payload. A stream
// consists of a type byte, the payload length and the payload. A payload consists of a version byte, a nonce,
// the ciphertext and a tag.
const (
	encryptMsg    = 10
	sealVersion   = 1
	sealOverhead  = 1 + 12 + 16
	streamHead    = 1 + 4 + 1 // type byte, length and payload version
	maxStreamSize = 4 << 20   // ten times the state of a pool with 200 members
)

// validPacket and validStream accept only the framing that memberlist 0.7.0 itself sends. They reject input
// that makes memberlist panic after decryption: an empty plaintext in a stream, and encryption version 0,
// whose padding it does not check. Without them, any node with the gossip keys could crash all other nodes
// with one packet. Oversized streams are rejected without being read.
func validPacket(b []byte) bool { return len(b) > sealOverhead && b[0] == sealVersion }

func validStream(head []byte) bool {
	size := binary.BigEndian.Uint32(head[1:5])
	return head[0] == encryptMsg && size > sealOverhead && size <= maxStreamSize && head[5] == sealVersion
}

// prefixedConn is a connection that first replays the bytes that were already read from it.
type prefixedConn struct {
	net.Conn
	head []byte
}

func (c *prefixedConn) Read(p []byte) (int, error) {
	if len(c.head) == 0 {
		return c.Conn.Read(p)
	}
	n := copy(p, c.head)
	c.head = c.head[n:]
	return n, nil
}
