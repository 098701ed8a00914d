package peerpool

import (
	"context"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"
)

const (
	// Several spares are kept because replacing one takes several round trips, during which more tunnels can
	// open.
	eagerSpares = 4
	maxSpares   = 6
	// maxSpareAge limits the age of a spare, so that a long-lived tunnel does not start on a connection with
	// outdated certificates.
	maxSpareAge = 2 * time.Minute
)

// spare is an HTTP/1.1 connection that is opened in advance.
//
// An initial ping makes the peer treat it as an idle connection. The peer would soon close a connection that
// never sent a request, and would wait for it during shutdown.
type spare struct {
	*http1Conn
	opened  time.Time
	release func() // releases the memory reservation; idempotent
}

// mayUseSpare reports whether r is an upgrade that can safely fail over if the peer of a spare connection has
// vanished. Like any GET, it is then sent to another proxy even if the peer may have received it.
func (p *Pool) mayUseSpare(r *http.Request) bool {
	return isUpgrade(r) && r.Body == nil && r.Method == http.MethodGet && !p.cfg.Host.HasSideEffects(r.Context())
}

func (p *Pool) dialForUpgrade(ctx context.Context) (c net.Conn, err error) {
	if s := p.takeSpare(); s != nil {
		c = s.http1Conn
	} else if c, err = p.dialHTTP1(ctx); err != nil {
		return nil, err
	}

	p.prepare()
	return c, nil
}

// takeSpare removes and returns the oldest spare connection, or nil if there is none.
func (p *Pool) takeSpare() *spare {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()

	p.wantSpares.raise(min(p.wantSpares.at(now)+2, maxSpares), now)
	p.wantLanes.raise(1, now) // a lane's HTTP/2 pings detect a vanished peer
	if len(p.spares) == 0 {
		return nil
	}

	s := p.spares[0]
	p.spares = slices.Delete(p.spares, 0, 1)
	s.release()
	return s
}

// fillSpares starts opening the missing spare connections. The caller must hold p.mu.
func (p *Pool) fillSpares(now time.Time) {
	for len(p.spares)+p.dialingSpares < p.wantSpares.at(now) {
		release := p.cfg.Host.Reserve(extraCost)
		if release == nil {
			return
		}
		p.dialingSpares++
		go p.runSpare(&spare{opened: now, release: sync.OnceFunc(release)})
	}
}

// runSpare opens a spare connection, and watches it until it carries a request or ends.
func (p *Pool) runSpare(s *spare) {
	defer s.release()

	if c, err := p.cfg.DialAhead(context.Background()); err != nil {
		p.pause()
	} else {
		s.http1Conn = p.newHTTP1Conn(c)
		s.watched = make(chan struct{})
		s.ping(p.newPing(context.Background()), func() {})
	}
	if !p.offerSpare(s) {
		return
	}

	s.watch()

	p.mu.Lock()
	unused := slices.Contains(p.spares, s)
	p.mu.Unlock()
	if unused {
		p.suspect()
	}
}

// offerSpare completes a spare's dial, and reports whether the connection is now available to requests.
func (p *Pool) offerSpare(s *spare) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.dialingSpares--
	if s.http1Conn == nil {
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

// trimSpares closes surplus spare connections and replaces the oldest if it has expired. The caller must hold
// p.mu.
func (p *Pool) trimSpares(now time.Time) {
	p.dropSpares(max(0, len(p.spares)-p.wantSpares.at(now)))
	if len(p.spares) > 0 && now.Sub(p.spares[0].opened) > maxSpareAge {
		p.dropSpares(1)
		p.fill(now)
	}
}

// dropSpares closes the count oldest spare connections. The caller must hold p.mu.
func (p *Pool) dropSpares(count int) {
	for _, s := range p.spares[:count] {
		s.drop()
	}
	p.spares = slices.Delete(p.spares, 0, count)
}

// drop closes the connection without waiting for the peer.
func (s *spare) drop() { go func() { _ = s.Close() }() }
