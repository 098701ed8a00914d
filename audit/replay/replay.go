// Package replay renders a session recording as its user saw it, both as a timestamped transcript and as
// frames for a player.
//
// Every character that was sent to a terminal for printing appears in the transcript, even if it was erased
// immediately. Lines and frames never contain terminal or bidirectional control characters. Users control all
// bytes and the terminal size, so maxColumns and maxRows limit the memory use and the time per byte. See
// docs/decisions/0093-the-server-renders-recordings.md.
//
// The caller limits how many pieces are rendered, and how many lines and frames are kept.
package replay

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/transcript"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Kind is the type of a transcript line.
type Kind string

// The kinds of lines. Users control the entire text of every kind except Note.
const (
	Shown   Kind = "shown"   // output, or the content announced by the preceding note
	Command Kind = "command" // the command or statement announced by the preceding note
	Erased  Kind = "erased"  // text that was changed before its line ended, or never displayed
	Note    Kind = "note"    // an event, or a notice about missing data
)

// Line is a line of the transcript. A line that the terminal wrapped is still a single Line.
type Line struct {
	At   time.Duration // time of the last change, relative to the first piece
	Kind Kind
	Text string
	Mark string // short label, set on a Note that starts a command or statement
}

const (
	maxPlainLine = 16 << 10 // in bytes; longer lines of non-terminal output are split
	haltEvery    = 64       // bytes between calls to Renderer.Halt
	maxMark      = 80       // bytes
)

// Renderer renders the pieces of one recording in order. It is not safe for concurrent use.
type Renderer struct {
	// Halt, if not nil, is polled while a piece is rendered, because a piece that scrolls or clears a large
	// screen with every byte takes seconds. If Halt returns true, the rest of the piece is replaced by a note.
	Halt func() bool

	each func(Line)
	film *Film // nil if no frames are wanted

	begin   time.Time
	at      time.Duration
	size    size
	tooBig  bool      // a note has already reported that the terminal exceeds the maximum size
	term    *terminal // nil until the first terminal output
	stream  string    // the note that announced the current content; empty for output
	partial []byte    // the unfinished last line of non-terminal content
}

// New returns a Renderer that calls onLine with the lines of the transcript. film may be nil.
func New(onLine func(Line), film *Film) *Renderer {
	return &Renderer{each: onLine, film: film, size: size{80, 24}}
}

// Skip records only the time and terminal size from a piece. Use it for the pieces before the first one to
// render.
func (r *Renderer) Skip(p *transcript.Piece) {
	if r.begin.IsZero() {
		r.begin = p.Record.Time
	}
	r.at = max(r.at, p.Record.Time.Sub(r.begin))
	if p.Record.Detail[audit.DetailEvent] == audit.EventResize {
		columns, rows := askedSize(&p.Record)
		r.size = size{min(max(columns, minSize), maxColumns), min(max(rows, minSize), maxRows)}
	}
}

func askedSize(r *audit.Record) (columns, rows int) {
	columns, _ = strconv.Atoi(r.Detail["columns"]) // gateways always write valid numbers
	rows, _ = strconv.Atoi(r.Detail["rows"])
	return columns, rows
}

// Add renders a piece. A line is reported when it can no longer change, which may be many pieces later.
func (r *Renderer) Add(p *transcript.Piece) {
	defer r.recoverPanic()
	r.Skip(p)

	if r.term != nil {
		r.film.before(r.at, r.term)
		r.term.now = r.at
	}

	if p.Missing > 0 {
		r.note(transcript.MissingText(p.Missing), "")
		if r.term != nil {
			r.term.resync()
		}
	}

	rec := &p.Record
	switch name := rec.Detail[audit.DetailEvent]; {
	case rec.Content != nil && rec.Detail[audit.DetailTerminal] == "true":
		r.output(rec.Content.Data)
	case rec.Content != nil:
		r.plain(rec)
	case name == audit.EventResize:
		r.resize(rec)
	case name == audit.EventCut && rec.Detail[audit.DetailOf] == audit.EventInput:
		r.note("the rest of the input was not recorded", "")
	case name == audit.EventCut:
		r.note("the rest was not recorded", "")
	case name != audit.EventEnd && rec.ContentHash == "":
		r.event(rec)
	}
}

// output renders terminal output.
func (r *Renderer) output(data []byte) {
	r.announce("")
	r.endPlain()
	if r.term == nil {
		r.term = newTerminal(r.size, r.at, r.each)
	}
	r.film.changed(r.at)
	for done := 0; done < len(data); done += haltEvery {
		if r.Halt != nil && r.Halt() {
			r.note(fmt.Sprintf("%d bytes of output are not rendered here", len(data)-done), "")
			r.term.resync()
			return
		}
		r.term.write(data[done:min(done+haltEvery, len(data))])
	}
}

