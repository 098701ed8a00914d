package postgres

import (
	"fmt"
	"maps"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/internal/recording"
)

// Events, as docs/postgresql.md lists them.
const (
	eventConnect      = "connect"
	eventLoggedIn     = "logged_in"
	eventStatement    = "statement"
	eventPrepare      = "prepare"
	eventFetch        = "fetch"
	eventFunction     = "function"
	eventMore         = "more"
	eventParameters   = "parameters"
	eventResult       = "result"
	eventCancel       = "cancel"
	eventNotCancelled = "not_cancelled"
)

const (
	maxPiece      = 7 << 10  // of a text, in one event
	maxDetail     = 1 << 10  // of what is repeated, and of the database's texts
	maxParameters = 64 << 10 // of one statement, as text
)

// textEvents returns an event with the whole text in a detail; a long one goes on in further events. Records
// are UTF-8, so a text in another encoding is quoted, and no byte is lost.
func textEvents(name string, detail map[string]string, key, text string) (events []recording.Event) {
	quoted := !utf8.ValidString(text)
	if quoted {
		text = strconv.Quote(text)
	}
	for ; text != "" || events == nil; name = eventMore {
		piece := firstPiece(text)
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

// firstPiece ends between two words if it can, so that a search finds each word.
func firstPiece(text string) string {
	piece := prefix(text, maxPiece)
	if end := strings.LastIndexAny(piece, " \t\n,;("); len(piece) < len(text) && end >= maxPiece/2 {
		return piece[:end+1]
	}
	return piece
}

// prefix returns at most n bytes, without a part of a character.
func prefix(text string, n int) string {
	if len(text) <= n {
		return text
	}
	for least := n - utf8.UTFMax; n > least && !utf8.RuneStart(text[n]); {
		n--
	}
	return text[:n]
}

// clip returns the beginning of a text as UTF-8, in memory of its own.
func clip(text string, n int) string {
	short := prefix(text, n)
	if !utf8.ValidString(short) {
		text = strconv.Quote(short)
		short = prefix(text, n)
	}
	if len(short) < len(text) {
		return short + "…"
	}
	return strings.Clone(short)
}

var plainWord = regexp.MustCompile(`^[\w.]+$`)

func settingText(name, value string) string {
	if !plainWord.MatchString(name) {
		name = strconv.Quote(name)
	}
	if !plainWord.MatchString(value) {
		value = strconv.Quote(value)
	}
	return name + "=" + value
}

// readValues reads the parameters of a Bind, or the arguments of a FunctionCall. With keep, it returns a line
// for each: $1 = "text", $2 = NULL, $3 = \x002a.
func readValues(f *fields, keep bool) (count int, lines []byte) {
	formats := f.bytes(2 * int(f.number(2)))
	count = int(f.number(2))
	for i := range count {
		size := int(int32(f.number(4)))
		if f.short {
			break
		}
		value := f.rest[:min(max(size, 0), len(f.rest), maxParameters)] // a long one is not all there
		f.bytes(max(size, 0))
		if !keep || len(lines) > maxParameters {
			continue
		}
		switch format := min(2*i+1, len(formats)-1); { // one format holds for all
		case size < 0:
			lines = fmt.Appendf(lines, "$%d = NULL\n", i+1)
		case format > 0 && formats[format] != 0:
			lines = fmt.Appendf(lines, "$%d = \\x%x\n", i+1, value)
		default:
			lines = fmt.Appendf(lines, "$%d = %q\n", i+1, value)
		}
	}
	return count, lines
}

// The parts of a plain CREATE or ALTER ROLE or USER. It has no comment, no dollar sign, no parenthesis and no
// second statement, so PostgreSQL finds its strings where we do.
const (
	space   = `[ \t\r\n]`
	literal = `[eE]?(?:'[^']*')+`
	token   = literal + `|"[^"]*"|[\w\x{80}-\x{10ffff}]+|,|-\d`
)

var (
	roleStatement = regexp.MustCompile(`(?i)^` + space + `*(?:create|alter)` + space + `+(?:role|user)\b` +
		`(?:` + token + `|` + space + `)*;?` + space + `*$`)
	roleToken = regexp.MustCompile(token)
)

// hidePassword replaces the password of a plain CREATE or ALTER ROLE or USER, and reports whether there was
// one. A looser rule would let users hide statements in what we take for a password.
func hidePassword(sql string) (string, bool) {
	if len(sql) > maxPiece || !roleStatement.MatchString(sql) {
		return sql, false
	}
	// Whether \' ends a string depends on settings and on the encoding. At the last quote it does not matter.
	// PostgreSQL makes a backslash of the bytes 81 5F in SHIFT_JIS_2004.
	if inner := sql[:max(strings.LastIndexByte(sql, '\''), 0)]; strings.Contains(inner, `\'`) ||
		strings.Contains(inner, "\x81\x5f'") {
		return sql, false
	}
	var hidden, follows bool
	return roleToken.ReplaceAllStringFunc(sql, func(token string) string {
		if follows && strings.HasSuffix(token, "'") { // a string can go on in the next line
			hidden = true
			return "'********'"
		}
		follows = strings.EqualFold(token, "password")
		return token
	}), hidden
}
