package sqlmask

import "strings"

// The lexical rules follow https://dev.mysql.com/doc/refman/8.4/en/language-structure.html,
// https://mariadb.com/kb/en/comment-syntax/ and https://www.postgresql.org/docs/18/sql-syntax-lexical.html.

type kind uint8

const (
	endOfText  kind = iota
	word            // a keyword, an unquoted name, or a number
	symbol          // one byte of punctuation
	literal         // a string; in MySQL also 0x2a and "…", which can be a name
	quotedName      // `…` in MySQL, and "…" in PostgreSQL
	comment         // includes the empty-bodied delimiters of an executed versioned comment
)

// token is a lexical token. Only white space occurs between two tokens.
type token struct {
	kind       kind
	start, end int
	body       string // without quotes and comment delimiters; escapes are not decoded
	bodyStart  int

	quote        byte // the quote character, which is escaped by doubling; 0 if unquoted
	escapes      bool // a backslash escapes the next byte of the body
	unterminated bool
}

// lexer splits SQL into tokens under one reading. It accepts arbitrary bytes and does not allocate.
type lexer struct {
	reading
	sql string
	at  int

	inVersioned bool // within /*! … */
	escapesNext bool // PostgreSQL only: the next string starts or continues an E'…' string
}

func isSpace(c byte) bool  { return c == ' ' || c >= '\t' && c <= '\r' }
func isDigit(c byte) bool  { return c >= '0' && c <= '9' }
func isLetter(c byte) bool { return c|0x20 >= 'a' && c|0x20 <= 'z' }

func isWordByte(c byte) bool { return isLetter(c) || isDigit(c) || c == '_' || c == '$' || c >= 0x80 }

func trimSpace(text string) string {
	for text != "" && isSpace(text[0]) {
		text = text[1:]
	}
	return text
}

// next returns the next token, or endOfText.
func (l *lexer) next() token {
	rest := trimSpace(l.sql[l.at:])
	l.budget.spend((len(l.sql) - len(rest) - l.at) / 16) // white space
	l.at = len(l.sql) - len(rest)

	var t token
	switch {
	case rest == "", l.budget.isExhausted():
		return l.take(endOfText, 0, 0, 0)
	case l.dialect == MySQL:
		return l.nextMySQL(rest)
	default:
		t = l.nextPostgres(rest)
	}

	if t.kind != comment {
		l.escapesNext = t.escapes || t.kind == word && isOneOf(t.body, "e") && l.follows("'")
	}
	return t
}

// follows reports whether prefix comes immediately after the last token.
func (l *lexer) follows(prefix string) bool { return strings.HasPrefix(l.sql[l.at:], prefix) }

// take consumes a token, given the sizes of its opening delimiter, body and closing delimiter.
func (l *lexer) take(k kind, opening, body, closing int) token {
	t := token{kind: k, start: l.at, bodyStart: l.at + opening, end: l.at + opening + body + closing}
	t.body, l.at = l.sql[t.bodyStart:t.bodyStart+body], t.end
	l.budget.spend(1 + (opening+body)/16)
	return t
}

func (l *lexer) nextMySQL(rest string) token {
	switch c := rest[0]; {
	case c == '\'':
		return l.quoted(literal, c, !l.otherEscapes)
	case c == '"':
		return l.quoted(literal, c, !l.otherEscapes && !l.ansiQuotes)
	case c == '`':
		return l.quoted(quotedName, c, false)
	case c == '[' && l.brackets:
		return l.quoted(quotedName, ']', false)
	case c == '#':
		return l.lineComment(1, "\n")
	case l.follows("--") && (len(rest) == 2 || rest[2] <= ' ' || rest[2] == 0x7f):
		return l.lineComment(2, "\n")
	case l.follows("/*!"), l.follows("/*M!"):
		return l.versionedComment(rest)
	case l.follows("/*"):
		return l.blockComment(1)
	case l.inVersioned && l.follows("*/"):
		l.inVersioned = false
		return l.take(comment, 2, 0, 0)
	case l.follows("0x"):
		return l.hexLiteral(rest)
	}
	return l.wordOrSymbol(rest)
}

func (l *lexer) nextPostgres(rest string) token {
	switch c := rest[0]; {
	case c == '\'':
		return l.quoted(literal, c, l.otherEscapes || l.escapesNext)
	case c == '"':
		return l.quoted(quotedName, c, false)
	case c == '$':
		return l.dollarQuoted(rest)
	case l.follows("--"):
		return l.lineComment(2, "\r\n")
	case l.follows("/*"):
		return l.blockComment(len(rest))
	}
	return l.wordOrSymbol(rest)
}

func (l *lexer) wordOrSymbol(rest string) token {
	// In PostgreSQL, a dollar quote can follow a number directly.
	endsAtDollar := l.dialect == PostgreSQL && isDigit(rest[0])

	n := 0
	for n < len(rest) && isWordByte(rest[n]) && (rest[n] != '$' || !endsAtDollar) {
		n += l.charset.width(rest[n:])
	}
	if n == 0 {
		return l.take(symbol, 0, 1, 0)
	}
	return l.take(word, 0, n, 0)
}

