package entrance

import (
	"encoding/binary"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
)

// When the entrance proxy is shutting down, a site connects to another proxy before dropping its old
// connections:
//
//  1. The site closes its gRPC connections, whose calls are retried, and one spare connection to each node.
//     The owners of these connections redial, as after any disconnect.
//  2. When a node responds on a new spare connection, the site closes the remaining old spares, and
//     gracefully shuts down the connections that carry requests. The node therefore always has a connection
//     for its next request.
//  3. A connection that carries a user's session stays open until the proxy's second notice. The proxy sends
//     both notices at once unless it has a drain_timeout. A site of release 0.8 ignores the second notice.

// moveWithin is how long a site waits for a replacement connection when the entrance proxy shuts down.
const moveWithin = 3 * time.Second

var errMoving = errors.New("the proxy at the tunnel endpoint is shutting down")

// move tracks the migration of the spare connections for one node to another entrance proxy.
type move struct {
	begun atomic.Bool // set once one of the old spares has been closed
	done  chan struct{}
	limit *time.Timer
}

// moves holds the moves in progress.
type moves struct {
	mu     sync.Mutex
	byNode map[string]*move
}

func (ms *moves) of(node string) *move {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	if ms.byNode == nil {
		ms.byNode = map[string]*move{}
	}
	if ms.byNode[node] == nil {
		ms.byNode[node] = &move{done: make(chan struct{}),
			limit: time.AfterFunc(moveWithin, func() { ms.finish(node) })}
	}
	return ms.byNode[node]
}

func (ms *moves) finish(node string) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	if m := ms.byNode[node]; m != nil {
		m.limit.Stop() // otherwise the timer would finish the next move early
		close(m.done)
		delete(ms.byNode, node)
	}
}

// The states of a siteConn, stored in its use field.
const (
	spare     = iota
	lingering // see Linger
	abandoned
)

// siteConn is a site's connection to a node.
type siteConn struct {
	net.Conn
	to     peer.Destination
	moves  *moves
	use    atomic.Int32
	moving chan struct{}

	closing   chan struct{} // see Closing
	closeOnce sync.Once

	// Only the reading goroutine accesses these fields.
	frames   frames
	answered bool // the node has sent data
	notified bool // the proxy has announced its shutdown
}

func newSiteConn(outer net.Conn, to peer.Destination, ms *moves) *siteConn {
	c := &siteConn{Conn: outer, to: to, moves: ms, moving: make(chan struct{}), closing: make(chan struct{})}
	c.frames = frames{r: outer, empty: c.proxyStops}
	return c
}

func (c *siteConn) Read(b []byte) (int, error) {
	n, err := c.frames.Read(b)
	if n > 0 && !c.answered && !c.notified && c.to.Proto == peer.ProtoReverse {
		c.answered = true
		c.moves.finish(c.to.Node)
	}
	return n, err
}

// proxyStops handles the proxy's shutdown notice. It returns an error if the connection should close
// immediately.
func (c *siteConn) proxyStops() error {
	if c.to.Proto != peer.ProtoReverse {
		return errMoving
	}
	if c.notified {
		c.closeOnce.Do(func() { close(c.closing) })
		return nil
	}

	c.notified = true
	m := c.moves.of(c.to.Node)
	if c.use.Load() == spare && !m.begun.Swap(true) {
		return errMoving
	}

	go func() { // runs for at most moveWithin
		<-m.done
		close(c.moving)
		if c.use.CompareAndSwap(spare, abandoned) {
			_ = c.Close()
		}
	}()
	return nil
}

// Close closes the connection without waiting for the peer. The inner TLS connection has already signaled the
// close.
func (c *siteConn) Close() error {
	abort(c.Conn)
	return nil
}

// Linger marks a site's spare connection as about to carry user requests, so that it stays open when the
// entrance proxy announces its shutdown. The returned channel is closed instead, and the caller must then
// shut the connection down gracefully. The notice is only detected while the connection is being read. Linger
// returns nil if c does not go through the entrance.
func Linger(c net.Conn) <-chan struct{} {
	site := siteConnOf(c)
	if site == nil {
		return nil
	}
	if !site.use.CompareAndSwap(spare, lingering) && site.use.Load() == abandoned {
		_ = site.Close() // close before the caller offers the connection to the other node
	}
	return site.moving
}

// Closing returns a channel that is closed when the entrance proxy no longer waits for a session on c. It
// returns nil if c does not go through the entrance.
func Closing(c net.Conn) <-chan struct{} {
	if site := siteConnOf(c); site != nil {
		return site.closing
	}
	return nil
}

func siteConnOf(c net.Conn) *siteConn {
	for {
		switch layer := c.(type) {
		case *siteConn:
			return layer
		case interface{ NetConn() net.Conn }:
			c = layer.NetConn()
		default:
			return nil
		}
	}
}

// frames reads the payload of length-prefixed frames. Reading can resume after a timeout, even in the middle
// of a frame header.
type frames struct {
	r     io.Reader
	empty func() error // called for each empty frame

	head    [frameHead]byte
	headLen int
	left    int // unread bytes in the current frame
}

func (f *frames) Read(b []byte) (int, error) {
	for f.left == 0 {
		n, err := f.r.Read(f.head[f.headLen:])
		f.headLen += n
		if f.headLen == frameHead {
			f.headLen, f.left = 0, int(binary.BigEndian.Uint16(f.head[:]))
			if f.left == 0 && err == nil {
				err = f.empty()
			}
		}
		if err != nil {
			return 0, err
		}
	}
	n, err := f.r.Read(b[:min(len(b), f.left)])
	f.left -= n
	return n, err
}
