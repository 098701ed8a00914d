package postgres

// For the route's idle_timeout, a connection is busy from the first request that does work until the database
// has responded to all requests. This covers pipelines, COPY and the wait for the audit log. Driver
// keep-alives do not count as work. A keep-alive is an empty statement (pgx sends "-- ping", lib/pq ";" and
// JDBC "") or a lone Sync.

// maxKeepAlive is the size above which a message counts as activity, regardless of its content.
const maxKeepAlive = 1 << 10

// doesWork reports whether r counts as activity for the idle timeout. The caller must hold mu.
func (q *queue) doesWork(r request) bool {
	switch {
	case r.statement != nil:
		return !r.statement.empty
	case r.kind == 'S': // Sync commits, which can be slow
		return q.last != nil && !q.last.empty
	default: // a Describe can wait for a lock
		return r.kind == 'D' && !r.continues
	}
}

// setBusy tells the idle timer whether the user is waiting for the database. The caller must hold mu.
func (q *queue) setBusy(busy bool) {
	switch {
	case busy && !q.busy:
		q.idleTimer.Begin()
	case !busy && q.busy:
		q.idleTimer.End()
	}
	q.busy = busy
}
