package postgres

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/iapmesh/iapmesh/node/internal/gateway/sqllog"
)

// eventFunction is the only event that sqllog lacks.
const eventFunction = "function"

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
		value := f.rest[:min(max(size, 0), len(f.rest), sqllog.MaxParameters)] // a long one is not all there
		f.bytes(max(size, 0))
		if !keep || len(lines) > sqllog.MaxParameters {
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
	if len(sql) > sqllog.MaxPiece || !roleStatement.MatchString(sql) {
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
			return sqllog.Hidden
		}
		follows = strings.EqualFold(token, "password")
		return token
	}), hidden
}
