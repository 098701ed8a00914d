package peerpool

import (
	"bytes"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"

	"github.com/iapmesh/iapmesh/node/internal/h2frame"
)

// A response's flow-control window is how much can arrive in one round trip, and also how much memory the
// response takes if its client stops reading.
const (
	firstWindow = 1 << 20
	maxWindow   = 6 << 20
)

// windowConn is an HTTP/2 client connection on which the window of a single stream can grow.
//
// net/http gives all streams of a connection the same fixed window. So the transport is configured for
// maxWindow, while windowConn announces only firstWindow to the peer, and grants the difference later. The
// peer sees standard HTTP/2. windowConn only looks at what this process writes.
type windowConn struct {
	net.Conn
	closed      func()
	lastHeaders atomic.Uint32 // the stream of the last HEADERS frame

	mu      sync.Mutex
	updates []byte // WINDOW_UPDATE frames that have not been sent

	// Only Write uses these, and net/http does not call it concurrently.
	started  bool
	narrowed bool // the peer was told firstWindow; otherwise no window grows
	frames   h2frame.Scanner
}

// grow enlarges a stream's window. The frame goes out together with net/http's next WINDOW_UPDATE, which
// follows as soon as the client reads on.
func (c *windowConn) grow(stream, increment uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.updates = append(c.updates, h2frame.WindowUpdate(stream, increment)...)
}

func (c *windowConn) Write(b []byte) (int, error) {
	out, frames := b, b
	if !c.started {
		frames = bytes.TrimPrefix(b, []byte(http2.ClientPreface))
		out = slices.Concat(b[:len(b)-len(frames)], h2frame.WithInitialWindow(frames, firstWindow))
		c.started, c.narrowed = true, !bytes.Equal(out, b)
	}

	for c.narrowed && len(frames) > 0 {
		n, f := c.frames.Next(frames)
		frames = frames[n:]

		switch {
		case f == nil:
		case f.Kind() == http2.FrameHeaders:
			c.lastHeaders.Store(f.Stream())
		case f.Kind() == http2.FrameWindowUpdate && len(frames) == 0: // another one may always follow
			c.mu.Lock()
			out, c.updates = append(slices.Clip(out), c.updates...), nil
			c.mu.Unlock()
		}
	}

	n, err := c.Conn.Write(out)
	return min(n, len(b)), err
}

func (c *windowConn) Close() error {
	c.closed()
	return c.Conn.Close()
}
