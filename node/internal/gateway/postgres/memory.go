package postgres

import "github.com/iapmesh/iapmesh/node/internal/recording"

// The memory of things, beside their texts.
const (
	requestSize   = 256 // with its name, in a slice that has just grown
	statementSize = 256
	preparedSize  = 192
	eventSize     = 640
)

// shortQueue is how many requests a queue keeps room for.
const shortQueue = 16

// quota is the user's gate.Quota.
type quota interface {
	Reserve(bytes int) error
	Add(bytes int)
	MustWait(bytes int) bool
}

// meter counts one buffer that grows against the user's quota. Its owner guards it.
type meter struct {
	quota quota
	bytes int
}

// set returns gate.ErrTooManyBytes if the buffer may not grow to this size. The connection must end then.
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

// isTight reports whether the buffer should not grow if it can wait instead.
func (m *meter) isTight() bool { return m.quota.MustWait(m.bytes) }

// count counts the messages that are held, their events, and the message that is being read.
func (r *requests) count() error {
	for _, e := range r.events[r.counted:] {
		r.eventBytes += sizeOf(e)
	}
	r.counted = len(r.events)
	return r.meter.set(r.held.Cap() + r.eventBytes + cap(r.parse) + r.reading)
}

func sizeOf(e recording.Event) int { return eventSize + len(e.Detail["sql"]) + cap(e.Content) }

// count counts the requests and the prepared statements; mu is held. The slice of the requests shrinks only
// when it is empty.
func (q *queue) count() error {
	q.longest = max(q.longest, len(q.waiting))
	if len(q.waiting) == 0 && q.longest > shortQueue {
		q.waiting, q.longest = nil, 0
	}
	return q.meter.set(q.longest*requestSize + q.statementBytes + q.preparedBytes)
}

// remember keeps the text of a prepared statement; mu is held.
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
