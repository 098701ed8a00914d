package shed

import "sync/atomic"

// admittedFactor is how much more of the free memory a route may take for requests that are already admitted.
// New requests are therefore shed before running ones.
const admittedFactor = 2

// admitsGrowth is like admits, for a request that is already running. Measured memory may take half of the
// reserve here, so that uploads within the route's share can fill their windows beside the node's own state.
func (l *Limiter) admitsGrowth(held, total int64) bool {
	held /= admittedFactor
	if l.admits(held, total) {
		return true
	}

	reserve := l.cfg.Memory / reserveShare
	used := max(total+l.streamFiles.Load(), l.liveMemory()-reserve/2)
	return held <= busyFactor*(l.cfg.Memory-reserve-used)
}

const (
	// A route's unread responses may hold responseFactor times what is free outside the reserve: alone, 7/12 of
	// the memory. That leaves room for new requests, and for responses of up to smallResponse bytes.
	responseFactor = 2
	smallResponse  = 256 << 10
)

// admitsResponse decides whether a response's buffer may grow to the given size. It disregards measured
// memory, which includes shed responses until the next garbage collection and would get all others shed, too.
func (l *Limiter) admitsResponse(size, held, total int64) bool {
	memory, factor := l.cfg.Memory, int64(responseFactor)
	if size <= smallResponse {
		factor = busyFactor
	}
	return held <= memory/quietShare && total <= memory || held <= factor*(memory-memory/reserveShare-total)
}

// Buffer is memory that an admitted request holds in addition to its Slot, such as body bytes that the
// upstream has not read yet. It is not safe for concurrent use.
type Buffer struct {
	limiter  *Limiter
	counter  *atomic.Int64 // of the route
	response bool
	size     int64
}

// Buffer returns an empty Buffer that counts towards the route's waiting requests.
func (l *Limiter) Buffer(route *Route) Buffer { return Buffer{limiter: l, counter: &route.held} }

// ResponseBuffer returns an empty Buffer for response bytes that the client has not read yet. They have their
// own share, so that slow clients do not use up the share of the route's waiting requests.
func (l *Limiter) ResponseBuffer(route *Route) Buffer {
	return Buffer{limiter: l, counter: &route.responses, response: true}
}

// Size returns the bytes that are charged.
func (b *Buffer) Size() int64 { return b.size }

// Resize changes the charge. If there is no room, it returns false and changes nothing, and the request must
// be shed. Shrinking always succeeds; resize to 0 when the request ends.
func (b *Buffer) Resize(size int64) bool {
	fits := b.limiter.admitsGrowth
	if b.response {
		fits = func(held, total int64) bool { return b.limiter.admitsResponse(size, held, total) }
	}

	switch change := size - b.size; {
	case change < 0:
		b.counter.Add(change)
		b.limiter.total.Add(change)
	case change > 0 && !b.limiter.charge(b.counter, change, fits):
		return false
	}

	b.size = size
	return true
}
