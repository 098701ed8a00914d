package postgres

import (
	"bytes"
	"io"
	"slices"
	"strconv"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/pgwire"
	"github.com/iapmesh/iapmesh/node/internal/recording"
)

// requests passes the user's messages to the database. Those that come together are recorded with one sync.
type requests struct {
	in       reader
	out      io.Writer
	recorder *recording.Recorder
	queue    *queue
	content  bool // parameters are recorded

	held   bytes.Buffer      // messages that wait for the next record
	events []recording.Event // theirs
	due    bool              // the user may be waiting for an answer to them
	number int               // of the last statement

	// Parse, Bind and Execute in a row are one statement in the audit log.
	parsed *statement // by the last message, whose events begin at events[from]
	from   int
	bound  *statement // to portal, since the last Sync, and not executed yet
	portal string
}

// run returns nil when the user has said Terminate.
func (r *requests) run() error {
	for {
		kind, size, err := r.in.next()
		if err != nil {
			return err
		}
		switch kind {
		case 'd': // CopyData
			err = r.in.copyTo(&r.held, size)
			r.due = true
		case 'Q', 'P', 'B', 'E', 'F', 'D', 'C', 'S', 'H', 'c', 'f', 'X':
			err = r.take(kind, size)
		default:
			err = malformed(kind)
		}
		if err != nil {
			return err
		}
		if kind == 'X' {
			return r.flush()
		}
	}
}

// take reads a message, and holds it with its events.
func (r *requests) take(kind byte, size int64) error {
	message, err := r.in.whole(size)
	if err == nil && r.queue.full() {
		err = r.await(r.queue.hasRoom)
	}
	if err != nil {
		return err
	}
	f, req, parsed := &fields{rest: message[pgwire.HeaderSize:]}, request{kind: kind}, r.parsed
	r.parsed = nil
	switch kind {
	case 'Q': // Query
		req.statement = r.withText(eventStatement, "", f.text())
	case 'P': // Parse
		req.name, r.from = f.name(), len(r.events)
		req.statement = r.withText(eventPrepare, req.name, f.text())
		r.parsed = req.statement
		f.bytes(4 * int(f.number(2))) // types
	case 'B': // Bind. It can run functions, also without an Execute.
		if req.statement, err = r.bind(f, parsed); err != nil {
			return err
		}
	case 'E': // Execute
		portal := f.name()
		if req.statement, r.bound = r.bound, nil; req.statement == nil || portal != r.portal {
			req.statement = r.add(eventFetch, map[string]string{"portal": clip(portal, maxDetail)})
			req.statement.private = true // the portal may have parameters
		}
		f.number(4) // how many rows
	case 'F': // FunctionCall
		req.statement = r.add(eventFunction, map[string]string{"oid": strconv.Itoa(int(f.number(4)))})
		r.values(f, req.statement)
		f.number(2) // the format of the result
	case 'D', 'C': // Describe, Close
		req.named = f.number(1) == 'S'
		req.name = f.name()
	case 'f': // CopyFail
		f.text()
	}
	if !f.ended() {
		return malformed(kind)
	}
	if kind == 'S' || kind == 'Q' || kind == 'C' { // they can end a portal
		r.bound = nil
	}
	if kind != 'H' && kind != 'X' {
		r.queue.add(req)
	}
	r.held.Write(message)
	r.due = r.due || kind != 'P' && kind != 'B' && kind != 'D'
	return nil
}

func (r *requests) bind(f *fields, parsed *statement) (*statement, error) {
	r.portal = f.name()
	name := f.name()
	s := parsed
	if s != nil && s.name == name {
		r.events[r.from].Detail[audit.DetailEvent] = eventStatement
	} else {
		// A Parse that fails leaves the name to the statement that had it before.
		prepared, sure := r.queue.lookUp(name)
		if !sure {
			if err := r.await(func() bool { return r.queue.parsing(name) < 0 }); err != nil {
				return nil, err
			}
			prepared, _ = r.queue.lookUp(name)
		}
		r.from = len(r.events)
		detail := map[string]string{"name": clip(name, maxDetail)}
		if prepared.number != "" {
			detail["prepared_by"], detail["sql"] = prepared.number, prepared.sql
		}
		s = r.add(eventStatement, detail)
		s.sql, s.private = prepared.sql, prepared.secret || prepared.number == ""
	}
	if r.portal != "" {
		r.events[r.from].Detail["portal"] = clip(r.portal, maxDetail)
	}
	r.bound = s
	r.values(f, s)
	f.bytes(2 * int(f.number(2))) // the formats of the result
	return s, nil
}

func (r *requests) next() *statement {
	r.number++
	return &statement{text: text{number: strconv.Itoa(r.number)}}
}

// add holds the event of a new statement.
func (r *requests) add(event string, detail map[string]string) *statement {
	s := r.next()
	detail[audit.DetailEvent], detail["statement"] = event, s.number
	r.events = append(r.events, recording.Event{Detail: detail})
	return s
}

// withText holds the events of a new statement that comes with its SQL.
func (r *requests) withText(event, name, sql string) *statement {
	s := r.next()
	sql, s.secret = hidePassword(sql)
	s.name, s.sql, s.private = name, clip(sql, maxDetail), s.secret
	detail := map[string]string{"statement": s.number}
	if name != "" {
		detail["name"] = clip(name, maxDetail)
	}
	r.events = append(r.events, textEvents(event, detail, "sql", sql)...)
	return s
}

// values holds the events for the parameters of a statement.
func (r *requests) values(f *fields, s *statement) {
	count, lines := readValues(f, r.content)
	s.private = s.private || count > 0
	for piece := range slices.Chunk(lines[:min(len(lines), maxParameters)], audit.MaxContent) {
		r.events = append(r.events, recording.Event{
			Detail: map[string]string{audit.DetailEvent: eventParameters, "statement": s.number}, Content: piece,
		})
	}
	if len(lines) > maxParameters {
		r.events = append(r.events, recording.Event{
			Detail: map[string]string{audit.DetailEvent: audit.EventCut, "statement": s.number},
		})
	}
}

func (r *requests) idle() error {
	if !r.due && r.held.Len() < bufferSize {
		return nil
	}
	return r.flush()
}

// flush is the only way to the database: it records first.
func (r *requests) flush() error {
	if len(r.events) > 0 {
		if err := r.recorder.Events(r.events...); err != nil {
			return err
		}
	}
	r.events, r.parsed, r.due = nil, nil, false
	if err := r.queue.send(); err != nil {
		return err
	}
	_, err := r.held.WriteTo(r.out)
	if r.held.Cap() > 4*bufferSize {
		r.held = bytes.Buffer{}
	}
	return err
}

// await waits for answers, until the queue meets a condition.
func (r *requests) await(condition func() bool) error {
	if err := r.flush(); err != nil {
		return err
	}
	return r.queue.await(condition)
}
