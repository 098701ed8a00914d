package postgres

import (
	"bytes"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

const (
	// maxWaiting limits the number of pending requests. PostgreSQL buffers up to 8 KiB of responses, each at
	// least five bytes long, so this many requests always force some responses out.
	maxWaiting  = 8192
	maxPrepared = 4096 // maximum number of prepared statements to remember
)

// request is a message from the user, other than COPY data.
type request struct {
	kind      byte
	statement *statement // nil if the message executes nothing
	name      string
	named     bool // a Close targets a prepared statement rather than a portal
	size      int
	memory    int  // memory used by statement; zero if the previous request shares it
	continues bool // the message continues a sequence
	cancelled bool // the gateway altered the message to make it fail
}

// queue matches responses to requests, which the database serves in order, and records the results. See
// https://www.postgresql.org/docs/18/protocol-flow.html.
type queue struct {
	recorder  *recording.Recorder
	idleTimer *gateway.IdleTimer
	pooled    bool // the server is a connection pooler; set at login

	mu       sync.Mutex
	changed  sync.Cond
	waiting  []request
	sent     int             // how many requests in waiting have been sent
	prepared map[string]text // prepared statements that the database has confirmed
	last     *statement      // the last statement executed since ReadyForQuery
	skipping bool            // after an error, the database ignores everything up to the next Sync
	copying  bool            // the database is reading COPY data and ignores Sync
	// unsure is set if a Sync arrived during a COPY started by Execute. The database honors that Sync only if
	// the COPY fails early.
	unsure bool
	parses int          // number of Parse requests in waiting
	pauses int          // number of cancel requests in flight to the database
	watch  *cancelWatch // nil unless a cancel request is awaiting its outcome
	busy   bool         // see setBusy
	closed bool

	inputErr  error // the error that ended the user's input
	failed    bool  // the last response was an error
	committed bool  // the last response was a ReadyForQuery with no preceding error or open transaction

	meter                         meter
	longest                       int        // high-water mark of len(waiting)
	added                         *statement // the most recently added statement
	statementBytes, preparedBytes int
}

func newQueue(r *recording.Recorder, quota quota, idle *gateway.IdleTimer) *queue {
	q := &queue{recorder: r, idleTimer: idle, prepared: map[string]text{}, meter: meter{quota: quota}}
	q.changed.L = &q.mu
	return q
}

func (q *queue) add(r request) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if q.doesWork(r) {
		q.setBusy(true)
	}

	r.memory = 0
	if r.statement != nil && r.statement != q.added {
		r.memory, q.added = statementSize+len(r.statement.sql), r.statement
	}
	q.statementBytes += r.memory
	q.waiting = append(q.waiting, r)
	if r.kind == 'P' {
		q.parses++
	}
	_ = q.count() // Ignore the error here. send fails later if the quota is still exceeded.
}

// hasUnsent reports whether any requests have not been sent yet.
func (q *queue) hasUnsent() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.sent < len(q.waiting)
}

// send marks the next requests as sent, until their total size reaches minSize bytes. The caller must then
// write them to the database.
func (q *queue) send(minSize int) (size int, last request, err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		return 0, last, net.ErrClosed
	}
	for ; size < minSize && q.sent < len(q.waiting) && !q.holdsBack(); q.sent++ {
		last = q.waiting[q.sent]
		size += last.size
	}
	return size, last, q.advance()
}

// removeUnsent removes and returns the requests that have not been sent.
func (q *queue) removeUnsent() []request {
	q.mu.Lock()
	defer q.mu.Unlock()
	held := slices.Clone(q.waiting[q.sent:])
	q.waiting = q.waiting[:q.sent]
	for _, r := range held {
		q.statementBytes -= r.memory
		if r.kind == 'P' {
			q.parses--
		}
	}
	return held
}

func (q *queue) cancelLastSent() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.sent > 0 { // If no sent request is pending, the database is already skipping the last request.
		q.waiting[q.sent-1].cancelled = true
	}
}

// pause suspends sending. isResumed returns false until resume is called.
func (q *queue) pause() (resume func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.pauses++
	return func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		q.pauses--
		q.changed.Broadcast()
	}
}

func (q *queue) isResumed() bool { return q.pauses == 0 }

// await blocks until condition returns true or the queue is closed. It calls condition with mu held.
func (q *queue) await(condition func() bool) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	for !q.closed && !condition() {
		q.changed.Wait()
	}
	if q.closed {
		return net.ErrClosed
	}
	return nil
}

func (q *queue) full() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.waiting) >= maxWaiting
}

// hasRoom is a condition for await. It requires more than half of the queue to be free, so that many requests
// can share an fsync.
func (q *queue) hasRoom() bool { return len(q.waiting) < maxWaiting/2 }

// parsing returns the index of the last pending Parse for name, or -1. The caller must hold mu.
func (q *queue) parsing(name string) int {
	if q.parses == 0 {
		return -1
	}
	for i, r := range slices.Backward(q.waiting) {
		if r.kind == 'P' && r.name == name {
			return i
		}
	}
	return -1
}

// lookUp returns the statement that a Bind of name will run. known is false if that depends on a pending
// response.
func (q *queue) lookUp(name string) (_ text, known bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	i := q.parsing(name)
	if i < 0 {
		return q.prepared[name], true
	}
	// Without a Sync between them, the Bind is skipped if the Parse fails.
	synced := slices.ContainsFunc(q.waiting[i:], func(r request) bool { return r.kind == 'S' })
	return q.waiting[i].statement.text, !synced
}

