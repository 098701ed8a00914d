package postgres

import "github.com/iapmesh/iapmesh/node/proxy/recording"

// Estimated memory overhead of each object in bytes, excluding its SQL text.
const (
	requestSize   = 256 // includes the name and the slice's spare capacity
	statementSize = 256
	preparedSize  = 192
	eventSize     = 640
)

// shortQueue is the number of requests for which an empty queue may keep capacity.
const shortQueue = 16

// quota is the user's gate.Quota.
type quota interface {
	Reserve(bytes int) error
	Add(bytes int)
	MustWait(bytes int) bool
}

// meter charges one growing buffer to the user's quota. The buffer's owner must synchronize access.
type meter struct {
	quota quota
	bytes int
}

// set updates the buffer's size. It returns gate.ErrTooManyBytes if the quota does not allow the new size, in
// which case the connection must be closed.
func (m *meter) set(bytes int) error {
	if more := bytes - m.bytes; more < 0 {
		m.quota.Add(more)
	} else if more > 0 {
		if err := m.quota.Reserve(more); err != nil {
			return err
		}
	}
	m.bytes = bytes
	return nil
}

// isTight reports whether the quota is low, so that the caller should wait rather than grow the buffer.
func (m *meter) isTight() bool { return m.quota.MustWait(m.bytes) }

// count updates the quota usage for the held messages, their events, and the message being read.
func (r *requests) count() error {
	for _, e := range r.events[r.counted:] {
		r.eventBytes += sizeOf(e)
	}
	r.counted = len(r.events)
	return r.meter.set(r.held.Cap() + r.eventBytes + cap(r.parse) + r.reading)
}

func sizeOf(e recording.Event) int { return eventSize + len(e.Detail["sql"]) + cap(e.Content) }

// count updates the quota usage for the requests and prepared statements. The request slice shrinks only when
// it is empty. The caller must hold mu.
func (q *queue) count() error {
	q.longest = max(q.longest, len(q.waiting))
	if len(q.waiting) == 0 && q.longest > shortQueue {
		q.waiting, q.longest = nil, 0
	}
	return q.meter.set(q.longest*requestSize + q.statementBytes + q.preparedBytes)
}

// remember stores the text of a prepared statement. The caller must hold mu.
func (q *queue) remember(name string, t text) {
	if len(q.prepared) >= maxPrepared || q.meter.quota.MustWait(q.preparedBytes) {
		q.forgetAll()
	}
	q.forget(name)
	q.prepared[name] = t
	q.preparedBytes += preparedSize + len(t.sql)
}

func (q *queue) forget(name string) {
	if t, ok := q.prepared[name]; ok {
		delete(q.prepared, name)
		q.preparedBytes -= preparedSize + len(t.sql)
	}
}

func (q *queue) forgetAll() { q.prepared, q.preparedBytes = map[string]text{}, 0 }
