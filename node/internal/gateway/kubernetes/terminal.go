package kubernetes

import (
	"encoding/binary"
	"net"
	"sync"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/internal/wire/wsframe"
)

// Terminal is the user's side of a Readable WebSocket of an exec or attach with a TTY. It can put a line of
// the mesh between the cluster's messages.
//
// With a TTY, kubectl opens no stream for standard error, so the line must go to that of standard output.
// That may lead to a file or a pipe. kubectl sends the size of the terminal only if it does not, so the line
// waits for a size.
type Terminal struct {
	net.Conn
	fromClient frames
	unreadable bool // what the client sends
	sized      atomic.Bool

	mu          sync.Mutex
	fromCluster frames
	lost        bool   // it is not known where the cluster's messages end
	waiting     []byte // a frame that is not written yet
}

// maxLine bounds what Say shows, in bytes.
const maxLine = 4 << 10

// NewTerminal takes the user's connection, and what has been read from it already.
func NewTerminal(user net.Conn, early []byte) *Terminal {
	t := &Terminal{Conn: user, fromClient: frames{masked: true}}
	t.lookForSize(early)
	return t
}

func (t *Terminal) Read(b []byte) (int, error) {
	n, err := t.Conn.Read(b)
	if t.lookForSize(b[:n]) {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.flush()
	}
	return n, err
}

// lookForSize reports whether these bytes have the first size.
func (t *Terminal) lookForSize(sent []byte) (found bool) {
	if t.sized.Load() || t.unreadable {
		return false
	}
	err := t.fromClient.read(sent, func(stream byte, _ []byte) { found = found || stream == resize })
	t.unreadable = err != nil
	t.sized.Store(found)
	return found
}

func (t *Terminal) Write(b []byte) (written int, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for len(b) > 0 && err == nil {
		n := t.follow(b)
		n, err = t.Conn.Write(b[:n])
		written, b = written+n, b[n:]
		t.flush()
	}
	return written, err
}

// follow reads bytes of the cluster, and returns how many. While a line waits, it stops at the end of a
// message.
func (t *Terminal) follow(b []byte) (n int) {
	f := &t.fromCluster
	for n < len(b) && !t.lost {
		step := len(b) - n
		if t.waiting != nil {
			step = int(min(max(f.length-f.at, 1), uint64(step)))
		}
		t.lost = f.read(b[n:n+step], func(byte, []byte) {}) != nil
		n += step
		if t.mayFlush() {
			return n
		}
	}
	return len(b)
}

func (t *Terminal) mayFlush() bool {
	f := &t.fromCluster
	return t.waiting != nil && t.sized.Load() && !t.lost && !f.open && f.at == f.length && len(f.header) == 0
}

func (t *Terminal) flush() {
	if t.mayFlush() {
		_, _ = t.Conn.Write(t.waiting) // the next read or write fails, too
		t.waiting = nil
	}
}

// Say shows a line as soon as that is possible, in place of one that still waits.
func (t *Terminal) Say(line string) {
	const final, twoBytes = 0x80, 126 // RFC 6455 §5.2
	message := append([]byte{stdout}, "\r\n"+line[:min(len(line), maxLine)]+"\r\n"...)
	frame := []byte{final | wsframe.Binary, byte(min(len(message), twoBytes))}
	if len(message) >= twoBytes {
		frame = binary.BigEndian.AppendUint16(frame, uint16(len(message)))
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.waiting = append(frame, message...)
	t.flush()
}

// CloseWrite closes only the direction to the user, if the connection can do that.
func (t *Terminal) CloseWrite() error {
	if c, ok := t.Conn.(interface{ CloseWrite() error }); ok {
		return c.CloseWrite()
	}
	return t.Close()
}
