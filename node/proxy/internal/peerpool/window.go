package peerpool

import (
	"bytes"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"

	"github.com/iapmesh/iapmesh/node/proxy/internal/h2frame"
)

// A response's flow-control window limits how much data can arrive per round trip, and also how much memory
// the response uses if its client stops reading.
const (
	firstWindow = 1 << 20
	maxWindow   = 6 << 20
)

// windowConn is an HTTP/2 client connection on which the window of an individual stream can grow.
//
// net/http gives all streams on a connection the same fixed window. The transport is therefore configured for
// maxWindow, while windowConn announces only firstWindow to the peer and grants the difference later. The
// peer sees standard HTTP/2.
//
// net/http also does not expose how much of a response it has buffered, so windowConn counts the DATA frames.
type windowConn struct {
	net.Conn
	heard, closed func()
	broken        atomic.Bool // a read or write failed, or the connection is closed

	mu          sync.Mutex // acquired after transfer.mu
	updates     []byte     // WINDOW_UPDATE frames that have not been sent
	streams     map[uint32]*transfer
	newest      uint32 // the stream of the last HEADERS frame
	newestBytes int64  // bytes received on that stream

	incoming h2frame.Scanner // used only by Read

	// Only Write uses these, and net/http does not call it concurrently.
	started  bool
	narrowed bool // the peer was told firstWindow; otherwise no window grows
	frames   h2frame.Scanner
}

// attach starts reporting the newest stream's data to t. It returns the stream ID and the bytes received so
// far.
func (c *windowConn) attach(t *transfer) (stream uint32, bytes int64) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.streams[c.newest] = t
	return c.newest, c.newestBytes
}

func (c *windowConn) detach(stream uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.streams, stream)
}

func (c *windowConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 {
		c.heard()
	}
	if err != nil {
		c.broken.Store(true)
	}

	for rest := b[:n]; len(rest) > 0; {
		used, f := c.incoming.Next(rest)
		rest = rest[used:]
		if f != nil && f.Kind() == http2.FrameData {
			c.noteData(f.Stream(), int64(f.DataLength()))
		}
	}
	return n, err
}

func (c *windowConn) noteData(stream uint32, bytes int64) {
	c.mu.Lock()
	t := c.streams[stream]
	if stream == c.newest {
		c.newestBytes += bytes
	}
	c.mu.Unlock()

	if t != nil {
		t.noteArrived(bytes)
	}
}

// grow enlarges a stream's window. The frame is sent with net/http's next WINDOW_UPDATE, which follows as
// soon as the client reads more.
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

	for len(frames) > 0 {
		n, f := c.frames.Next(frames)
		frames = frames[n:]

		switch {
		case f == nil:
		case f.Kind() == http2.FrameHeaders:
			c.mu.Lock()
			c.newest, c.newestBytes = f.Stream(), 0
			c.mu.Unlock()
		// The data ends with a WINDOW_UPDATE frame, so our own pending updates can safely be appended.
		case c.narrowed && f.Kind() == http2.FrameWindowUpdate && len(frames) == 0:
			c.mu.Lock()
			out, c.updates = append(slices.Clip(out), c.updates...), nil
			c.mu.Unlock()
		}
	}

	n, err := c.Conn.Write(out)
	if err != nil {
		c.broken.Store(true)
	}
	return min(n, len(b)), err
}

func (c *windowConn) Close() error {
	c.broken.Store(true)
	c.closed()
	return c.Conn.Close()
}
