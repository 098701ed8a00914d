package transcript

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/text/escape"
)

// EventFullText is the event whose content is part of a masked SQL statement's full text, including literals.
const EventFullText = "full_text"

// notePrefix, followed by a colon, starts each note in text output.
const notePrefix = "[iapmesh"

// Writer writes the pieces of a recording so that recorded content cannot be mistaken for a note from the
// mesh. In text output, notes are separate lines of the form [iapmesh: …]. In asciicast output they are
// markers, because a program can draw anything on the screen.
type Writer struct {
	w     io.Writer
	cast  bool
	buf   []byte
	begin time.Time     // time of the first piece; zero until then
	at    time.Duration // time of the last piece, relative to begin
	held  []byte        // an incomplete character or line ending, to be completed by the next piece
	input string        // the note that announced the input or statement being written

	// These fields are used only for text output.
	open  bool   // the last line has no newline yet
	begun bool   // the last line has a character that is certain to be visible
	tail  []byte // the last len(notePrefix) bytes written
}

// NewCast returns a Writer for asciicast version 2: https://docs.asciinema.org/manual/asciicast/v2/. The
// format supports only text, so invalid UTF-8 becomes U+FFFD.
func NewCast(w io.Writer) *Writer { return &Writer{w: w, cast: true} }

// NewText returns a Writer for plain text. Control characters and invalid UTF-8 are written as escapes such
// as \x1b or \u009b.
func NewText(w io.Writer) *Writer { return &Writer{w: w} }

// Add writes a piece.
func (w *Writer) Add(p *Piece) error {
	r := &p.Record
	name := r.Detail[audit.DetailEvent]
	if w.begin.IsZero() {
		w.begin = r.Time
		if w.cast {
			columns, rows := sizeOf(r)
			w.buf = fmt.Appendf(w.buf, `{"version":2,"width":%d,"height":%d,"timestamp":%d}`+"\n", columns, rows,
				r.Time.Unix())
		}
	}

	w.at = max(w.at, r.Time.Sub(w.begin))
	if p.Missing > 0 {
		w.note(MissingText(p.Missing))
	}

	switch {
	case r.Content != nil:
		w.announce(r)
		w.content(r.Content.Data, r.Detail[audit.DetailTerminal] == "true")
	case name == audit.EventResize && w.cast:
		columns, rows := sizeOf(r)
		w.event("r", fmt.Appendf(nil, "%dx%d", columns, rows))
	case name == audit.EventCut && r.Detail[audit.DetailOf] == audit.EventInput:
		w.note("the rest of the input was not recorded")
	case name == audit.EventCut:
		w.note("the rest was not recorded")
	case name != audit.EventEnd && name != audit.EventResize && r.ContentHash == "":
		w.note(describe(r))
	}

	return w.flush()
}

// IsOwnDetail reports whether a detail belongs in the note about an event. The other details only name and
// number the event, or are the same for the whole recording.
func IsOwnDetail(key string) bool {
	others := []string{audit.DetailEvent, audit.DetailPiece, audit.DetailLast, "account", "server"}
	return !slices.Contains(others, key)
}

// describe formats an event's name and details.
func describe(r *audit.Record) string {
	text := r.Detail[audit.DetailEvent]
	for _, key := range slices.Sorted(maps.Keys(r.Detail)) {
		if IsOwnDetail(key) {
			text += " " + key + "=" + strconv.Quote(r.Detail[key])
		}
	}
	return text
}

// announce writes a note at the start of user input, or of a masked SQL statement's full text. Everything up
// to the next note belongs to that input or statement.
func (w *Writer) announce(r *audit.Record) {
	input := ""
	if name := r.Detail[audit.DetailEvent]; name == audit.EventInput || name == EventFullText {
		input = describe(r)
	}
	if input != w.input {
		w.note(cmp.Or(input, audit.EventOutput))
		w.input = input
	}
}

// Finish writes any buffered content, followed by the notes.
func (w *Writer) Finish(notes []string) error {
	w.release()
	for _, text := range notes {
		w.note(text)
	}
	if w.open {
		w.show([]byte("\n"))
	}
	return w.flush()
}

func sizeOf(r *audit.Record) (columns, rows int) {
	const most = 1000 // the user controls the size, and a player allocates memory for it
	columns, _ = strconv.Atoi(r.Detail["columns"])
	rows, _ = strconv.Atoi(r.Detail["rows"])
	return cmp.Or(min(max(columns, 0), most), 80), cmp.Or(min(max(rows, 0), most), 24)
}

func (w *Writer) flush() error {
	_, err := w.w.Write(w.buf)
	w.buf = w.buf[:0]
	return err
}

func (w *Writer) content(data []byte, terminal bool) {
	if w.cast && !terminal && w.input == "" { // translate newlines as a terminal would
		data = bytes.ReplaceAll(data, []byte("\n"), []byte("\r\n"))
	}
	data = slices.Concat(w.held, data)
	whole := len(data)
	for i := max(0, len(data)-utf8.UTFMax+1); i < whole; i++ {
		if !utf8.FullRune(data[i:]) || !w.cast && string(data[i:]) == "\r" {
			whole = i
		}
	}
	w.held = data[whole:]
	w.show(data[:whole])
}

func (w *Writer) release() {
	w.show(w.held)
	w.held = nil
}

func (w *Writer) note(text string) {
	w.release()
	w.input = ""
	escaped := []byte(escape.Lines(text))
	if w.cast {
		w.event("m", escaped)
		return
	}
	if w.open {
		w.show([]byte("\n"))
	}
	w.buf = fmt.Appendf(w.buf, "%s: %s]\n", notePrefix, escaped)
}

func (w *Writer) show(data []byte) {
	switch {
	case len(data) == 0:
	case !w.cast:
		w.showText([]byte(escape.Lines(strings.ReplaceAll(string(data), "\r\n", "\n"))))
	case w.input != "":
		w.event("i", data)
	default:
		w.event("o", data)
	}
}

// showText appends text, escaping anything that could pass for a note. It inserts a backslash before any
// bracket at the start of a line, because lookalike letters could imitate notePrefix. It also escapes a colon
// after notePrefix anywhere, because a long line can wrap there.
func (w *Writer) showText(text []byte) {
	for _, r := range string(text) {
		isBracket := r == '[' || r > unicode.MaxASCII && unicode.Is(unicode.Ps, r)
		if isBracket && !w.begun || r == ':' && string(w.tail) == notePrefix {
			w.buf = append(w.buf, '\\')
		}
		w.buf = utf8.AppendRune(w.buf, r)
		w.tail = utf8.AppendRune(w.tail, r)
		w.tail = slices.Delete(w.tail, 0, max(0, len(w.tail)-len(notePrefix)))
		w.open = r != '\n'
		w.begun = w.open && (w.begun || r <= unicode.MaxASCII)
	}
}

// event appends an asciicast event line. The line is pure ASCII, so it is safe to view in any terminal.
func (w *Writer) event(code string, data []byte) {
	w.buf = fmt.Appendf(w.buf, `[%.6f,%q,"`, w.at.Seconds(), code)
	for _, r := range string(data) {
		if r >= ' ' && r <= '~' && r != '"' && r != '\\' {
			w.buf = append(w.buf, byte(r))
			continue
		}
		for _, unit := range utf16.AppendRune(make([]uint16, 0, 2), r) {
			w.buf = fmt.Appendf(w.buf, `\u%04x`, unit)
		}
	}
	w.buf = append(w.buf, "\"]\n"...)
}
