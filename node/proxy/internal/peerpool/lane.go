package peerpool

import (
	"cmp"
	"context"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	eagerLanes = 9 // eight concurrent downloads, plus one lane for small requests
	freeLanes  = 2 // in addition to the lanes used by downloads and gRPC streams
	maxLanes   = 32
)

// lane is one of several parallel HTTP/2 transports to a peer. It normally has one connection, and opens
// another after a GOAWAY or when it reaches the peer's concurrent stream limit.
//
// A TCP connection carries one send buffer per round trip, and all streams on it queue behind that buffer. A
// request therefore prefers its own lane, but shares one rather than wait for a dial.
type lane struct {
	transport *http.Transport
	conns     atomic.Int32
	heard     atomic.Int64 // heard is the value of Pool.age when the lane last connected or received data.
	release   func()       // releases an optional lane's memory reservation; idempotent

	// The remaining fields are guarded by Pool.mu.
	opening  bool // a background dial is in progress
	requests int
	usedAt   time.Time // when the newest request or ping began
	// Unread gRPC streams can fill the connection's upload window, so a lane with such streams is dedicated to
	// their route.
	grpcStreams int
	grpcRoute   string

	newest *transfer // the newest request; nil once it has ended
	bulk   *transfer // the last transfer to receive bulkBytes; nil once it has ended
	bulkAt time.Time
}

// laneState ranks lanes from best to worst for a new request.
type laneState int

const (
	laneFree    laneState = iota // no active transfer, though there may be idle streams
	lanePaused                   // a download is slow or stalled, and may resume
	laneWaiting                  // waiting for a response that may turn out to be a download
	laneDownloading
	laneUnconnected
)

// state returns the lane's state. Transfers with no activity after since are treated as inactive.
func (l *lane) state(since time.Time) laneState {
	switch {
	case l.conns.Load() == 0:
		return laneUnconnected
	case l.bulk != nil && l.bulkAt.After(since):
		return laneDownloading
	case l.newest != nil && l.usedAt.After(since):
		return laneWaiting
	case l.bulk != nil && l.bulk.mayGrow:
		return lanePaused
	}
	return laneFree
}

func compareLanes(a, b *lane, since time.Time) int {
	state := a.state(since)
	if order := cmp.Compare(state, b.state(since)); order != 0 {
		return order
	}

	switch state {
	case laneFree:
		// Prefer the lane with the most recent download, because its TCP congestion window is still large.
		return b.bulkAt.Compare(a.bulkAt)
	case laneUnconnected:
		return cmp.Compare(a.requests, b.requests)
	}
	return cmp.Or(a.usedAt.Compare(b.usedAt), cmp.Compare(a.requests, b.requests))
}

// chooseLane returns the lane for a new request. The caller must hold p.mu.
func (p *Pool) chooseLane(route string, grpc bool, now time.Time) *lane {
	// A transfer counts as active for long enough that TCP slow start can deliver bulkBytes.
	since := now.Add(-max(time.Second, 4*p.cfg.DialTime()))
	trustedFrom := max(p.trustedFrom, p.age()-int64(staleAfter))

	var best *lane
	for i, l := range p.lanes {
		switch {
		case l.conns.Load() > 0 && l.heard.Load() < trustedFrom:
		case grpc && l.grpcStreams > 0 && l.grpcRoute == route:
			return l
		case l.grpcStreams > 0, grpc && i == 0:
		case best == nil || compareLanes(l, best, since) < 0:
			best = l
		}
	}

	if best == nil {
		return p.addLane()
	}

	// If the request has to wait for a dial anyway, it may as well get its own lane.
	if best.conns.Load() == 0 && best.requests > 0 && len(p.lanes) < p.wantedLanes(now) && p.opensExtras(now) {
		return cmp.Or(p.addOptionalLane(), best)
	}
	return best
}

// addLane adds an unconnected lane. The caller must hold p.mu.
func (p *Pool) addLane() *lane {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true) // the connection itself is encrypted

	l := &lane{transport: p.cfg.NewTransport(protocols), release: func() {}}
	l.transport.IdleConnTimeout = laneIdleWait
	l.transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
		return p.dialLane(ctx, l)
	}
	l.transport.HTTP2 = &http.HTTP2Config{
		MaxReceiveBufferPerStream: maxWindow, // see windowConn
		MaxReadFrameSize:          32 << 10,  // matches the size of the peer's copy buffer
		SendPingTimeout:           pingEvery,
		PingTimeout:               lostAfter,
	}

	p.lanes = append(p.lanes, l)
	if len(p.lanes) > 1 {
		p.scheduleSweep()
	}
	return l
}

