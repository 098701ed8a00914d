package ssh

import (
	"io"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/gateway"
)

const (
	window     = 2 << 20          // what the library takes for a channel that nobody reads. It has no setting
	stallWait  = 30 * time.Second // for a connection that must wait to pass anything on
	lookEach   = 20 * time.Millisecond
	settleEach = time.Second
)

// backlog is the connection to the user or to the server. It counts what the library holds of its data
// against the user's quota, and stops reading while the quota says so.
//
// The library does not tell how much it holds. That is what it has read from the connection, less what was
// read from its channels. The difference also has headers and the data of closed channels, which settle takes
// out.
type backlog struct {
	net.Conn
	c       *connection
	closed  chan struct{}
	closing sync.Once

	mu       sync.Mutex
	held     int
	passed   time.Time // when a channel was last read
	sources  map[*source]struct{}
	writes   int         // under way
	timer    *time.Timer // of settle; nil: nothing is held
	released bool

	// Since the last settle.
	arrived int
	writing time.Duration
}

// source is the data or the standard error of a channel. Its fields are guarded by mu of the backlog.
type source struct {
	of      *backlog
	reading bool // a Read is under way
	// Since the last settle.
	read, emptied bool
}

func (c *connection) newBacklog(conn net.Conn) *backlog {
	return &backlog{Conn: conn, c: c, closed: make(chan struct{}), sources: map[*source]struct{}{}}
}

func (b *backlog) Read(p []byte) (int, error) {
	n, err := b.Conn.Read(p)
	if n > 0 && !b.take(n) {
		return 0, net.ErrClosed
	}
	return n, err
}

// take counts bytes when there is room for them. It returns false if the connection ends first.
func (b *backlog) take(n int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	for began := time.Now(); b.c.Quota.MustWait(b.held); {
		if min(time.Since(began), time.Since(b.passed)) >= stallWait {
			b.c.fail(gateway.ErrStalled)
		}
		b.mu.Unlock()
		open := b.pause()
		b.mu.Lock()
		if !open {
			return false
		}
	}
	b.arrived += n
	b.hold(b.held + n)
	return true
}

// pause returns false when the connection is closed. It polls, because room can come from any connection of
// the user.
func (b *backlog) pause() bool {
	select {
	case <-b.closed:
		return false
	case <-time.After(lookEach):
		return true
	}
}

// hold sets held; mu is held.
func (b *backlog) hold(bytes int) {
	if b.released {
		bytes = 0
	}
	b.c.Quota.Add(bytes - b.held)
	b.held = bytes
	if b.held > 0 && b.timer == nil {
		b.timer = time.AfterFunc(settleEach, b.settle)
	}
}

// settle lowers held to the most that the library can have: what has just arrived, and a window for each
// source that is behind.
func (b *backlog) settle() {
	b.mu.Lock()
	defer b.mu.Unlock()
	// A Read of a channel also writes, to open the window. So it may be waiting for that, and not for data.
	congested := b.writes > 0 || b.writing > settleEach/2
	most := b.arrived
	for s := range b.sources {
		idle := s.reading && !s.read && !congested
		if !idle && !s.emptied {
			most += window
		}
		s.read, s.emptied = false, false
	}
	b.arrived, b.writing, b.timer = 0, 0, nil
	b.hold(min(b.held, most))
}

func (b *backlog) Write(p []byte) (int, error) {
	began := time.Now()
	b.mu.Lock()
	b.writes++
	b.mu.Unlock()
	n, err := b.Conn.Write(p)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.writes--
	b.writing += time.Since(began)
	return n, err
}

// Close leaves the bytes counted: the channels still have them.
func (b *backlog) Close() error {
	b.closing.Do(func() { close(b.closed) })
	return b.Conn.Close()
}

// release gives all bytes back, when the connection has ended.
func (b *backlog) release() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.timer != nil {
		b.timer.Stop()
	}
	b.released = true
	b.hold(0)
}

// newSource must be called before the source can get data, and close when it is gone.
func (b *backlog) newSource() *source {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := &source{of: b}
	b.sources[s] = struct{}{}
	return s
}

func (s *source) close() {
	s.of.mu.Lock()
	defer s.of.mu.Unlock()
	delete(s.of.sources, s)
}

// counted reads a source.
type counted struct {
	from io.Reader
	*source
}

func (r counted) Read(p []byte) (int, error) {
	b, began := r.of, time.Now()
	b.mu.Lock()
	r.reading = true
	b.mu.Unlock()
	n, err := r.from.Read(p)
	b.mu.Lock()
	defer b.mu.Unlock()
	r.reading, r.read = false, true
	r.emptied = r.emptied || n < len(p) && time.Since(began) < settleEach // or it may have filled since
	b.passed = time.Now()
	b.hold(max(0, b.held-n))
	return n, err
}
