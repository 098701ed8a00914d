package ssh

import (
	"io"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
)

const (
	stallWait = 30 * time.Second // how long a connection may wait for quota without making progress
	pollEach  = 20 * time.Millisecond

	// After a packet larger than usualPacket, the SSH library keeps read and write buffers of up to 256 KiB on
	// both sides. The connection then counts as largeConnections connections in the user's quota.
	usualPacket      = 36 << 10
	largeConnections = 6
)

// backlog wraps the connection to the user or to the server. It charges the data buffered in the SSH library
// to the user's quota, and stops reading while the quota is exhausted.
//
// The library does not report how much it buffers. An upper bound is the bytes read from the connection minus
// the bytes read from its channels. That difference also includes headers, requests and the data of closed
// channels. These use memory while they are queued, so they are charged until settle confirms that they are
// gone.
type backlog struct {
	net.Conn
	c       *connection
	closed  chan struct{}
	closing sync.Once
	grown   chan struct{} // wakes settle
	large   bool          // a packet larger than usualPacket has been seen; accessed only by Read

	mu       sync.Mutex
	held     int
	passed   time.Time // when a channel was last read
	sent     int64     // total bytes written
	sources  map[*source]struct{}
	released bool

	fresh   int           // the part of held that may have arrived during the current settle round
	busy    int           // writes and requests in progress, which may be blocking the library
	busyFor time.Duration // time spent in those calls since settle last checked
}

func (c *connection) newBacklog(conn net.Conn) *backlog {
	return &backlog{Conn: conn, c: c, closed: make(chan struct{}), grown: make(chan struct{}, 1),
		sources: map[*source]struct{}{}}
}

// Read reads from the connection and charges the bytes to the quota. It detects a large packet from len(p),
// because the library reads most of a packet in one call.
func (b *backlog) Read(p []byte) (int, error) {
	if len(p) > usualPacket && !b.large {
		b.large = true
		if err := b.c.Quota.Widen(largeConnections); err != nil {
			b.c.fail(&gateway.Notice{Text: err.Error(), Err: err})
			<-b.closed // give the channels time to report the reason
			return 0, net.ErrClosed
		}
	}

	n, err := b.Conn.Read(p)
	if n > 0 && !b.reserve(n) {
		return 0, net.ErrClosed
	}
	return n, err
}

// memory returns the worst-case memory that the library uses for the given number of packet bytes. The worst
// case is a one-byte payload, which takes 36 bytes on the wire and 48 in memory. A full packet is rounded up
// from 32 to 40 KiB.
func memory(bytes int) int { return bytes + bytes/3 }

// reserve waits for quota and then charges n bytes. It returns false if the connection closes first.
func (b *backlog) reserve(n int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	for began := time.Now(); b.c.Quota.MustWait(memory(b.held)); {
		if min(time.Since(began), time.Since(b.passed)) >= stallWait {
			b.c.fail(gateway.ErrStalled)
		}
		b.mu.Unlock()
		open := b.pause(pollEach) // poll, because any of the user's connections can free quota
		b.mu.Lock()
		if !open {
			return false
		}
	}

	b.fresh += n
	b.hold(b.held + n)
	return true
}

// pause sleeps for d. It returns false if the connection closes first.
func (b *backlog) pause(d time.Duration) bool {
	select {
	case <-b.closed:
		return false
	case <-time.After(d):
		return true
	}
}

// hold sets b.held and adjusts the quota to match. The caller must hold mu.
func (b *backlog) hold(bytes int) {
	if b.released {
		bytes = 0
	}
	b.c.Quota.Add(memory(bytes) - memory(b.held))
	b.held = bytes
	if b.held > settleFrom {
		wait.Signal(b.grown)
	}
}

func (b *backlog) Write(p []byte) (n int, err error) {
	b.trackBusy(func() { n, err = b.Conn.Write(p) })
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sent += int64(n)
	return n, err
}

// trackBusy calls f and marks the backlog as busy meanwhile. Use it for calls that can block the library,
// which makes packets queue up where no source can see them.
func (b *backlog) trackBusy(f func()) {
	began := time.Now()
	b.mu.Lock()
	b.busy++
	b.mu.Unlock()

	f()

	b.mu.Lock()
	defer b.mu.Unlock()
	b.busy--
	b.busyFor += time.Since(began)
}

func (b *backlog) sentBytes() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.sent
}

// Close closes the connection. The bytes remain charged to the quota, because the channels still buffer them.
func (b *backlog) Close() error {
	b.closing.Do(func() { close(b.closed) })
	return b.Conn.Close()
}

// release returns all bytes to the quota. It is called after the connection has ended.
func (b *backlog) release() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.released = true
	b.hold(0)
}

// sink writes to a channel and blocks until the data has left the SSH library. During a key exchange, the
// library buffers up to 2 MiB without sending it, and the peer controls how long the exchange lasts.
type sink struct {
	to io.Writer
	of *backlog
}

func (s sink) Write(p []byte) (int, error) {
	before := s.of.sentBytes()
	n, err := s.to.Write(p)
	for err == nil && s.of.sentBytes() < before+int64(n) {
		if !s.of.pause(pollEach) {
			err = net.ErrClosed
		}
	}
	return n, err
}
