// Package shed limits the memory and sockets used by requests that are waiting for an upstream, per route and
// in total (docs/decisions/0101-load-shedding-and-loop-detection.md).
//
// A route's limit is proportional to the remaining free capacity. As a result, one route can use most of an
// idle proxy, routes that hang at the same time converge on equal shares, and room remains for a route with
// few waiting requests. Open streams have no such share. Their route is refused only when the process is
// about to run out of resources.
//
// Per-request estimates react to bursts, and measured memory corrects them.
package shed

import (
	"sync/atomic"
	"time"
)

const (
	// A busy route may hold busyFactor times the free memory outside the reserve. A single busy route can thus
	// use 3/4 of the memory.
	busyFactor   = 6
	reserveShare = 8 // the reserve is 1/reserveShare of the memory

	// Any route may hold 1/quietShare of the memory, even from the reserve, but no more than 1/quietFreeShare
	// of the free memory.
	quietShare     = 64
	quietFreeShare = 16

	// reservedFiles is the number of file descriptors set aside for the node's listeners, audit spool and
	// connections to other nodes.
	reservedFiles = 128

	measureEvery = 10 * time.Millisecond
)

// Config holds the resource limits of the process. All fields are required.
type Config struct {
	Memory       int64        // in bytes
	StreamMemory int64        // live memory limit for open streams; at least Memory
	Files        int64        // limit on open files and sockets
	LiveMemory   func() int64 // returns the memory in use by the whole process
}

// Limiter admits or sheds requests. It is lock-free and safe for concurrent use.
type Limiter struct {
	cfg      Config
	fileCost int64 // cost of one file descriptor: Memory divided by the usable files
	created  time.Time

	total       atomic.Int64 // the cost of all waiting requests
	streamFiles atomic.Int64 // the cost of the sockets of all open streams
	windows     atomic.Int64 // the bytes reserved for optional windows
	live        atomic.Int64
	nextMeasure atomic.Int64 // as a duration since created
}

// Route holds the cost of one route's waiting requests and open streams. The zero value is ready to use.
type Route struct{ held, streams atomic.Int64 }

// Slot is the capacity reserved for one request. The zero value holds nothing.
type Slot struct {
	limiter *Limiter
	route   *Route
	cost    int64
	files   int64 // the cost of its sockets only
	stream  bool
}

// New returns a Limiter.
func New(cfg Config) *Limiter {
	cfg.Memory = min(cfg.Memory, 1<<50) // avoid overflow in multiplications
	files := max(cfg.Files-reservedFiles, cfg.Files/2, 1)
	return &Limiter{cfg: cfg, fileCost: cfg.Memory / files, created: time.Now()}
}

// Acquire reserves capacity for a request that needs the given bytes and sockets. It returns false if the
// request must be shed.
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

// admits reports whether a request fits. held is the route's cost before the request, and total is the
// overall cost including it.
func (l *Limiter) admits(held, total int64) bool {
	memory := l.cfg.Memory
	if held <= memory/quietShare && held*quietFreeShare <= memory-total {
		return true
	}

	// Costs are estimates, and the process also needs memory for its state and for open streams.
	used := max(total+l.streamFiles.Load(), l.liveMemory())
	return held <= busyFactor*(memory-memory/reserveShare-used)
}

// hasRoomForStream reports whether to admit a request for a route whose open streams have the given cost. Any
// request may open another stream, which only its response reveals. A route with few streams may use the
// reserve.
func (l *Limiter) hasRoomForStream(streams int64) bool {
	files, memory := l.cfg.Memory, l.cfg.StreamMemory
	if streams > l.cfg.Memory/quietShare {
		files, memory = files-files/reserveShare, memory-memory/reserveShare
	}
	return l.total.Load()+l.streamFiles.Load() < files && l.liveMemory() < memory
}

// liveMemory returns the process's memory use, excluding optional windows, which are assumed to be full.
func (l *Limiter) liveMemory() int64 {
	now, due := int64(time.Since(l.created)), l.nextMeasure.Load()
	if now >= due && l.nextMeasure.CompareAndSwap(due, now+int64(measureEvery)) {
		l.live.Store(l.cfg.LiveMemory())
	}
	return l.live.Load() - l.windows.Load()
}

// StartStream converts the slot from a waiting request to an open stream. Call Release when the stream ends.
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

// Release releases the slot's capacity. Subsequent calls do nothing.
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