// aheadKey marks the context of a dial that uses Config.DialAhead.
type aheadKey struct{}

func (p *Pool) dialLane(ctx context.Context, l *lane) (net.Conn, error) {
	dial := p.cfg.Dial
	ahead := ctx.Value(aheadKey{}) != nil
	if ahead {
		dial = p.cfg.DialAhead
	}
	c, err := dial(ctx)
	if err != nil {
		return nil, err
	}

	markHeard := func() {
		age := p.age()
		l.heard.Store(age)
		p.heard.Store(age)
	}
	markHeard()

	l.conns.Add(1)
	if !ahead {
		p.prepare()
	}
	return &windowConn{Conn: c, heard: markHeard, streams: map[uint32]*transfer{}, closed: sync.OnceFunc(func() {
		if l.conns.Add(-1) == 0 {
			go p.disconnected(l) // in a goroutine, because net/http may hold its locks
		}
	})}, nil
}

// disconnected is called when a lane's last connection has closed. Unless the lane was removed or timed out,
// the cause is a GOAWAY, a lost ping or a revocation, which also affects the other connections.
func (p *Pool) disconnected(l *lane) {
	p.mu.Lock()
	timedOut := l.requests == 0 && time.Since(l.usedAt) >= laneIdleWait
	// l.opening covers lanes that time out together: the first to disconnect has already started reopening the
	// others.
	expected := timedOut || l.opening || !slices.Contains(p.lanes, l)
	if timedOut {
		p.fill(time.Now()) // other lanes may have had recent traffic
	}
	p.mu.Unlock()

	if !expected {
		p.suspect()
	}
}

// prepare opens extra connections for the requests that may follow a dial.
func (p *Pool) prepare() {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()

	p.noteTraffic(now) // the first dial has just measured the latency to the peer
	p.fill(now)
}

func (p *Pool) wantedLanes(now time.Time) int {
	if now.Before(p.eagerUntil) {
		return max(p.wantLanes.at(now), eagerLanes)
	}
	return p.wantLanes.at(now)
}

// fillLanes starts connecting the missing lanes. The caller must hold p.mu.
func (p *Pool) fillLanes(now time.Time) {
	for i, wanted := 0, p.wantedLanes(now); wanted > 0; i++ {
		if i == len(p.lanes) && p.addOptionalLane() == nil {
			return
		}
		l := p.lanes[i]
		if l.grpcStreams > 0 {
			continue
		}

		wanted--
		if !l.opening && l.requests == 0 && l.conns.Load() == 0 {
			l.opening, l.usedAt = true, now
			go p.openLane(l)
		}
	}
}

// addOptionalLane is like addLane, but returns nil if the memory budget has no room.
func (p *Pool) addOptionalLane() *lane {
	release := p.cfg.Host.Reserve(extraCost)
	if release == nil {
		return nil
	}

	l := p.addLane()
	l.release = sync.OnceFunc(release)
	return l
}

// openLane connects a lane by sending a ping, because a transport dials only when it has a request.
func (p *Pool) openLane(l *lane) {
	ctx, cancel := context.WithTimeout(context.WithValue(context.Background(), aheadKey{}, true), extraFor)
	defer cancel()

	if res, err := l.transport.RoundTrip(p.newPing(ctx)); err != nil {
		p.pause()
	} else {
		res.Body.Close()
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	l.opening = false
}

func (p *Pool) isExtra(l *lane) bool { return l != p.lanes[0] && l != p.lastGRPC }

// trimLanes removes the idle lanes that are no longer needed. The caller must hold p.mu.
func (p *Pool) trimLanes(now time.Time) {
	// When the eager period ends, close all idle connections, because fill may have reconnected the first lane.
	if !p.eagerUntil.IsZero() && !now.Before(p.eagerUntil) {
		p.eagerUntil = time.Time{}
		for _, l := range p.lanes {
			go l.transport.CloseIdleConnections()
		}
	}

	wanted := p.wantedLanes(now)
	p.lanes = slices.DeleteFunc(p.lanes, func(l *lane) bool {
		if l.grpcStreams == 0 {
			wanted--
		}
		needed := !p.closed && (wanted >= 0 || now.Sub(l.usedAt) < extraFor)
		if needed || l.requests > 0 || l.opening || !p.isExtra(l) {
			return false
		}

		l.release()
		go l.transport.CloseIdleConnections()
		return true
	})
}
