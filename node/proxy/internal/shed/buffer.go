package shed

// admittedFactor multiplies a route's share of free memory for requests that are already admitted. New
// requests are therefore shed before running ones.
const admittedFactor = 2

// admitsGrowth is like admits, for a running request that needs more memory. It lets the measured memory use
// extend into half of the reserve, so that there is room both for the node's own state and for uploads within
// the route's share to fill their flow-control windows.
func (l *Limiter) admitsGrowth(held, total int64) bool {
	held /= admittedFactor
	if l.admits(held, total) {
		return true
	}

	reserve := l.cfg.Memory / reserveShare
	used := max(total+l.streamFiles.Load(), l.liveMemory()-reserve/2)
	return held <= busyFactor*(l.cfg.Memory-reserve-used)
}

// admitsResponse is like admitsGrowth, but ignores measured memory. The measurement includes shed responses
// until the next garbage collection, so a burst of downloads would be shed entirely rather than only its
// excess.
func (l *Limiter) admitsResponse(held, total int64) bool {
	held /= admittedFactor
	return l.admits(held, total) || held <= busyFactor*(l.cfg.Memory-l.cfg.Memory/reserveShare-total)
}

// Buffer is memory that an admitted request holds in addition to its Slot, such as body bytes that the
// upstream has not read yet. It is not safe for concurrent use.
type Buffer struct {
	limiter  *Limiter
	route    *Route
	size     int64
	response bool
}

// Buffer returns an empty Buffer that counts toward the route's waiting requests.
func (l *Limiter) Buffer(route *Route) Buffer { return Buffer{limiter: l, route: route} }

// ResponseBuffer is like Buffer, for response bytes that the client has not read yet.
func (l *Limiter) ResponseBuffer(route *Route) Buffer {
	return Buffer{limiter: l, route: route, response: true}
}

// Size returns the number of bytes currently charged.
func (b *Buffer) Size() int64 { return b.size }

// Resize changes the charge. If there is no room, it returns false and changes nothing, and the request must
// be shed. Shrinking always succeeds; resize to 0 when the request ends.
func (b *Buffer) Resize(size int64) bool {
	fits := b.limiter.admitsGrowth
	if b.response {
		fits = b.limiter.admitsResponse
	}

	switch change := size - b.size; {
	case change < 0:
		b.route.held.Add(change)
		b.limiter.total.Add(change)
	case change > 0 && !b.limiter.charge(b.route, change, fits):
		return false
	}

	b.size = size
	return true
}
