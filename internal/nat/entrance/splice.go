package entrance

import (
	"encoding/binary"
	"net"
	"sync"
	"time"
)

const (
	frameHead = 2
	// Most connections carry little. A buffer doubles when a read has filled it.
	firstBuffer = 2 << 10
	maxBuffer   = 32 << 10

	lastBytesWait = 10 * time.Second // for one side to read what the other sent before it closed
)

// splice passes bytes in both directions until both have ended.
func (p *passage) splice(node net.Conn) {
	var toNode sync.WaitGroup
	toNode.Go(func() {
		p.pump(p.Conn, node, func(frame []byte) error {
			_, err := node.Write(frame[frameHead:])
			return err
		})
		p.closed.Store(true)
	})
	p.pump(node, p.Conn, p.writeFrame)
	toNode.Wait()
}

// writeFrame fills in the head, for which the frame has room.
func (p *passage) writeFrame(frame []byte) error {
	binary.BigEndian.PutUint16(frame, uint16(len(frame)-frameHead))
	p.writing.Lock()
	defer p.writing.Unlock()
	_, err := p.Write(frame)
	return err
}

// pump passes one direction on. It reads to the end also if nobody takes the bytes: a socket that is closed
// with unread bytes drops what it has not sent yet.
func (p *passage) pump(from, to net.Conn, write func(frame []byte) error) {
	buf, taken := make([]byte, firstBuffer), true
	for {
		n, err := from.Read(buf[frameHead:])
		if !p.site.Load() && p.bytes.Add(int64(n)) > maxAnonymousBytes {
			p.end()
			return
		}
		if n > 0 && taken {
			taken = write(buf[:frameHead+n]) == nil
		}
		if err != nil {
			break
		}
		if frameHead+n == len(buf) && len(buf) < maxBuffer {
			buf = make([]byte, 2*len(buf))
		}
	}
	abort(from) // the TLS within needs no half of a connection
	_ = to.SetReadDeadline(time.Now().Add(lastBytesWait))
	if half, ok := to.(interface{ CloseWrite() error }); ok {
		_ = half.CloseWrite() // else the deadline ends it
	}
}
