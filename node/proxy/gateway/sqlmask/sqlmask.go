// Package sqlmask keeps passwords out of the SQL text shown in the audit log
// (docs/decisions/0115-owners-can-read-masked-statements.md).
//
// There are three possible outcomes:
//
//	SELECT 'a'                                     no password: recorded as is
//	ALTER USER a IDENTIFIED BY 'x'                 a plain account statement: the password is discarded
//	ALTER USER a IDENTIFIED BY 'x'; DROP TABLE t   anything else with a password: all literals are masked,
//	                                               and owners get the text without account passwords
//
// Bytes are discarded only from a string that every server reads as a password, so a user cannot hide a
// statement from owners. The package has a lexer but no parser, and does not know the session's settings.
// Instead, it tries every way in which a server might lex the text; each is called a reading. Text without a
// password is not copied. The work per text is limited, and text that exceeds the limit is masked more, never
// less.
//
// The gateways decide how to record the outcome.
//
// Keywords and names normally stay visible, including inside DO blocks and function bodies. Quoted text in
// comments is masked, as is any comment that mentions a password.
package sqlmask

import "strings"

// Dialect identifies the SQL dialect of a database server.
type Dialect uint8

// The supported dialects.
const (
	MySQL Dialect = iota // also MariaDB
	PostgreSQL
)

const (
	stars  = "********"
	hidden = "'" + stars + "'" // replaces the password of a plain statement
)

// Text is a statement in the form that the audit log records.
type Text struct {
	SQL     string // visible to all administrators and in exports
	Full    string // visible only to owners; empty unless SQL is masked
	Private bool   // the server's error message could quote a password
}

// Masked reports whether the literals in SQL are masked, in which case Full contains them, except for
// the passwords of account statements.
func (t Text) Masked() bool { return t.Full != "" }

// Session masks the statements of one connection, which must be passed in order. The zero value is ready to
// use.
type Session struct {
	// mayHoldPassword is set once a statement is masked, because it may have left a password in a variable or a
	// prepared statement.
	mayHoldPassword bool

	budget budget // for the current text; stored here to avoid an allocation in Mask
}

// Mask returns the text to record for sql, which may contain several statements.
func (s *Session) Mask(d Dialect, sql string) Text {
	t := Text{SQL: sql}
	if s.mayHoldPassword {
		t.Private = containsFold(sql, "prepare") || containsFold(sql, "execute")
	}
	if !hasHint(sql) {
		return t
	}

	plain, removed := hidePlain(d, sql)
	t.SQL, t.Private = plain, t.Private || removed

	// A plain statement can still contain another password, for example after a misspelled keyword.
	var buffer [maxReadings]reading
	s.budget = budgetFor(t.SQL)
	base := reading{dialect: d, budget: &s.budget}
	readings := appendReadings(buffer[:0], base, t.SQL, len(t.SQL) <= maxThorough)
	if !hasPassword(t.SQL, readings) && !s.budget.isExhausted() {
		return t
	}

	t.SQL = dropPasswords(d, t.SQL)
	masked := maskLiterals(t.SQL, readings)
	if s.budget.isExhausted() {
		masked = maskAllButKeywords(t.SQL)
	}

	t.SQL, t.Full, t.Private = masked, t.SQL, true
	s.mayHoldPassword = true
	return t
}

// hasHint reports whether sql contains a hint, which is a word that typically accompanies a password. Only
// text with a hint is lexed. hasHint runs on every statement, so it does minimal work per byte.
func hasHint(sql string) bool {
	var last uint32 // the last three bytes, in lower case
	for i := range len(sql) {
		last = last<<8&0xffff00 | uint32(sql[i]|0x20)
		if hintTable[hintSlot(last)] == last && isHintAt(sql, max(i-2, 0)) {
			return true
		}
	}
	return false
}

// isHintAt reports whether a hint starts at the given offset.
func isHintAt(sql string, at int) bool {
	text := sql[at:]
	if hasPrefixFold(text, "user") || hasPrefixFold(text, "role") {
		// "user" and "role" are common table and column names, so they count as hints only in an account
		// statement such as CREATE USER.
		before := strings.TrimRight(sql[:at], " \t")
		return hasSuffixFold(before, "create") || hasSuffixFold(before, "alter") ||
			hasSuffixFold(before, "replace") || strings.HasSuffix(before, "\n") || strings.HasSuffix(before, "*/")
	}

	// Match the whole word, because data often contains words such as passport and identifier.
	const longestWord = len("authentication_string")
	size := 0
	for size < min(len(text), longestWord) && isWordByte(text[size]) {
		size++
	}

	switch word := text[:size]; {
	case word == "":
		return startsCredentials(text)
	case isIdentified(word): // accept a typo only before BY, a comment, or escaped white space
		rest := trimSpace(text[size:])
		return isOneOf(word, "identified") ||
			isOneOf(rest[:min(len(rest), 2)], "by", "/*", "*/", "--", `\n`, `\r`, `\t`) || hasPrefixFold(rest, "#")
	default:
		return isPasswordWord(word) || isOneOf(word, "grant") ||
			isOneOf(word, "auth") && hasSuffixFold(sql[:at], "sst_")
	}
}

// hintTable is a collision-free hash table of the first three bytes of each hint.
var hintTable = func() (table [256]uint32) { // read-only
	for _, hint := range []string{"use", "rol", "gra", "pas", "pwd", "ide", "aut", "://"} {
		key := uint32(hint[0])<<16 | uint32(hint[1])<<8 | uint32(hint[2])
		table[hintSlot(key)] = key
	}
	return table
}()

func hintSlot(key uint32) uint32 { return key * 0x9e3779b1 >> 24 }

func hasPrefixFold(text, prefix string) bool {
	return len(text) >= len(prefix) && strings.EqualFold(text[:len(prefix)], prefix)
}

func hasSuffixFold(text, suffix string) bool {
	return len(text) >= len(suffix) && strings.EqualFold(text[len(text)-len(suffix):], suffix)
}

// containsFold reports whether text contains word, ignoring case. word must consist of lowercase letters.
func containsFold(text, word string) bool {
	for i := range len(text) {
		if text[i]|0x20 == word[0] && hasPrefixFold(text[i:], word) {
			return true
		}
	}
	return false
}

// isOneOf reports whether word is one of words, ignoring case.
func isOneOf(word string, words ...string) bool {
	for _, w := range words {
		if len(w) == len(word) && strings.EqualFold(w, word) {
			return true
		}
	}
	return false
}

// IsEmpty reports whether sql contains only white space, comments and semicolons.
func IsEmpty(d Dialect, sql string) bool {
	steps := budgetFor(sql)
	l := lexer{reading: reading{dialect: d, budget: &steps}, sql: sql}

	for {
		t := l.next()
		if t.kind != comment && sql[t.start:t.end] != ";" {
			return t.kind == endOfText && !steps.isExhausted()
		}
	}
}
