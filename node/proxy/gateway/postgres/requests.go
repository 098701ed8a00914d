package postgres

import (
	"bufio"
	"bytes"
	"io"
	"slices"
	"strconv"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqlmask"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

// requests relays the user's messages to the database. Messages that arrive together are recorded with a
// single fsync.
type requests struct {
	inbox    *inbox
	in       reader // reads from inbox
	out      *bufio.Writer
	recorder *recording.Recorder
	queue    *queue
	content  bool // whether to record parameters
	masking  sqlmask.Session

	meter      meter // charges held, events and the message being read to the quota
	counted    int   // number of events included in eventBytes
	eventBytes int
	reading    int // bytes reserved for the message being read

	held   bytes.Buffer      // messages waiting for their events to be recorded
	events []recording.Event // events for the held messages
	fresh  []*statement      // statements that the events belong to
	due    bool              // the user may be waiting for a response to the held messages
	number int               // number of the last statement

	// These fields track sequences. A sequence is a run of messages after which the user waits for a response,
	// such as Parse, Bind, Execute and Sync. A cancel request fails the rest of every sequence that has
	// started.
	since     int64 // inbox offset of the current sequence
	heldSince int64 // inbox offset of the sequence that contains the first held message
	open      bool  // the next message continues the sequence
	replaced  bool  // the last message was replaced because of a cancel request
	dropping  bool  // a cancel request failed a message, and no Sync has arrived since

	// Consecutive Parse, Bind and Execute messages form one statement in the audit log.
	//
	// Parse and Bind count as execution, because both can call functions.
	parsed *statement // statement parsed by the last message; its events start at events[from]
	from   int
	bound  *statement // statement bound to portal since the last Sync and not yet executed
	portal string
	parse  []byte // the Parse message that created parsed
	batch  batch
}

// isOpen reports whether a message leaves its sequence open, meaning that the user sends more messages before
// waiting for a response.
func isOpen(kind byte) bool {
	return kind == 'P' || kind == 'B' || kind == 'D' || kind == 'E' || kind == 'C'
}

// run relays the user's messages. It returns nil when the user sends Terminate.
func (r *requests) run() error {
	for {
		kind, size, err := r.in.next()
		if err != nil {
			return err
		}
		if !r.open {
			r.since = r.inbox.delivered - int64(r.in.Buffered())
		}

		switch kind {
		case 'd': // CopyData
			err = r.copyData(size)
		case 'Q', 'P', 'B', 'E', 'F', 'D', 'C', 'S', 'H', 'c', 'f':
			err = r.receive(kind, size)
		case 'X':
			return r.terminate(size)
		default:
			err = malformed(kind)
		}
		if err != nil {
			return err
		}
		r.open = isOpen(kind)
	}
}

// terminate forwards a Terminate message unless a statement is running, in which case a pooler would forget
// the cancel key.
func (r *requests) terminate(size int64) error {
	if err := r.flush(); err != nil || r.queue.isWorking() {
		return err
	}
	if err := r.receive('X', size); err != nil {
		return err
	}
	return r.flush()
}

func (r *requests) copyData(size int64) error {
	if r.held.Len() > 0 {
		if err := r.flush(); err != nil {
			return err
		}
	}
	err := r.in.copyTo(r.out, size)
	r.due = true
	return err
}

// receive reads a message and holds it for recording, unless it is dropped because of a cancel request.
func (r *requests) receive(kind byte, size int64) error {
	if size > maxKeepAlive { // a large message may arrive slowly
		r.queue.idleTimer.Begin()
		defer r.queue.idleTimer.End()
	}

	var rest int64 // bytes of long parameters that are streamed rather than held
	if kind == 'B' || kind == 'F' {
		rest = max(0, size-maxHeld)
	}

	if r.meter.isTight() {
		if err := r.flush(); err != nil {
			return err
		}
	}
	if size-rest <= maxMessage {
		r.reading = 2 * int(size-rest) // the buffer grows by doubling
	}
	if err := r.count(); err != nil {
		return err
	}

	message, err := r.in.readMessage(size - rest)
	if err != nil {
		return err
	}
	if err := r.prepareToHold(kind, message); err != nil {
		return err
	}

	r.open = r.open && !r.dropping // the sequence has already failed
	r.reading = 0
	if r.drops(kind) {
		return r.in.copyTo(io.Discard, rest)
	}
	if err := r.hold(kind, message, rest > 0); err != nil || rest == 0 {
		return err
	}
	return r.sendRest(kind, rest)
}

// prepareToHold flushes canceled messages, waits for room in the queue and, for a Bind, waits until it is
// known which statement will run.
func (r *requests) prepareToHold(kind byte, message []byte) error {
	if r.held.Len() > 0 && r.isCancelled() { // the new message may have arrived after the cancel request
		if err := r.flush(); err != nil {
			return err
		}
	}
	if r.queue.full() {
		if err := r.await(r.queue.hasRoom); err != nil {
			return err
		}
	}

	if kind != 'B' || r.dropping {
		return nil
	}

	// If a pending Parse fails, the name still refers to the previous statement.
	f := &fields{rest: message[pgwire.HeaderSize:]}
	f.name()
	name := f.name()
	if f.short {
		return malformed(kind)
	}
	if _, known := r.queue.lookUp(name); known {
		return nil
	}
	return r.await(func() bool { return r.queue.parsing(name) < 0 })
}

// hold parses a message and buffers it with its events. If the message is partial, validating the rest is
// left to the database.
func (r *requests) hold(kind byte, message []byte, partial bool) error {
	f, parsed := &fields{rest: message[pgwire.HeaderSize:]}, r.parsed
	req := request{kind: kind, size: len(message), continues: r.open}
	r.parsed = nil
	if !continuesBatch(kind) {
		r.batch = batch{}
	}

	switch kind {
	case 'Q': // Query
		req.statement = r.withText(sqllog.Statement, "", f.text())
	case 'P': // Parse
		req.name = f.name()
		req.statement = r.prepare(req.name, f.text(), message)
		f.bytes(4 * int(f.number(2))) // parameter types
	case 'B': // Bind, which can run functions even without an Execute
		req.statement = r.bind(f, parsed)
	case 'E': // Execute
		portal := f.name()
		if req.statement, r.bound = r.bound, nil; req.statement == nil || portal != r.portal {
			req.statement = r.add(sqllog.Fetch, map[string]string{"portal": sqllog.Clip(portal, sqllog.MaxDetail)})
			req.statement.private = true // the portal may have parameters
			r.batch = batch{}
		}
		f.number(4) // row limit
	case 'F': // FunctionCall
		req.statement = r.add(eventFunction, map[string]string{"oid": strconv.Itoa(int(f.number(4)))})
		r.values(f, req.statement)
		f.number(2) // result format
	case 'D', 'C': // Describe, Close
		req.named = f.number(1) == 'S'
		req.name = f.name()
	case 'f': // CopyFail
		f.text()
	}

	if !partial && !f.ended() {
		return malformed(kind)
	}
	if kind == 'S' || kind == 'Q' || kind == 'F' || kind == 'C' { // these messages can close a portal
		r.bound = nil
	}

	if r.held.Len() == 0 {
		r.heldSince = r.since
	}

	r.queue.add(req)
	r.held.Write(message)
	r.replaced = false
	r.due = r.due || kind != 'P' && kind != 'B' && kind != 'D'
	return r.count()
}

func (r *requests) prepare(name, sql string, message []byte) *statement {
	if r.repeatsParse(message) {
		return r.batch.statement
	}
	r.from, r.parse, r.batch = len(r.events), message, batch{}
	r.parsed = r.withText(sqllog.Prepare, name, sql)
	return r.parsed
}

func (r *requests) bind(f *fields, parsed *statement) *statement {
	r.portal = f.name()
	if name := f.name(); r.repeatsBind(r.portal, name) {
		r.bound = r.batch.repeat()
	} else {
		r.bound = r.bindAnother(name, parsed)
	}
	r.values(f, r.bound)
	f.bytes(2 * int(f.number(2))) // result formats
	return r.bound
}

// bindAnother buffers the event for a Bind that does not repeat the previous statement.
func (r *requests) bindAnother(name string, parsed *statement) *statement {
	r.batch = batch{}
	s := parsed
	if s != nil && s.name == name {
		r.events[r.from].Detail[audit.DetailEvent] = sqllog.Statement
		r.batch.parse = r.parse
	} else {
		prepared, _ := r.queue.lookUp(name) // prepareToHold waited until the result was certain
		r.from = len(r.events)
		detail := map[string]string{"name": sqllog.Clip(name, sqllog.MaxDetail)}
		if prepared.number != "" {
			detail["prepared_by"], detail["sql"] = prepared.number, prepared.sql
		}
		s = r.add(sqllog.Statement, sqllog.Flag(detail, prepared.masked))
		s.masked, s.empty = prepared.masked, prepared.empty
		s.name, s.sql, s.private = name, prepared.sql, prepared.secret || prepared.number == ""
	}

	if r.portal != "" {
		r.events[r.from].Detail["portal"] = sqllog.Clip(r.portal, sqllog.MaxDetail)
	} else {
		r.batch.statement, r.batch.event = s, r.events[r.from].Detail
	}
	return s
}

func (r *requests) next() *statement {
	r.number++
	s := &statement{text: text{number: strconv.Itoa(r.number)}}
	r.fresh = append(r.fresh, s)
	return s
}

// add creates a statement and buffers its event.
func (r *requests) add(event string, detail map[string]string) *statement {
	s := r.next()
	detail[audit.DetailEvent], detail["statement"] = event, s.number
	r.events = append(r.events, recording.Event{Detail: detail})
	return s
}

// withText creates a statement from its SQL text and buffers its events.
func (r *requests) withText(event, name, sql string) *statement {
	s := r.next()
	text := r.masking.Mask(sqlmask.PostgreSQL, sql)
	s.secret, s.masked = text.Private, text.Masked()
	s.empty = len(sql) <= maxKeepAlive && sqlmask.IsEmpty(sqlmask.PostgreSQL, sql)
	s.name, s.sql, s.private = name, sqllog.Clip(text.SQL, sqllog.MaxDetail), s.secret
	detail := sqllog.Flag(map[string]string{"statement": s.number}, s.masked)
	if name != "" {
		detail["name"] = sqllog.Clip(name, sqllog.MaxDetail)
	}
	r.events = append(r.events, sqllog.Text(event, detail, "sql", text.SQL)...)
	if s.masked {
		r.events = append(r.events, sqllog.FullText(s.number, text.Full)...)
	}
	return s
}

// values reads a statement's parameters and buffers their events.
func (r *requests) values(f *fields, s *statement) {
	count, lines := readValues(f, r.content)
	s.private = s.private || count > 0 || f.short
	for piece := range slices.Chunk(lines[:min(len(lines), sqllog.MaxParameters)], audit.MaxContent) {
		r.addParameters(s, piece)
	}
	if len(lines) > sqllog.MaxParameters || r.content && f.short {
		r.events = append(r.events, recording.Event{
			Detail: map[string]string{audit.DetailEvent: audit.EventCut, "statement": s.number},
		})
	}
}
