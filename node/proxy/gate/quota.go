package gate

import (
	"net/netip"
	"sync"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Limits per caller and node, across all of the caller's sessions and routes (docs/limits.md).
const (
	// connectionBytes is the memory budgeted for one connection, including its freeBytes. A connection with
	// larger fixed-size buffers counts as several (see Widen).
	connectionBytes = 192 << 10
	maxMemory       = 1 << 30

	maxConnections        = (maxMemory - maxBuffered) / connectionBytes
	maxServiceConnections = 32768 // all instances of a service are one caller
	maxBuffered           = 256 << 20
	// slowFrom is the usage at which streams that can wait are throttled, leaving the remainder for streams
	// that cannot.
	slowFrom  = 128 << 20
	freeBytes = 64 << 10 // always allowed per connection, so small transfers work at the limit
)

// Errors returned by a Quota. Their messages are shown to the caller.
var (
	ErrTooManyConnections = fault.New(fault.Exhausted,
		"you have too many open connections at this proxy; close some of them")
	ErrTooManyBytes = fault.New(fault.Exhausted,
		"too much of your data waits in this proxy; end transfers that are stuck, or run fewer at once")
)

// accounts tracks the usage of callers that have an open connection.
type accounts struct {
	mu sync.Mutex
	of map[holder]*account
}

// holder identifies a caller: by subject, or by network if the caller is anonymous.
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

// Quota is one connection's or call's share of its caller's limits. Its methods may be called concurrently,
// even after Close.
type Quota struct {
	all     *accounts
	account *account

	mu     sync.Mutex
	bytes  int
	extra  int // additional connections counted by Widen
	closed bool
}

// OpenQuota counts a connection or call against the caller's limit, or returns ErrTooManyConnections. It is
// called before Admit, because a protocol may have to read a request before it can be authorized.
func (g *Gate) OpenQuota(c Caller) (*Quota, error) {
	var h holder
	if c.Session != nil {
		h.subject = c.Session.Identity.Subject
	} else {
		source := c.Source.Unmap()
		h.network, _ = source.Prefix(min(source.BitLen(), 64)) // the prefix length is always valid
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

// Another is like OpenQuota for a connection nested in this one, such as an SSH channel.
func (q *Quota) Another() (*Quota, error) { return q.all.open(q.account.holder, q.account.limit) }

// Widen counts additional connections to account for fixed-size buffers. If that would exceed the limit, it
// counts nothing and returns ErrTooManyConnections. A negative number releases connections.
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

// Reserve counts bytes that the node keeps in memory. If they exceed the limit, it counts nothing and returns
// ErrTooManyBytes.
func (q *Quota) Reserve(bytes int) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.add(bytes) > maxBuffered && q.bytes > freeBytes {
		q.add(-bytes)
		return ErrTooManyBytes
	}
	return nil
}

// Add counts bytes unconditionally, for data that can no longer be refused. A negative number releases bytes.
func (q *Quota) Add(bytes int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.add(bytes)
}

// add counts bytes and returns the total for the account. q.mu must be held.
func (q *Quota) add(bytes int) int64 {
	if q.closed {
		bytes = 0
	}
	q.bytes += bytes
	return q.account.bytes.Add(int64(bytes))
}

// MustWait reports whether a stream that has this many bytes buffered must forward some before it reads more.
func (q *Quota) MustWait(bytes int) bool {
	return bytes > freeBytes && q.account.bytes.Load() > slowFrom
}

// Close releases the connection and all its bytes. Subsequent calls do nothing.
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
