package shed

// admittedFactor is how much more of the free memory a route may take for requests that are already admitted.
// New requests are therefore shed before running ones.
const admittedFactor = 2

// Buffer is memory that an admitted request holds in addition to its Slot, such as body bytes that the
// upstream has not read yet. It is not safe for concurrent use.
type Buffer struct {
	limiter *Limiter
	route   *Route
	size    int64
}

// Buffer returns an empty Buffer that counts towards the route's waiting requests.
func (l *Limiter) Buffer(route *Route) Buffer { return Buffer{limiter: l, route: route} }

// Size returns the bytes that are charged.
func (b *Buffer) Size() int64 { return b.size }

// Resize changes the charge. If there is no room, it returns false and changes nothing, and the request must
// be shed. Shrinking always succeeds; resize to 0 when the request ends.
func (b *Buffer) Resize(size int64) bool {
	switch change := size - b.size; {
	case change < 0:
		b.route.held.Add(change)
		b.limiter.total.Add(change)
	case change > 0 && !b.limiter.charge(b.route, change, admittedFactor):
		return false
	}

	b.size = size
	return true
}
