// Package sqllog builds the audit events of the database gateways, so that one search finds a statement
// regardless of the database type (docs/decisions/0063-a-statement-is-recorded-before-it-runs.md).
//
// Apart from its passwords, no byte of a statement is lost, regardless of its length and encoding.
//
// Each gateway decides when to record an event, and package sqlmask identifies the passwords in a statement.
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
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

// Event names, as listed in docs/postgresql.md.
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

// Flag adds masked=true to an event's details if its SQL is masked, and returns the details.
func Flag(detail map[string]string, masked bool) map[string]string {
	if masked {
		detail["masked"] = "true"
	}
	return detail
}

// FullText returns the events that hold the full text of a masked statement. The text is stored as event
// content, so only owners can read it. It is recorded even if the route records no other content, because a
// user could otherwise hide a statement by getting it masked.
func FullText(statement, sql string) (events []recording.Event) {
	for piece := range slices.Chunk([]byte(sql), audit.MaxContent) {
		events = append(events, recording.Event{Content: piece, KeepContent: true,
			Detail: map[string]string{audit.DetailEvent: eventFullText, "statement": statement}})
	}
	return events
}

// Size limits, in bytes.
const (
	MaxPiece      = 7 << 10  // max text per event
	MaxDetail     = 1 << 10  // max size of repeated details and database messages
	MaxParameters = 64 << 10 // max size of one statement's parameters as text
	MaxRepeated   = 200      // max SQL repeated in a statement's result
)

// Text returns an event that holds text in the detail named key. Long text continues in More events. Records
// are UTF-8, so text in any other encoding is quoted to preserve every byte.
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

// Cut is like Prefix, but cuts at a word boundary if possible, so that every word remains searchable.
func Cut(text string, n int) string {
	piece := Prefix(text, n)
	if end := strings.LastIndexAny(piece, " \t\n,;("); len(piece) < len(text) && end >= n/2 {
		return piece[:end+1]
	}
	return piece
}

// Prefix returns at most the first n bytes of text, without splitting a character.
func Prefix(text string, n int) string {
	if len(text) <= n {
		return text
	}
	for floor := n - utf8.UTFMax; n > floor && !utf8.RuneStart(text[n]); {
		n--
	}
	return text[:n]
}

// Clip truncates text to n bytes and returns it as valid UTF-8. The result does not share memory with text.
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

// Setting formats one name=value pair for the "settings" detail of a Connect event.
func Setting(name, value string) string {
	if !plainWord.MatchString(name) {
		name = strconv.Quote(name)
	}
	if !plainWord.MatchString(value) {
		value = strconv.Quote(value)
	}
	return name + "=" + value
}

// Result is the outcome of a statement.
type Result struct {
	Number, SQL   string
	Took          time.Duration
	Rows          int64
	Code, Message string // set on error; Code is the SQLSTATE or a word such as "skipped"
	Private       bool   // Message could echo a password or a parameter
	Masked        bool   // the literals in SQL are masked
}

// Record queues the result to be written with the next event. Empty values in more are omitted.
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
