package gate

import (
	"net/netip"
	"sync"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// What one caller may have at one node at a time, over all their sessions and routes (docs/limits.md).
const (
	// connectionBytes is the memory that one connection stands for, with its freeBytes. One with larger
	// buffers of a fixed size counts as several: see Widen.
	connectionBytes = 192 << 10
	maxMemory       = 1 << 30

	maxConnections        = (maxMemory - maxBuffered) / connectionBytes
	maxServiceConnections = 32768 // all instances of a service are one caller
	maxBuffered           = 256 << 20
	slowFrom              = 128 << 20 // what can wait leaves the rest to what cannot
	freeBytes             = 64 << 10  // of each connection, so that small things work at the limit
)

// Errors of a Quota. Their texts are for the caller.
var (
	ErrTooManyConnections = fault.New(fault.Exhausted,
		"you have too many open connections at this proxy; close some of them")
	ErrTooManyBytes = fault.New(fault.Exhausted,
		"too much of your data waits in this proxy; end transfers that are stuck, or run fewer at once")
)

// accounts has only the callers who have a connection.
type accounts struct {
	mu sync.Mutex
	of map[holder]*account
}

// holder is a subject, or the network of somebody who has not signed in.
type holder struct {
	subject string
	network netip.Prefix
}

type account struct {
	holder      holder
	limit       int
	connections int // guarded by accounts.mu
	bytes       atomic.Int64
}

// Quota is the part that one connection or call has of its caller's limits. Its methods may be called
// concurrently, and also after Close.
type Quota struct {
	all     *accounts
	account *account

	mu     sync.Mutex
	bytes  int
	extra  int // connections, by Widen
	closed bool
}

// OpenQuota counts a connection or call, or returns ErrTooManyConnections. It comes before Admit, because a
// protocol may have to read a request before it can be decided.
func (g *Gate) OpenQuota(c Caller) (*Quota, error) {
	var h holder
	if c.Session != nil {
		h.subject = c.Session.Identity.Subject
	} else {
		source := c.Source.Unmap()
		h.network, _ = source.Prefix(min(source.BitLen(), 64)) // the length is valid
	}
	if isService(c.Session) {
		return g.accounts.open(h, maxServiceConnections)
	}
	return g.accounts.open(h, maxConnections)
}

func (all *accounts) open(h holder, limit int) (*Quota, error) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.of == nil {
		all.of = map[holder]*account{}
	}
	a := all.of[h]
	if a == nil {
		a = &account{holder: h, limit: limit}
		all.of[h] = a
	}
	if a.connections >= a.limit {
		return nil, ErrTooManyConnections
	}
	a.connections++
	return &Quota{all: all, account: a}, nil
}

// Another is OpenQuota for a connection within this one, such as a channel of SSH.
func (q *Quota) Another() (*Quota, error) { return q.all.open(q.account.holder, q.account.limit) }

// Widen counts more connections for buffers of a fixed size, or returns ErrTooManyConnections and counts
// nothing. A negative number gives connections back.
func (q *Quota) Widen(connections int) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		return nil
	}
	q.all.mu.Lock()
	defer q.all.mu.Unlock()
	if q.account.connections+connections > q.account.limit {
		return ErrTooManyConnections
	}
	q.account.connections += connections
	q.extra += connections
	return nil
}

// Reserve counts bytes that the node keeps in memory, or returns ErrTooManyBytes and counts nothing.
func (q *Quota) Reserve(bytes int) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.add(bytes) > maxBuffered && q.bytes > freeBytes {
		q.add(-bytes)
		return ErrTooManyBytes
	}
	return nil
}

// Add counts bytes that cannot be refused any more. A negative number gives bytes back.
func (q *Quota) Add(bytes int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.add(bytes)
}

// add returns the caller's sum; mu is held.
func (q *Quota) add(bytes int) int64 {
	if q.closed {
		bytes = 0
	}
	q.bytes += bytes
	return q.account.bytes.Add(int64(bytes))
}

// MustWait reports whether a stream that has this many bytes in memory must pass some on before it reads
// more.
func (q *Quota) MustWait(bytes int) bool {
	return bytes > freeBytes && q.account.bytes.Load() > slowFrom
}

// Close gives back the connection and all its bytes. Calls after the first do nothing.
func (q *Quota) Close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		return
	}
	q.add(-q.bytes)
	q.closed = true
	q.all.mu.Lock()
	defer q.all.mu.Unlock()
	q.account.connections -= 1 + q.extra
	if q.account.connections == 0 {
		delete(q.all.of, q.account.holder)
	}
}
