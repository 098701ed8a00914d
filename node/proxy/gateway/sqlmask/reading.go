package sqlmask

import "strings"

// reading is one way in which a server may split SQL into strings, comments and code. The actual reading
// depends on the server version and on settings that a user can change at any time. Apart from dialect and
// budget, the zero value describes the server's default behavior.
type reading struct {
	dialect Dialect
	budget  *budget // shared by all readings of a text
	charset charset

	// otherEscapes inverts the default handling of backslashes in '…'. It corresponds to NO_BACKSLASH_ESCAPES
	// in MySQL and standard_conforming_strings=off in PostgreSQL.
	otherEscapes bool
	ansiQuotes   bool // ANSI_QUOTES in MySQL: a backslash escapes nothing in "…"
	brackets     bool // sql_mode=MSSQL in MariaDB: […] is a name
	oldVersion   bool // /*!50700 … */ and /*M! … */ are comments, not code
}

func (r reading) isDefault() bool { return r == reading{dialect: r.dialect, budget: r.budget} }

// charset is a family of client character sets. It affects lexing if the second byte of a character can be a
// backslash, a backtick or a bracket.
type charset uint8

const (
	asciiSafe    charset = iota // UTF-8, Latin-1, EUC
	gbk                         // also GB18030 and Big5
	shiftJIS                    // also CP932
	shiftJIS2004                // PostgreSQL converts wideBackslash to a backslash
)

const wideBackslash = "\x81\x5f"

// width returns the size of the first character of text for lexing purposes, which is 1 or 2 bytes.
func (c charset) width(text string) int {
	if c == asciiSafe || len(text) < 2 || text[0] <= 0x80 || text[0] == 0xff {
		return 1
	}

	isKana := c != gbk && text[0] >= 0xa0 && text[0] < 0xe0
	if isKana || text[1] < 0x40 {
		return 1
	}
	return 2
}

const (
	maxReadings = 36 // for MySQL: 3 escape modes × 3 character sets × 2 bracket modes × 2 versions

	// maxThorough is the maximum size, in bytes, of text that is checked under every reading. Longer text is
	// checked only under the two most common readings, so that a large dump stays within its budget.
	maxThorough = 256 << 10
)

// appendReadings appends the default reading, followed by every other reading that could lex sql differently.
// Unless thorough is set, it appends only the two most common readings.
func appendReadings(all []reading, base reading, sql string, thorough bool) []reading {
	d := base.dialect
	all = append(all, base)

	// vary appends a modified copy of each of the first n readings.
	vary := func(n int, change func(reading) reading) {
		for _, r := range all[:n] {
			all = append(all, change(r))
		}
	}

	if strings.Contains(sql, `\'`) || strings.Contains(sql, `\"`) || strings.Contains(sql, wideBackslash) {
		vary(1, func(r reading) reading { r.otherEscapes = true; return r })
	}
	if !thorough {
		return all
	}
	if d == MySQL && strings.Contains(sql, `\"`) {
		vary(1, func(r reading) reading { r.ansiQuotes = true; return r })
	}

	if mayEndCharacterWithSyntax(sql) {
		n := len(all)
		vary(n, func(r reading) reading { r.charset = gbk; return r })
		vary(n, func(r reading) reading { r.charset = shiftJIS; return r })
		if d == PostgreSQL {
			vary(n, func(r reading) reading { r.charset = shiftJIS2004; return r })
		}
	}

	if d == MySQL && strings.Contains(sql, "[") {
		vary(len(all), func(r reading) reading { r.brackets = true; return r })
	}
	if d == MySQL && (strings.Contains(sql, "/*!") || strings.Contains(sql, "/*M!")) {
		vary(len(all), func(r reading) reading { r.oldVersion = true; return r })
	}
	return all
}

// mayEndCharacterWithSyntax reports whether a non-ASCII byte is followed by a byte that is significant in
// SQL.
func mayEndCharacterWithSyntax(sql string) bool {
	for i := 1; i < len(sql); i++ {
		if sql[i-1] > 0x80 && (strings.IndexByte("\\`[]", sql[i]) >= 0 || sql[i-1:i+1] == wideBackslash) {
			return true
		}
	}
	return false
}

// validEnd returns the offset of the first statement that has an unterminated quote or a stray backslash
// under this reading, or len(sql) if there is none. Such a statement is a syntax error, so servers run
// nothing from that offset on.
func (r reading) validEnd(sql string) int {
	end := 0
	for l := (lexer{reading: r, sql: sql}); ; {
		switch t := l.next(); {
		case t.kind == endOfText:
			return len(sql)
		case t.unterminated:
			return end
		case t.kind == symbol && t.body == `\` && !strings.HasPrefix(sql[t.end:], "N"): // \N is NULL
			return end
		case t.kind == symbol && t.body == ";":
			end = t.end
		}
	}
}
