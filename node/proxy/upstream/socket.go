package upstream

import (
	"context"
	"errors"
	"net"
	"os"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/internal/system"
)

// unwatchedFor is the longest that a request runs before its context is watched for cancellation. Most
// requests finish sooner, and so need no timer or callback of their own.
const unwatchedFor = 25 * time.Millisecond

// socket is the network connection of a conn. It lies below crypto/tls, so that TLS never sees the deadline
// that starts the watch: a write that times out would break the TLS connection.
//
// Outside a request, it only passes calls through.
type socket struct {
	net.Conn
	raw     syscall.RawConn
	soon    time.Time // deadline that triggers watch; shared by consecutive requests
	records *records  // nil without TLS

	// While polling is set, Read reads from fd and never waits. RawConn holds the read lock at that time.
	polling bool
	polls   int  // how many more reads are allowed while polling
	wrote   bool // whether anything was written since polling began
	fd      uintptr

	// State of the current request.
	ctx    context.Context // nil outside a request
	stop   func() bool     // unregisters the callback on ctx; nil until ctx is watched
	headBy time.Time       // deadline for the response headers; zero once they have arrived
}

func newSocket(to net.Conn) (*socket, error) {
	raw, err := to.(syscall.Conn).SyscallConn()
	if err != nil {
		to.Close()
		return nil, err
	}
	return &socket{Conn: to, raw: raw}, nil
}

// begin starts a request, whose response headers must arrive within wait. The caller must call release.
func (s *socket) begin(ctx context.Context, wait time.Duration) error {
	now := time.Now()
	s.ctx, s.headBy = ctx, now.Add(wait)
	if err := ctx.Err(); err != nil || s.soon.Sub(now) >= unwatchedFor/2 {
		return err
	}

	s.soon = now.Add(unwatchedFor)
	return s.SetDeadline(s.soon)
}

// headArrived lifts the deadline for the response headers.
func (s *socket) headArrived() error {
	s.headBy = time.Time{}
	if s.stop == nil {
		return nil
	}
	return s.SetReadDeadline(s.headBy)
}

// watch reports whether err only means that the request has outlasted unwatchedFor. If so, it arranges for
// the connection to be closed when the request's context is done, and the caller must retry the I/O.
func (s *socket) watch(err error) bool {
	if err == nil || s.ctx == nil || s.stop != nil || !errors.Is(err, os.ErrDeadlineExceeded) {
		return false
	}
	s.soon, s.stop = time.Time{}, context.AfterFunc(s.ctx, func() { s.Close() })
	// Setting a deadline fails only on a closed connection, which the retry will report.
	_ = s.SetWriteDeadline(time.Time{})
	_ = s.SetReadDeadline(s.headBy)
	return true
}

// release finishes the current request. It returns false if the request's context has closed the connection.
func (s *socket) release() bool {
	stop := s.stop
	s.ctx, s.stop = nil, nil
	return stop == nil || stop()
}

func (s *socket) Read(b []byte) (n int, err error) {
	if s.polling && s.polls == 0 {
		return 0, errNotIdle // an upstream must not keep the check busy with endless tickets
	}

	if s.polling {
		s.polls--
		n, err = system.ReadNow(s.fd, b)
	} else if n, err = s.Conn.Read(b); s.watch(err) {
		n, err = s.Conn.Read(b)
	}

	if s.records != nil {
		s.records.follow(b[:n])
	}
	return n, err
}

func (s *socket) Write(b []byte) (int, error) {
	if s.polling {
		s.wrote = true
	}

	n, err := s.Conn.Write(b)
	if s.watch(err) {
		more, err := s.Conn.Write(b[n:])
		return n + more, err
	}
	return n, err
}

// records follows the boundaries of the TLS records that a connection receives (RFC 8446, section 5.1).
// crypto/tls buffers an incomplete record, and has no way to report it.
type records struct {
	header int // bytes received of the current record's header
	left   int // bytes of its body that are still to come
}

const recordHeader = 5 // ends with the body's length in two bytes

func (r *records) follow(b []byte) {
	for len(b) > 0 {
		if r.header < recordHeader {
			if r.header >= recordHeader-2 {
				r.left = r.left<<8 | int(b[0])
			}
			r.header++
			b = b[1:]
		} else {
			n := min(r.left, len(b))
			r.left -= n
			b = b[n:]
		}

		if r.header == recordHeader && r.left == 0 {
			r.header = 0
		}
	}
}

// incomplete reports whether only a part of the last record has been received.
func (r *records) incomplete() bool { return r.header > 0 }
