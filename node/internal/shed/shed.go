// Package shed bounds the memory and the sockets of requests that wait for an upstream, for each route and in
// total (docs/decisions/0101-load-shedding-and-loop-detection.md).
//
// A route's limit is proportional to what is still free. So one route can use most of an idle proxy, routes
// that hang together converge on equal shares, and room remains for a route with few waiting requests.
// Open streams have no such share. Their route is refused only when the process is about to run out.
//
// Per-request estimates react to bursts, and measured memory corrects them.
package shed

import (
	"sync/atomic"
	"time"
)

const (
	// A busy route may hold busyFactor times what is free outside the reserve: alone, 3/4 of the memory.
	busyFactor   = 6
	reserveShare = 8 // the reserve is the memory divided by this

	// Any route may hold the memory divided by quietShare, even from the reserve, but no more than what is free
	// divided by quietFreeShare.
	quietShare     = 64
	quietFreeShare = 16

	// reservedFiles are for the node itself: listeners, the audit spool and connections to other nodes.
	reservedFiles = 128

	measureEvery = 10 * time.Millisecond
)

// Config has the limits of the process. All fields are required.
type Config struct {
	Memory       int64        // in bytes
	StreamMemory int64        // how much live memory open streams may take; at least Memory
	Files        int64        // open files and sockets
	LiveMemory   func() int64 // measures what the whole process uses
}

// Limiter admits or sheds requests. It is safe for concurrent use, and takes no lock.
type Limiter struct {
	cfg      Config
	fileCost int64 // the share of the memory that equals one file's share of the files
	created  time.Time

	total       atomic.Int64 // the cost of all waiting requests
	streamFiles atomic.Int64 // the cost of the sockets of all open streams
	windows     atomic.Int64 // the bytes reserved for optional windows
	live        atomic.Int64
	nextMeasure atomic.Int64 // as a duration since created
}

// Route holds the cost of one route's waiting requests and open streams. The zero value is ready to use.
type Route struct{ held, streams atomic.Int64 }

// Slot is the room for one request. The zero value holds nothing.
type Slot struct {
	limiter *Limiter
	route   *Route
	cost    int64
	files   int64 // the cost of its sockets alone
	stream  bool
}

// New returns a Limiter.
func New(cfg Config) *Limiter {
	cfg.Memory = min(cfg.Memory, 1<<50) // no product overflows
	files := max(cfg.Files-reservedFiles, cfg.Files/2, 1)
	return &Limiter{cfg: cfg, fileCost: cfg.Memory / files, created: time.Now()}
}

// Acquire reserves room for a request that needs so many bytes and sockets. It returns false if the request
// must be shed.
func (l *Limiter) Acquire(route *Route, bytes, sockets int64) (Slot, bool) {
	if streams := route.streams.Load(); streams > 0 && !l.hasRoomForStream(streams) {
		return Slot{}, false
	}

	files := sockets * l.fileCost
	cost := max(bytes, files)
	if !l.charge(route, cost, l.admits) {
		return Slot{}, false
	}
	return Slot{limiter: l, route: route, cost: cost, files: files}, true
}

// charge adds a cost to the route and the total if it fits.
func (l *Limiter) charge(route *Route, cost int64, fits func(held, total int64) bool) bool {
	held := route.held.Add(cost) - cost

	// A request that is shed never enters the total, so it cannot displace a request of another route.
	for total := l.total.Load(); fits(held, total+cost); total = l.total.Load() {
		if l.total.CompareAndSwap(total, total+cost) {
			return true
		}
	}

	route.held.Add(-cost)
	return false
}

// admits decides by what the route held before the request, and by the total including the request.
func (l *Limiter) admits(held, total int64) bool {
	memory := l.cfg.Memory
	if held <= memory/quietShare && held*quietFreeShare <= memory-total {
		return true
	}

	// Costs are estimates, and the process also needs memory for its state and for open streams.
	used := max(total+l.streamFiles.Load(), l.liveMemory())
	return held <= busyFactor*(memory-memory/reserveShare-used)
}

// hasRoomForStream decides for a route that has open streams, by their cost. Only the response shows whether
// a request opens another stream. A route with few streams may use the reserve.
func (l *Limiter) hasRoomForStream(streams int64) bool {
	files, memory := l.cfg.Memory, l.cfg.StreamMemory
	if streams > l.cfg.Memory/quietShare {
		files, memory = files-files/reserveShare, memory-memory/reserveShare
	}
	return l.total.Load()+l.streamFiles.Load() < files && l.liveMemory() < memory
}

// liveMemory is what the process uses apart from optional windows, which are assumed to be full.
func (l *Limiter) liveMemory() int64 {
	now, due := int64(time.Since(l.created)), l.nextMeasure.Load()
	if now >= due && l.nextMeasure.CompareAndSwap(due, now+int64(measureEvery)) {
		l.live.Store(l.cfg.LiveMemory())
	}
	return l.live.Load() - l.windows.Load()
}

// StartStream ends the wait of a request whose response stays open. Call Release when the stream has ended.
func (s *Slot) StartStream() {
	if s.limiter == nil || s.stream {
		return
	}

	s.stream = true
	s.route.streams.Add(s.cost)
	s.limiter.streamFiles.Add(s.files)
	s.route.held.Add(-s.cost)
	s.limiter.total.Add(-s.cost)
}

// Release gives the room back. Further calls do nothing.
func (s *Slot) Release() {
	switch {
	case s.limiter == nil:
	case s.stream:
		s.route.streams.Add(-s.cost)
		s.limiter.streamFiles.Add(-s.files)
	default:
		s.route.held.Add(-s.cost)
		s.limiter.total.Add(-s.cost)
	}
	*s = Slot{}
}
