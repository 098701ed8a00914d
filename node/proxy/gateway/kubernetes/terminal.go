package kubernetes

import (
	"encoding/binary"
	"net"
	"sync"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/node/proxy/internal/wsframe"
)

// Terminal is the user's side of a Readable WebSocket for an exec or attach with a TTY. It can insert a
// message from the mesh between the cluster's messages.
//
// With a TTY, kubectl opens no stream for standard error, so the message must go to standard output, which
// may be redirected to a file or pipe. kubectl sends the terminal size only if the output is not redirected,
// so the message is held until a size arrives.
type Terminal struct {
	net.Conn
	fromClient frames
	unreadable bool // the client's frames cannot be parsed
	sized      atomic.Bool

	mu          sync.Mutex
	fromCluster frames
	lost        bool   // the boundaries of the cluster's messages are unknown
	waiting     []byte // a frame that has not been written yet
}

// maxLine is the maximum length in bytes of a line that Say shows.
const maxLine = 4 << 10

// NewTerminal wraps the user's connection. early holds any bytes that were already read from it.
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

// lookForSize reports whether sent contains the client's first resize message.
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

// follow parses bytes from the cluster, and returns how many it consumed. While a line is pending, it stops
// at the end of a message.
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
		_, _ = t.Conn.Write(t.waiting) // on error, the next read or write fails too
		t.waiting = nil
	}
}

// Say shows a line as soon as possible, replacing any line that is still pending.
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

// CloseWrite half-closes the connection to the user, or closes it fully if half-closing is not supported.
func (t *Terminal) CloseWrite() error {
	if c, ok := t.Conn.(interface{ CloseWrite() error }); ok {
		return c.CloseWrite()
	}
	return t.Close()
}
