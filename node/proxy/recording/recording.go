// Package recording writes the events within a request to the audit log, in the same way for all protocols.
//
// A call returns once its records are on disk, and the protocol forwards output only after that. Anything the
// application writes in the meantime waits in its connection until the next call. Except for Later, this
// package buffers nothing.
//
// Events are numbered and the last one is marked, so a reader can detect gaps. Content is recorded as raw
// bytes, regardless of encoding. After an error, the request must end. Events count against the user's
// budget, and block while it is exhausted.
//
// The protocol decides which bytes are input or output. Terminal keystrokes are never passed to this package.
package recording

import (
	"context"
	"io"
	"maps"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

const (
	bytesPerSecond = 256 << 10 // output rate limit per request
	leastCost      = 1 << 10   // minimum charge for output, to cover a record's overhead
	maxBatch       = 64 << 10  // maximum bytes of content per fsync
	maxPlain       = 64 << 10  // bytes recorded of a value, or of output without a terminal
)

// Permit is the subset of gate.Permit that a Recorder uses.
type Permit interface {
	Context() context.Context
	RecordsContent() bool
	Record(...gate.Event) error
	Spend(bytes int) time.Duration
}

// Recorder writes the events of one request. Its methods may be called concurrently.
type Recorder struct {
	permit Permit
	pace   *rate.Limiter

	mu     sync.Mutex // held until events are on disk, to keep them in order
	pieces int
	err    error // once set, no more events are written

	later later
}

var errClosed = fault.New(fault.Unavailable, "the recording has ended")

// New returns a Recorder for a request. Close the Recorder before closing the permit.
func New(p Permit) *Recorder {
	return &Recorder{permit: p, pace: rate.NewLimiter(bytesPerSecond, maxBatch+leastCost)}
}

// Event records an event that all administrators may read, even if the route records no content. detail must
// not exceed 8 KiB.
func (r *Recorder) Event(name string, detail map[string]string) error {
	return r.write(event(name, detail))
}

// Resize records the size of the terminal, if the route records content.
func (r *Recorder) Resize(columns, rows int) error {
	if !r.permit.RecordsContent() {
		return nil
	}
	return r.Event(audit.EventResize,
		map[string]string{"columns": strconv.Itoa(columns), "rows": strconv.Itoa(rows)})
}

// Output returns a writer that records one command's output. Without a terminal, it records only the first 64
// KiB and does not throttle the rest. It does nothing unless the route records content.
func (r *Recorder) Output(terminal bool) io.Writer {
	if !r.permit.RecordsContent() {
		return io.Discard
	}
	return &output{recorder: r, terminal: terminal}
}

type output struct {
	recorder *Recorder
	terminal bool

	mu   sync.Mutex
	seen int // bytes written without a terminal; stops counting past maxPlain
}

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	kept, cut, detail := p, false, map[string]string{audit.DetailTerminal: "true"}
	if !o.terminal {
		detail = nil
		if o.seen > maxPlain {
			return len(p), nil
		}
		kept, cut = p[:min(len(p), maxPlain-o.seen)], o.seen+len(p) > maxPlain
	}

	for batch := range slices.Chunk(kept, maxBatch) {
		if err := o.recorder.throttle(len(batch)); err != nil {
			return 0, err
		}
		if err := o.recorder.write(split(audit.EventOutput, detail, batch)...); err != nil {
			return 0, err
		}
	}

	if cut {
		if err := o.recorder.Event(audit.EventCut, nil); err != nil {
			return 0, err
		}
	}
	if !o.terminal {
		o.seen += len(p)
	}
	return len(p), nil
}

// Close records an end event if any event was recorded, even after the user's access has ended. If that
// record cannot be written, readers report the end as missing.
func (r *Recorder) Close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pieces > 0 && r.err != errClosed { //nolint:errorlint // it is never wrapped
		_ = r.record(event(audit.EventEnd, map[string]string{audit.DetailLast: "true"}))
	}
	r.err = errClosed
}

// write waits until the budget allows the events, and then until they are on disk.
func (r *Recorder) write(events ...gate.Event) error {
	return r.Events(r.permit.Context(), events...)
}

// commit writes the events and returns once they are on disk.
func (r *Recorder) commit(events ...gate.Event) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.err == nil {
		r.err = r.record(events...)
	}
	return r.err
}

// throttle limits the output rate, so that a program with endless output cannot exhaust its user's budget.
func (r *Recorder) throttle(size int) error {
	now := time.Now()
	return sleep(r.permit.Context(), r.pace.ReserveN(now, max(size, leastCost)).DelayFrom(now))
}

// record numbers and writes the events, preceded by any that Later has queued. The caller must hold mu.
func (r *Recorder) record(events ...gate.Event) error {
	if events = append(r.later.take(), events...); len(events) == 0 {
		return nil
	}
	for _, e := range events {
		r.pieces++
		e.Detail[audit.DetailPiece] = strconv.Itoa(r.pieces)
	}
	return r.permit.Record(events...)
}

func event(name string, detail map[string]string) gate.Event {
	e := gate.Event{Detail: map[string]string{}}
	maps.Copy(e.Detail, detail)
	e.Detail[audit.DetailEvent] = name
	return e
}

func split(name string, detail map[string]string, data []byte) (events []gate.Event) {
	for piece := range slices.Chunk(data, audit.MaxContent) {
		e := event(name, detail)
		e.Content = piece
		events = append(events, e)
	}
	return events
}