// hexLiteral reads a hex literal such as 0x2a, or a name that starts with 0x.
func (l *lexer) hexLiteral(rest string) token {
	after := strings.TrimLeft(rest[2:], "0123456789abcdefABCDEF")
	digits := len(rest) - 2 - len(after)
	if digits == 0 || after != "" && isWordByte(after[0]) {
		return l.wordOrSymbol(rest)
	}
	return l.take(literal, 2, digits, 0)
}

// quoted reads a string or a name up to its closing quote.
func (l *lexer) quoted(k kind, quote byte, escapes bool) token {
	rest, n, closing := l.sql[l.at+1:], 0, 0
	for n < len(rest) && closing == 0 {
		switch c := rest[n]; {
		case c == '\\' && escapes && l.dialect == MySQL:
			n += 2
		case c == '\\' && escapes: // PostgreSQL converts the encoding before it parses escapes
			n += 1 + l.charset.width(rest[n+1:])
		case escapes && l.charset == shiftJIS2004 && strings.HasPrefix(rest[n:], wideBackslash):
			n += 2 + l.charset.width(rest[n+2:])
		case c != quote:
			n += l.charset.width(rest[n:])
		case n+1 < len(rest) && rest[n+1] == quote:
			n += 2
		default:
			closing = 1
		}
	}

	t := l.take(k, 1, min(n, len(rest)), closing)
	t.quote, t.escapes, t.unterminated = quote, escapes, closing == 0
	return t
}

// dollarQuoted reads a $tag$…$tag$ string. If there is none, as in $1, it reads only the dollar sign.
func (l *lexer) dollarQuoted(rest string) token {
	n := 1
	for n < len(rest) && rest[n] != '$' && isWordByte(rest[n]) && !isDigit(rest[1]) {
		n += l.charset.width(rest[n:])
	}
	if n == len(rest) || rest[n] != '$' {
		return l.take(symbol, 0, 1, 0)
	}

	tag := rest[:n+1]
	body, _, closed := strings.Cut(rest[len(tag):], tag)
	if closed {
		return l.take(literal, len(tag), len(body), len(tag))
	}

	t := l.take(literal, len(tag), len(body), 0)
	t.unterminated = true
	return t
}

func (l *lexer) lineComment(opening int, lineEnds string) token {
	rest := l.sql[l.at+opening:]
	n := strings.IndexAny(rest, lineEnds)
	if n < 0 {
		n = len(rest)
	}
	return l.take(comment, opening, n, 0)
}

// blockComment reads a /* … */ comment, allowing comments to nest up to maxDepth.
func (l *lexer) blockComment(maxDepth int) token {
	rest, depth := l.sql[l.at+2:], 1
	for n := 0; n+1 < len(rest); n++ {
		switch pair := rest[n : n+2]; {
		case pair == "*/" && depth == 1:
			return l.take(comment, 2, n, 2)
		case pair == "*/":
			depth, n = depth-1, n+1
		case pair == "/*" && depth < maxDepth:
			depth, n = depth+1, n+1
		}
	}
	return l.take(comment, 2, len(rest), 0)
}

// versionedComment reads the opening of /*!50700 … */, or the entire comment if the server ignores it under
// this reading.
func (l *lexer) versionedComment(rest string) token {
	version := rest[strings.IndexByte(rest, '!')+1:]
	code := strings.TrimLeft(version, "0123456789")
	if l.oldVersion && (len(code) < len(version) || rest[2] == 'M') {
		return l.blockComment(2)
	}

	l.inVersioned = true
	return l.take(comment, len(rest)-len(code), 0, 0)
}

// decodeAt returns the decoded byte at offset i of the body, and the number of bytes that encode it.
func (t *token) decodeAt(i int) (c byte, size int) {
	c = t.body[i]
	switch {
	case i+1 == len(t.body):
		return c, 1
	case c == t.quote && c != 0:
		return c, 2
	case c != '\\' || !t.escapes:
		return c, 1
	}

	c = t.body[i+1]
	control := strings.IndexByte("nrt", c)
	if control >= 0 {
		c = "\n\r\t"[control]
	}
	return c, 2
}

// decoded returns the body with its escape sequences decoded.
func (t *token) decoded() string {
	hasQuote := t.quote != 0 && strings.IndexByte(t.body, t.quote) >= 0
	if !hasQuote && (!t.escapes || !strings.Contains(t.body, `\`)) {
		return t.body
	}

	var text strings.Builder
	text.Grow(len(t.body))
	for i := 0; i < len(t.body); {
		c, size := t.decodeAt(i)
		text.WriteByte(c)
		i += size
	}
	return text.String()
}
