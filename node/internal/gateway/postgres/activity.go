package postgres

// For the route's idle_timeout, a connection is busy from a request that does work until the database has
// answered all requests. That covers pipelines, COPY and the wait for the audit log. The keep-alives of
// drivers do no work: an empty statement (pgx sends "-- ping", lib/pq ";" and JDBC ""), or a Sync by itself.

// maxKeepAlive is the size above which a message is activity, whatever it contains.
const maxKeepAlive = 1 << 10

// doesWork reports whether a request is activity; mu is held.
func (q *queue) doesWork(r request) bool {
	switch {
	case r.statement != nil:
		return !r.statement.empty
	case r.kind == 'S': // it commits, which can take long
		return q.last != nil && !q.last.empty
	default: // a Describe can wait for a lock
		return r.kind == 'D' && !r.continues
	}
}

// setBusy tells the idle timer whether the user is waiting for the database; mu is held.
func (q *queue) setBusy(busy bool) {
	switch {
	case busy && !q.busy:
		q.idleTimer.Begin()
	case !busy && q.busy:
		q.idleTimer.End()
	}
	q.busy = busy
}
