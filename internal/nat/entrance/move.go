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

// When the proxy at the entrance is about to stop, a site connects to another one before it lets go:
//
//  1. It ends its connections for gRPC, whose calls are made again, and one spare connection to each node.
//     Their owners dial again, as after any break.
//  2. When a node answers on a new spare connection, the site ends the other old ones, and asks those that
//     carry requests to end in order. So that node always has a connection for its next request.

// moveWithin is how long a site waits for the new connection.
const moveWithin = 3 * time.Second

var errMoving = errors.New("the proxy at the tunnel endpoint is shutting down")

// move is that of the spare connections to one node.
type move struct {
	begun atomic.Bool // one of them has ended
	done  chan struct{}
	limit *time.Timer
}

// moves are those that are not done.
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
		m.limit.Stop() // else it would finish the next move early
		close(m.done)
		delete(ms.byNode, node)
	}
}

// The uses of a connection.
const (
	spare     = iota
	lingering // see Linger
	givenUp
)

// siteConn is a site's connection to a node.
type siteConn struct {
	net.Conn
	to     peer.Destination
	moves  *moves
	use    atomic.Int32
	moving chan struct{}

	// Of the one goroutine that reads.
	frames   frames
	answered bool // the node has sent something
	told     bool // the proxy has said that it stops
}

func newSiteConn(outer net.Conn, to peer.Destination, ms *moves) *siteConn {
	c := &siteConn{Conn: outer, to: to, moves: ms, moving: make(chan struct{})}
	c.frames = frames{r: outer, empty: c.proxyStops}
	return c
}

func (c *siteConn) Read(b []byte) (int, error) {
	n, err := c.frames.Read(b)
	if n > 0 && !c.answered && !c.told && c.to.Proto == peer.ProtoReverse {
		c.answered = true
		c.moves.finish(c.to.Node)
	}
	return n, err
}

// proxyStops returns an error if the connection is to end at once.
func (c *siteConn) proxyStops() error {
	if c.to.Proto != peer.ProtoReverse {
		return errMoving
	}
	if c.told {
		return nil
	}
	c.told = true
	m := c.moves.of(c.to.Node)
	if c.use.Load() == spare && !m.begun.Swap(true) {
		return errMoving
	}
	go func() { // for moveWithin at most
		<-m.done
		close(c.moving)
		if c.use.CompareAndSwap(spare, givenUp) {
			_ = c.Close()
		}
	}()
	return nil
}

// Close does not wait for the other side. The TLS within has said that it ends.
func (c *siteConn) Close() error {
	abort(c.Conn)
	return nil
}

// Linger is for a spare connection of a site that is about to carry requests of users. It stays open when
// the proxy at the entrance is about to stop. The channel is closed instead, and the caller ends the
// connection in order. The site must be reading to learn that. Without the entrance, the channel is nil.
func Linger(c net.Conn) <-chan struct{} {
	for {
		switch layer := c.(type) {
		case *siteConn:
			if !layer.use.CompareAndSwap(spare, lingering) && layer.use.Load() == givenUp {
				_ = layer.Close() // before the caller tells the other node that it can use it
			}
			return layer.moving
		case interface{ NetConn() net.Conn }:
			c = layer.NetConn()
		default:
			return nil
		}
	}
}

// frames reads what is in the frames. It can go on after a deadline, also within a frame's head.
type frames struct {
	r     io.Reader
	empty func() error // is called for an empty frame

	head    [frameHead]byte
	headLen int
	left    int // bytes of the present frame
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