// recoverPanic keeps a panic in the emulator from crashing the process, which may be a control node. No input
// is known to cause such a panic.
func (r *Renderer) recoverPanic() {
	if recover() != nil {
		r.term = nil
		r.each(Line{At: r.at, Kind: Note, Text: "the screen cannot be rendered here, and lines may be missing: " +
			"read the recording with --text"})
	}
}

// Finish reports the remaining lines and captures the last frame.
func (r *Renderer) Finish() {
	defer r.recoverPanic()
	r.settle()
	if r.term != nil {
		r.film.capture(r.term)
	}
}

// Begin returns the time of the first piece.
func (r *Renderer) Begin() time.Time { return r.begin }

// Elapsed returns the time between the first piece and the last.
func (r *Renderer) Elapsed() time.Duration { return r.at }

func (r *Renderer) settle() {
	r.endPlain()
	if r.term != nil {
		r.term.endString()
		r.term.showAll()
	}
}

func (r *Renderer) note(text, mark string) {
	r.settle()
	r.stream = ""
	r.each(Line{At: r.at, Kind: Note, Text: oneLine(text), Mark: phrase.Clip(oneLine(mark), maxMark)})
}

func oneLine(text string) string {
	return strings.ReplaceAll(escape.Lines(text), "\n", " ")
}

func (r *Renderer) resize(rec *audit.Record) {
	if columns, rows := askedSize(rec); !r.tooBig && (columns > maxColumns || rows > maxRows) {
		r.tooBig = true
		r.note(fmt.Sprintf("the terminal has %d columns and %d rows, and is shown with %d and %d", columns, rows,
			r.size.columns, r.size.rows), "")
	}
	if r.term != nil {
		r.term.resize(r.size)
		r.film.changed(r.at)
	}
}

// event writes a note with an event's details. The text of a command or statement follows on separate lines,
// as the user wrote it.
func (r *Renderer) event(rec *audit.Record) {
	details := maps.Clone(rec.Detail)
	name := details[audit.DetailEvent]
	text := cmp.Or(details["command"], details["sql"])
	maps.DeleteFunc(details, func(key, _ string) bool {
		return !transcript.IsOwnDetail(key) || key == "command" || key == "sql"
	})

	note, mark := name, ""
	for _, key := range slices.Sorted(maps.Keys(details)) {
		value := details[key]
		if quoted := strconv.Quote(value); strings.ContainsAny(value, " =") || len(quoted) != len(value)+2 {
			value = quoted
		}
		if key == name { // "statement 1"
			note = name + " " + value + strings.TrimPrefix(note, name)
		} else {
			note += " " + key + "=" + value
		}
	}

	switch name {
	case "command", "statement", "shell", "subsystem":
		mark = cmp.Or(text, details["subsystem"], name)
	case "result": // a result only repeats the start of its statement
		text = ""
	}

	r.note(note, mark)
	for line := range strings.Lines(text) {
		r.each(Line{At: r.at, Kind: Command, Text: escape.Lines(strings.TrimSuffix(line, "\n"))})
	}
}

// announce writes a note when the content switches to another stream, such as input, parameters or output.
func (r *Renderer) announce(stream string) {
	if stream != r.stream {
		r.note(cmp.Or(stream, audit.EventOutput), "")
		r.stream = stream
	}
}

func (r *Renderer) plain(rec *audit.Record) {
	stream := rec.Detail[audit.DetailEvent]
	if stream == audit.EventOutput {
		stream = ""
	} else if channel := rec.Detail["channel"]; channel != "" {
		stream += " channel=" + channel
	}
	r.announce(stream)
	if r.term != nil {
		r.term.showEnded()
	}
	r.addPlain(rec.Content.Data)
}

// addPlain adds content that did not pass through a terminal, escaping its control characters.
func (r *Renderer) addPlain(data []byte) {
	for line := range bytes.Lines(data) {
		if len(r.partial) >= maxPlainLine && utf8.RuneStart(line[0]) || len(r.partial) >= 2*maxPlainLine {
			r.endPlain()
		}
		r.partial = append(r.partial, line...)
		if line[len(line)-1] == '\n' {
			r.endPlain()
		}
	}
}

func (r *Renderer) endPlain() {
	if len(r.partial) == 0 {
		return
	}
	text, ended := bytes.CutSuffix(r.partial, []byte("\n"))
	if ended {
		text = bytes.TrimSuffix(text, []byte("\r"))
	}
	r.each(Line{At: r.at, Kind: Shown, Text: escape.Lines(string(text))})
	r.partial = r.partial[:0]
}

// Clock formats an offset into a recording, such as 0:07, 12:07 or 1:02:07.
func Clock(at time.Duration) string {
	s := int64(at / time.Second)
	if s < 3600 {
		return fmt.Sprintf("%d:%02d", s/60, s%60)
	}
	return fmt.Sprintf("%d:%02d:%02d", s/3600, s/60%60, s%60)
}
