package peerpool

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// Replacing a spare connection takes several round trips, during which more tunnels can open.
	eagerSpares = 4
	maxSpares   = 6
	// maxSpareAge keeps a long-lived tunnel from starting on a connection with outdated certificates.
	maxSpareAge = 2 * time.Minute

	maxPingBytes = 16 << 10 // of both responses
)

// errDiscarded means that the peer will not read the request on a spare connection, because it is draining
// or because the ping has expired.
var errDiscarded = errors.New("the proxy did not accept the request")

// ErrUnconfirmed means that a ping without an expiry has timed out. The link may only have stalled, and the
// peer may still serve the request, so it must not be repeated.
var ErrUnconfirmed = errors.New("the proxy did not confirm the request")

// spare is an HTTP/1.1 connection that is opened in advance. It sends two pings.
//
// The first ping makes it an idle connection: the peer would soon close a connection without any request,
// and would wait for it when stopping.
//
// The second ping is pipelined before the request, so it costs no round trip. It stands in for the dial that
// would have shown that the peer is stopping or has vanished, however slow the application is.
type spare struct {
	net.Conn
	opened  time.Time
	release func()      // returns its memory; idempotent
	closed  atomic.Bool // by this side, which says nothing about the peer
	expires atomic.Bool // the second ping has an expiry

	checked chan struct{} // closed when the following fields are set
	reader  *bufio.Reader
	err     error
}

// mayUseSpare reports whether an upgrade request could safely fail over if a spare connection turned out
// to be closed.
func (p *Pool) mayUseSpare(r *http.Request) bool {
	host := p.cfg.Host
	return host != nil && r.Body == nil && r.Method == http.MethodGet && !host.HasSideEffects(r.Context())
}

// upgrade sends a GET request that switches protocols.
func (p *Pool) upgrade(r *http.Request) (*http.Response, error) {
	res, err := p.upgrades.RoundTrip(r)
	if errors.Is(err, errDiscarded) { // the other spare connections are gone, so this attempt dials
		return p.upgrades.RoundTrip(r)
	}
	return res, err
}

func (p *Pool) dialForUpgrade(ctx context.Context) (c net.Conn, err error) {
	if s := p.takeSpare(); s != nil && s.ping(p.clock.Load()) == nil {
		c = s
	} else if c, err = p.cfg.Dial(ctx); err != nil {
		return nil, err
	}

	p.prepare()
	return c, nil
}

// takeSpare returns nil if there is no spare connection.
func (p *Pool) takeSpare() *spare {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()

	p.wantSpares.raise(min(p.wantSpares.at(now)+2, maxSpares), now)
	p.wantLanes.raise(1, now) // a lane's HTTP/2 pings notice if the peer vanishes
	if len(p.spares) == 0 {
		return nil
	}

	s := p.spares[0]
	p.spares = slices.Delete(p.spares, 0, 1)
	s.release()
	_ = s.SetReadDeadline(now.Add(pingWait + p.cfg.DialTime())) // if it is closed, the ping fails
	return s
}

// fillSpares starts to open the missing spare connections; p.mu is held.
func (p *Pool) fillSpares(now time.Time) {
	for len(p.spares)+p.dialingSpares < p.wantSpares.at(now) {
		release := p.cfg.Host.Reserve(extraCost)
		if release == nil {
			return
		}
		p.dialingSpares++
		go p.runSpare(&spare{opened: now, release: sync.OnceFunc(release), checked: make(chan struct{})})
	}
}

// runSpare opens a spare connection, and watches it until it carries a request or ends.
func (p *Pool) runSpare(s *spare) {
	defer close(s.checked)
	defer s.release()

	s.Conn, s.err = p.cfg.DialAhead(context.Background())
	if s.err == nil {
		s.err = s.ping(nil)
	}
	if s.err != nil {
		p.pause()
	}
	if !p.offerSpare(s) {
		return
	}

	s.err = s.readPings(&p.clock)

	p.mu.Lock()
	unused := slices.Contains(p.spares, s)
	failed := s.err != nil && !s.closed.Load()
	p.mu.Unlock()
	if failed || unused {
		p.suspect()
	}
}

// offerSpare ends a dial, and reports whether requests can now take the connection.
func (p *Pool) offerSpare(s *spare) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.dialingSpares--
	if s.err != nil {
		return false
	}
	if !p.opensExtras(time.Now()) {
		s.drop()
		return false
	}

	p.spares = append(p.spares, s)
	p.scheduleSweep()
	return true
}

// trimSpares closes surplus spare connections, and replaces one that is too old; p.mu is held.
func (p *Pool) trimSpares(now time.Time) {
	p.dropSpares(max(0, len(p.spares)-p.wantSpares.at(now)))
	if len(p.spares) > 0 && now.Sub(p.spares[0].opened) > maxSpareAge {
		p.dropSpares(1)
		p.fill(now)
	}
}

// dropSpares closes the oldest spare connections; p.mu is held.
func (p *Pool) dropSpares(count int) {
	for _, s := range p.spares[:count] {
		s.drop()
	}
	p.spares = slices.Delete(p.spares, 0, count)
}

// drop closes the connection without waiting for the peer.
func (s *spare) drop() { go func() { _ = s.Close() }() }

func (s *spare) Close() error {
	s.closed.Store(true)
	return s.Conn.Close()
}

// ping closes the connection if it fails.
func (s *spare) ping(clock *peerClock) error {
	s.expires.Store(clock != nil)

	_, err := io.WriteString(s.Conn, pingRequest(clock))
	if err != nil {
		_ = s.Close()
	}
	return err
}

// readPings waits for both responses, and updates clock from them.
func (s *spare) readPings(clock *atomic.Pointer[peerClock]) error {
	limited := &io.LimitedReader{R: s.Conn, N: maxPingBytes}
	s.reader = bufio.NewReaderSize(limited, 256)

	for range 2 {
		res, err := http.ReadResponse(s.reader, &http.Request{Method: http.MethodHead})
		if timeout, ok := errors.AsType[net.Error](err); ok && timeout.Timeout() {
			if s.expires.Load() {
				return errDiscarded
			}
			return fmt.Errorf("%w: %w", ErrUnconfirmed, err)
		}
		if err != nil {
			return fmt.Errorf("ping the proxy: %w", err)
		}

		res.Body.Close()
		clock.Store(clockOf(res))
		if res.Close { // a server processes no further request after this (RFC 9112, section 9.6)
			return errDiscarded
		}
	}

	limited.N = math.MaxInt64
	return s.SetReadDeadline(time.Time{})
}

func (s *spare) Read(b []byte) (int, error) {
	<-s.checked
	if s.err != nil {
		return 0, s.err
	}
	return s.reader.Read(b)
}

// Write prefers the ping's error, which can show that the request is safe to retry.
func (s *spare) Write(b []byte) (int, error) {
	n, err := s.Conn.Write(b)
	if err != nil {
		<-s.checked
		err = cmp.Or(s.err, err)
	}
	return n, err
}

// CloseWrite ends one direction.
func (s *spare) CloseWrite() error {
	if half, ok := s.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}