// isOwnError reports whether an ErrorResponse belongs to a request that the gateway made fail.
func (q *queue) isOwnError(body []byte) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.sent > 0 && q.waiting[0].cancelled && bytes.Contains(body, []byte("\x00VERROR\x00"))
}

// answer matches a database message to the oldest pending request. body is the start of the message's body,
// and rows is the number of rows that preceded it.
func (q *queue) answer(kind byte, body []byte, rows int64) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.committed = kind == 'Z' && !q.failed && string(body) == "I"
	q.failed = kind == 'E'
	if kind == 'Z' {
		q.skipping, q.unsure = false, false
	}

	if q.sent == 0 {
		return nil // unsolicited, such as the error sent when the database shuts down
	}

	head := q.waiting[0]
	s, simple := head.statement, head.kind == 'Q' || head.kind == 'F'
	switch pair := string([]byte{head.kind, kind}); pair {
	case "P1": // ParseComplete
		q.remember(head.name, s.text)
		q.pop()
	case "C3": // CloseComplete
		if head.named {
			q.forget(head.name)
		}
		q.pop()
	case "B2", "DT", "Dn": // BindComplete, RowDescription, NoData
		q.pop()
	case "QG", "EG": // CopyInResponse
		q.copying = true
	case "QC", "QI", "FV":
		q.complete(s, kind, body, rows)
	case "EC", "EI", "Es":
		q.complete(s, kind, body, rows)
		s.succeeded++
		if s.succeeded > s.repeats {
			q.finish(s)
		}
		q.setLast(s)
		q.unsure = false
		q.pop()
	case "SZ":
		q.setLast(nil)
		q.pop()
	case "QZ", "FZ":
		// If the statement has no response yet, this ReadyForQuery belongs to a Sync that was sent during a COPY
		// that failed before reading its data.
		if s.answered {
			q.finish(s)
			q.setLast(nil)
			q.pop()
		}
	case "SE": // the commit failed
		if q.last != nil {
			q.finish(q.last)
			s = &statement{text: q.last.text, private: true, began: time.Now(), commands: "COMMIT"}
			s.fail(body)
			q.finish(s)
		}
	case "QE", "FE", "PE", "BE", "EE", "DE", "CE":
		q.copying = false
		if s != nil {
			s.rows += rows
			s.fail(body)
		}
		if !simple {
			q.finish(s)
			q.setLast(nil)
			q.skipping = true
			q.pop()
		}
	}

	err := q.advance()
	if q.watch != nil {
		q.watchAnswer(kind, body)
	}
	return err
}

// setLast sets q.last and finishes the previous statement. This ends a batch whose last Bind had no Execute.
func (q *queue) setLast(s *statement) {
	if q.last != s {
		q.finish(q.last)
	}
	q.last = s
}

func (q *queue) pop() {
	if q.waiting[0].kind == 'P' {
		q.parses--
	}
	q.statementBytes -= q.waiting[0].memory
	q.waiting[0] = request{}
	q.waiting, q.sent = q.waiting[1:], q.sent-1
}

// advance drops the requests that will get no response, and records the start time of the next statement.
func (q *queue) advance() error {
	defer q.changed.Broadcast()
	for q.copying && q.sent > 1 {
		switch q.waiting[1].kind {
		case 'H', 'X':
		case 'S':
			q.unsure = q.unsure || q.waiting[0].kind == 'E'
		case 'c', 'f':
			q.copying = false
		default:
			return &refusal{pgwire.ProtocolViolation, "a request came before the end of the data of a COPY"}
		}
		q.waiting[1], q.waiting[0].memory = q.waiting[0], 0
		q.pop()
	}

	for ; q.sent > 0; q.pop() {
		head := q.waiting[0]
		s := head.statement
		if s != nil && s.began.IsZero() {
			s.began = time.Now()
		}
		switch {
		case head.kind == 'c' || head.kind == 'f' || head.kind == 'H' || head.kind == 'X':
		case !q.skipping || head.kind == 'S':
			return q.count()
		case q.unsure: // we cannot tell whether the database will skip the request
			return &refusal{pgwire.ProtocolViolation, "a COPY has failed, and a request came before the next Sync"}
		default:
			q.abandon(s, "skipped")
		}
	}

	if len(q.waiting) == 0 {
		q.setBusy(false)
	}
	return q.count()
}

// isWorking reports whether the database has requests that it has not answered.
func (q *queue) isWorking() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.sent > 0
}

// stopSending blocks further requests and describes the ones that the database has not answered.
func (q *queue) stopSending() pendingWork {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
	q.changed.Broadcast()
	if q.watch != nil { // closing the connection sends its own cancel request
		q.watch.stop()
		q.watch = nil
	}

	pending, synced := pendingWork{exists: q.sent > 0}, false
	for _, r := range q.waiting[:q.sent] {
		if startsWork(r.kind) && (synced || q.unsure && q.skipping) {
			pending.pipelined = true
		}
		synced = synced || isSyncPoint(r.kind)
	}
	pending.canCommit = synced && q.busy && !q.copying && !q.failed
	return pending
}

// close records the unanswered requests as interrupted. It reports whether the database instead completed and
// committed them. It must be called after stopSending.
func (q *queue) close() (committed bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	committed = q.sent == 0 && q.committed
	for ; q.sent > 0; q.pop() {
		q.abandon(q.waiting[0].statement, "interrupted")
	}
	q.setLast(nil)
	return committed
}
