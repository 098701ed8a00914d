package postgres

import (
	"bufio"
	"errors"
	"io"
	"net"
	"os"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
)

// answers relays the database's messages to the user.
type answers struct {
	in         reader
	ahead      readAhead // the buffered connection underneath TLS
	out        *bufio.Writer
	queue      *queue
	midMessage bool  // the user has received only part of a message
	unread     int64 // bytes left in the current message

	stopped  atomic.Bool // set by stop
	relaying bool        // the login has completed
	notice   atomic.Pointer[[]byte]
}

// notify asks run to send a NoticeResponse. The notice is dropped if the user has received only part of a
// long message. notify wakes run by expiring the read deadline, so that relaying other messages needs no
// lock.
func (a *answers) notify(notice []byte) {
	a.notice.Store(&notice)
	_ = a.ahead.SetReadDeadline(time.Now()) // it fails only if the connection is closed
}

// stop makes run return instead of reading from the server again. The connection stays open for discard.
func (a *answers) stop() {
	a.stopped.Store(true)
	_ = a.ahead.SetReadDeadline(time.Now()) // it fails only if the connection is closed
}

// serverReader reads the database's messages. After the login, it also sends the notices queued by notify,
// and marks read errors for gateway.IsDisconnect.
type serverReader struct {
	from    io.Reader
	answers *answers
}

func (r serverReader) Read(p []byte) (int, error) {
	a := r.answers
	for {
		if a.relaying && a.stopped.Load() {
			return 0, net.ErrClosed
		}

		n, err := r.from.Read(p)
		if err == nil || !a.relaying {
			return n, err
		}
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, gateway.MarkDisconnect(err)
		}

		_ = a.ahead.SetReadDeadline(time.Time{})
		notice := a.notice.Swap(nil)
		if notice != nil && !a.midMessage {
			_, _ = a.out.Write(*notice) // Flush reports any write error
		}
		if err := a.out.Flush(); err != nil || n > 0 {
			return n, err
		}
	}
}

// readAhead buffers a connection so that we can tell whether more data has arrived. Reading through TLS would
// not show this, because it returns one short record at a time.
type readAhead struct {
	net.Conn
	buffer *bufio.Reader
}

func (c readAhead) Read(p []byte) (int, error) { return c.buffer.Read(p) }

// idle flushes the output unless more input is already buffered, because small writes slow down dumps.
func (a *answers) idle() error {
	const surelyData = 4 << 10 // smaller amounts could be TLS control messages
	if a.out.Buffered() == 0 || a.ahead.buffer.Buffered() >= surelyData {
		return nil
	}
	return a.out.Flush()
}

func (a *answers) run() error {
	var rows int64 // rows since the last non-row response
	for {
		kind, size, err := a.in.next()
		if err != nil {
			return err
		}
		// Buffer the complete message if it fits, so that the user never gets a partial message and we can still
		// send our own error afterward.
		begin, err := a.in.Peek(int(min(size, bufferSize)))
		if err != nil {
			return err
		}
		if kind == 'E' && a.queue.isOwnError(begin[pgwire.HeaderSize:]) {
			if err := a.replaceError(size); err != nil {
				return err
			}
			continue
		}

		a.unread = size
		switch kind {
		case 'D': // DataRow
			rows++
		case 'A': // NotificationResponse: a LISTEN client is active even if it sends nothing
			a.queue.idleTimer.Touch()
		case 'd', 'c', 'N', 'S': // COPY data, and notices and settings, which can arrive at any time
		default:
			if err := a.queue.answer(kind, begin[pgwire.HeaderSize:], rows); err != nil {
				return err
			}
			rows = 0
		}

		a.midMessage = true
		if err := a.in.copyRest(a.out, &a.unread); err != nil {
			return err
		}
		a.midMessage = false
	}
}

// discard keeps reading responses after run has returned, without relaying them to the user. It returns nil
// once the pending requests have failed or completed. It can be called again after os.ErrDeadlineExceeded.
func (a *answers) discard(within time.Duration) error {
	a.relaying = false
	a.out.Reset(io.Discard)
	_ = a.ahead.SetReadDeadline(time.Now().Add(within)) // if the connection is closed, the read fails too

	for a.queue.isWorking() {
		if err := a.in.copyRest(io.Discard, &a.unread); err != nil {
			return err
		}
		kind, size, err := a.in.next()
		if err != nil {
			return err
		}
		begin, err := a.in.Peek(int(min(size, bufferSize)))
		if err != nil {
			return err
		}

		a.unread = size
		switch kind {
		case 'E': // queue.close records the statement as interrupted
			return nil
		case 'D', 'A', 'd', 'c', 'N', 'S': // as in run, these are not responses to a request
		default:
			if err := a.queue.answer(kind, begin[pgwire.HeaderSize:], 0); err != nil {
				return err
			}
		}
	}
	return nil
}

// replaceError replaces the error that the gateway provoked with a standard query cancellation error.
func (a *answers) replaceError(size int64) error {
	if err := a.in.copyTo(io.Discard, size); err != nil {
		return err
	}
	message := pgwire.Error(pgwire.QueryCanceled, cancelledText)
	if err := a.queue.answer('E', message[pgwire.HeaderSize:], 0); err != nil {
		return err
	}
	_, err := a.out.Write(message)
	return err
}

// flushComplete flushes the output and reports whether the user has received only complete messages. It must
// be called after run has returned.
func (a *answers) flushComplete() bool { return a.out.Flush() == nil && !a.midMessage }
