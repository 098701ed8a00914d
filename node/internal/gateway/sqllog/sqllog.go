// Package sqllog makes the events of the gateways for databases, so that one search finds a statement in all
// of them (docs/decisions/0063-a-statement-is-recorded-before-it-runs.md).
//
// Invariants. No byte of a text is lost, whatever its length and encoding.
//
// It leaves to each gateway when an event is recorded, and to sqlmask which part of a text is a password.
package sqllog

import (
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/internal/recording"
)

// Events, as docs/postgresql.md lists them.
const (
	Connect      = "connect"
	LoggedIn     = "logged_in"
	Statement    = "statement"
	Prepare      = "prepare"
	Fetch        = "fetch"
	More         = "more"
	Parameters   = "parameters"
	Cancel       = "cancel"
	NotCancelled = "not_cancelled"

	eventResult   = "result"
	eventFullText = "full_text"
)

// Flag adds the detail masked=true to an event whose sql is masked, and returns the details.
func Flag(detail map[string]string, masked bool) map[string]string {
	if masked {
		detail["masked"] = "true"
	}
	return detail
}

// FullText returns the events with the full text of a masked statement. The text is their content, so only
// owners can read it. It is recorded even if the route records no other content: otherwise a user could hide
// a statement by having it masked.
func FullText(statement, sql string) (events []recording.Event) {
	for piece := range slices.Chunk([]byte(sql), audit.MaxContent) {
		events = append(events, recording.Event{Content: piece, KeepContent: true,
			Detail: map[string]string{audit.DetailEvent: eventFullText, "statement": statement}})
	}
	return events
}

// Sizes, in bytes.
const (
	MaxPiece      = 7 << 10  // of a text, in one event
	MaxDetail     = 1 << 10  // of what is repeated, and of the database's texts
	MaxParameters = 64 << 10 // of one statement, as text
	MaxRepeated   = 200      // of a statement's text, in its result
)

// Text returns an event with the whole text in a detail; a long one goes on in further events. Records
// are UTF-8, so a text in another encoding is quoted, and no byte is lost.
func Text(name string, detail map[string]string, key, text string) (events []recording.Event) {
	quoted := !utf8.ValidString(text)
	if quoted {
		text = strconv.Quote(text)
	}
	for ; text != "" || events == nil; name = More {
		piece := Cut(text, MaxPiece)
		text = text[len(piece):]
		e := recording.Event{Detail: map[string]string{audit.DetailEvent: name, key: piece}}
		maps.Copy(e.Detail, detail)
		if quoted {
			e.Detail["quoted"] = "true"
		}
		events = append(events, e)
	}
	return events
}

// Cut is Prefix, but ends between two words if it can, so that a search finds each word.
func Cut(text string, n int) string {
	piece := Prefix(text, n)
	if end := strings.LastIndexAny(piece, " \t\n,;("); len(piece) < len(text) && end >= n/2 {
		return piece[:end+1]
	}
	return piece
}

// Prefix returns at most n bytes, without a part of a character.
func Prefix(text string, n int) string {
	if len(text) <= n {
		return text
	}
	for least := n - utf8.UTFMax; n > least && !utf8.RuneStart(text[n]); {
		n--
	}
	return text[:n]
}

// Clip returns the beginning of a text as UTF-8, in memory of its own.
func Clip(text string, n int) string {
	short := Prefix(text, n)
	if !utf8.ValidString(short) {
		text = strconv.Quote(short)
		short = Prefix(text, n)
	}
	if len(short) < len(text) {
		return short + "…"
	}
	return strings.Clone(short)
}

var plainWord = lazy.MustCompile(`^[\w.]+$`)

// Setting is one word of the detail settings of Connect.
func Setting(name, value string) string {
	if !plainWord.MatchString(name) {
		name = strconv.Quote(name)
	}
	if !plainWord.MatchString(value) {
		value = strconv.Quote(value)
	}
	return name + "=" + value
}

// Result is how a statement has ended.
type Result struct {
	Number, SQL   string
	Took          time.Duration
	Rows          int64
	Code, Message string // of an error; Code is the SQLSTATE, or a word
	Private       bool   // the message could repeat a password or a parameter
	Masked        bool   // the literals of SQL are masked
}

// Record writes the result with the next event. Empty values of more are left out.
func (r Result) Record(to *recording.Recorder, more map[string]string) {
	detail := map[string]string{
		"statement": r.Number, "rows": strconv.FormatInt(r.Rows, 10), "sql": Clip(r.SQL, MaxRepeated),
		"duration_ms": strconv.FormatFloat(float64(r.Took.Microseconds())/1000, 'f', 3, 64), "error": r.Code,
	}
	if !r.Private {
		detail["message"] = r.Message
	}
	maps.Copy(detail, more)
	maps.DeleteFunc(detail, func(name, value string) bool { return value == "" && name != "statement" })
	to.Later(eventResult, Flag(detail, r.Masked))
}
