package entrance

import (
	"encoding/binary"
	"net"
	"sync"
	"time"
)

const (
	frameHead = 2
	// Buffers start small because most connections carry little data. A buffer doubles whenever a read fills
	// it.
	firstBuffer = 2 << 10
	maxBuffer   = 32 << 10

	lastBytesWait = 10 * time.Second // how long to keep reading one side after the other closes
)

// splice copies data in both directions until both sides have closed.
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

// writeFrame fills in the header and writes the frame. The first frameHead bytes of frame are reserved for
// the header.
func (p *passage) writeFrame(frame []byte) error {
	binary.BigEndian.PutUint16(frame, uint16(len(frame)-frameHead))
	p.writing.Lock()
	defer p.writing.Unlock()
	_, err := p.Write(frame)
	return err
}

// pump copies data in one direction. It keeps reading to EOF even after a write fails, because closing a
// socket with unread data discards its unsent data.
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

	abort(from) // the inner TLS connection does not need half-close
	_ = to.SetReadDeadline(time.Now().Add(lastBytesWait))
	if half, ok := to.(interface{ CloseWrite() error }); ok {
		_ = half.CloseWrite() // if this fails, the deadline closes the connection
	}
}
