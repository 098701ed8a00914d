package sqlmask

import (
	"slices"
	"strings"
)

// The full text of a masked statement loses the passwords of its account statements. A string is dropped only
// if every reading takes exactly these bytes for such a password, so dropping it cannot hide a statement.
//
// MySQL lexes a batch one statement at a time, and each statement can change the settings for the next. The
// readings must therefore also agree on where each earlier statement ends.

// span is a range of bytes in an SQL text.
type span struct{ from, to int }

// dropPasswords replaces the passwords on which all readings agree with asterisks.
func dropPasswords(d Dialect, sql string) string {
	steps := budgetFor(sql)
	passwords := agreedPasswords(reading{dialect: d, budget: &steps}, sql, 0)
	if len(passwords) == 0 {
		return sql
	}

	var out strings.Builder
	at := 0
	for _, p := range passwords {
		out.WriteString(sql[at:p.from])
		out.WriteString(stars)
		at = p.to
	}
	out.WriteString(sql[at:])
	return out.String()
}

// agreedPasswords returns, in order, the bodies of the strings that are account passwords under every
// reading. It stops at the first statement whose end is in doubt, or when the budget is exhausted.
func agreedPasswords(base reading, sql string, depth int) (passwords []span) {
	var scanners []scanner
	for _, r := range appendReadings(nil, base, sql, true) {
		scanners = append(scanners, newScanner(r, sql))
	}

	for scanners[0].at < len(sql) {
		agreed := readAccountStatement(&scanners[0])
		for i := 1; i < len(scanners); i++ {
			agreed.keepCommon(readAccountStatement(&scanners[i]))
		}
		if base.budget.isExhausted() {
			break
		}

		passwords = append(passwords, agreed.passwords...)
		if agreed.runsBody() && depth < maxNesting {
			passwords = append(passwords, nestedPasswords(base, &agreed.body, depth)...)
		}
		if agreed.endUnsure {
			break
		}
	}
	return passwords
}

// nestedPasswords is like agreedPasswords, for a literal that the server runs as SQL. The spans refer to the
// text around the literal.
func nestedPasswords(base reading, t *token, depth int) []span {
	// Decoding an escape or converting a character could produce a quote that the lexer does not see.
	if t.quote != 0 && strings.ContainsFunc(t.body, func(c rune) bool { return c == '\\' || c >= 0x80 }) {
		return nil
	}

	base.budget.spend(len(t.body) / 2)
	passwords := agreedPasswords(base, t.decoded(), depth+1)

	decoded, encoded := 0, 0
	outerOffset := func(offset int) int {
		for ; decoded < offset; decoded++ {
			_, size := t.decodeAt(encoded)
			encoded += size
		}
		return t.bodyStart + encoded
	}
	for i, p := range passwords {
		passwords[i] = span{outerOffset(p.from), outerOffset(p.to)}
	}
	return passwords
}

// accountKind is a kind of statement that sets passwords.
type accountKind uint8

const (
	notAccount      accountKind = iota
	definesAccount              // CREATE USER, ALTER ROLE, GRANT or similar
	assignsPassword             // SET PASSWORD
	unsureAccount               // the kind depends on a versioned comment, or on a function's arguments
)

// accountScan is what one reading finds in one statement. It is stricter than the scanner's roles, which mask
// any literal that might be a password.
type accountScan struct {
	passwords []span
	body      token // the last literal before the kind is known
	end       int
	endUnsure bool // servers may disagree about where the statement ends

	kind    accountKind
	opening []string // the statement's first tokens; a literal is stored as '
	plugin  bool     // IDENTIFIED WITH or VIA has been seen, and its authentication string has not
	expects bool     // a literal at this position is a password
	parens  int      // the number of open parentheses

	last    [2]string // the two previous tokens, the most recent first
	tokens  int       // the number of tokens since the kind became known
	demands bool      // anything but a literal or one of a few keywords is a syntax error at this position
}

// maxOpening exceeds the length of every opening that is recognized.
const maxOpening = 5

// readAccountStatement reads up to the next semicolon.
func readAccountStatement(s *scanner) (a accountScan) {
	for {
		wasVersioned := s.inVersioned
		t := s.next()
		text := s.sql[t.start:t.end]

		// A server runs some versioned comments and skips others, so each must end at the same place either way.
		if wasVersioned && s.inVersioned && (strings.Contains(text, "*/") || strings.Contains(text, "/*")) {
			a.endUnsure = true
		}

		switch {
		case t.kind == endOfText, text == ";":
			a.end = t.end
			return a
		case a.endUnsure, s.inVersioned && a.kind != definesAccount:
			a.kind = unsureAccount
		case t.kind == comment, a.kind == unsureAccount:
		default:
			a.note(s, &t, text)
			a.last = [2]string{text, a.last[0]}
		}
	}
}

// note handles a token other than a comment.
func (a *accountScan) note(s *scanner, t *token, text string) {
	switch text {
	case "(":
		a.parens++
	case ")":
		a.parens--
	}

	demanded := a.demands
	a.demands = false

	switch {
	case s.dialect == MySQL && a.restarts(text):
	case a.kind == notAccount:
		a.noteOpening(s.dialect, t, text)
		return
	case t.kind == literal && a.expects: // adjacent strings are concatenated, so another may follow
		a.plugin = false
		a.add(span{t.bodyStart, t.bodyStart + len(t.body)})
	case s.isLiteralPrefix(t):
	case demanded && text == "=":
		a.demands = true
	case demanded && !s.inVersioned && !isOneOf(text, "null", "password", "random", "?"):
		a.add(misquotedPassword(s.sql, t))
		a.expects = false
	case s.dialect == PostgreSQL:
		a.expects = t.kind == word && (isPasswordWord(text) || isOneOf(text, "by"))
		// Elsewhere, the word can be the name of a role or a setting.
		a.demands = isOneOf(text, "password") && (a.tokens == 1 || isOneOf(a.last[0], "with", "encrypted", "login"))
	default:
		a.noteMySQL(text)
	}
	a.tokens++
}

// restarts handles the tokens with which a MySQL account statement begins inside another statement, and
// reports whether text is one.
func (a *accountScan) restarts(text string) bool {
	isSet := a.kind != definesAccount && a.parens == 0 && len(a.opening) > 1 && isOneOf(a.opening[0], "set")

	switch {
	case isSet && isOneOf(a.opening[1], "statement") && isOneOf(text, "for"):
		a.opening = a.opening[:0]
	case isSet && text == ",": // SET autocommit = 1, PASSWORD = '…'
		if !isOneOf(a.opening[1], "statement") {
			a.opening = a.opening[:1]
		}
		a.kind, a.expects = notAccount, false
	case a.kind == notAccount && isOneOf(text, "by") && isOneOf(a.last[0], "identified") &&
		!isOneOf(a.last[1], "rows"): // in a stored program, but not in LOAD XML
		a.kind = definesAccount
		a.noteMySQL(text)
	default:
		return false
	}
	return true
}

// add records a password, unless it is empty or begins within the previous one.
func (a *accountScan) add(p span) {
	if n := len(a.passwords); p.from < p.to && (n == 0 || a.passwords[n-1].to <= p.from) {
		a.passwords = append(a.passwords, p)
	}
}

// misquotedPassword returns a password that starts with t, and is not a string. The statement has a syntax
// error at t, so the server runs none of it. The password ends before anything that could start a string, a
// comment or another statement.
func misquotedPassword(sql string, t *token) span {
	if t.kind == quotedName {
		return span{t.bodyStart, t.bodyStart + len(t.body)}
	}

	end := t.end
	for end < len(sql) && !isSpace(sql[end]) && strings.IndexByte(";'\"`$[\\#/-", sql[end]) < 0 {
		end++
	}
	return span{t.start, end}
}

// noteOpening determines the kind of the statement from its first tokens.
func (a *accountScan) noteOpening(d Dialect, t *token, text string) {
	switch {
	case t.kind == word && startsStatement(text): // as in IF … THEN CREATE ROLE
		a.opening = a.opening[:0]
		return
	case len(a.opening) == maxOpening:
		return
	case t.kind == literal:
		a.body, text = *t, "'"
	}
	a.opening = append(a.opening, text)

	switch {
	case len(a.opening) == 2 && isOneOf(a.opening[0], "create", "alter") &&
		isOneOf(text, "user", "role", "group"):
		a.kind = definesAccount
	case d != MySQL:
	case a.opensWith("grant"), a.opensWith("create", "or", "replace", "user"):
		a.kind = definesAccount
	case a.opensWith("set", "password", "="), a.opensWith("set", "password", "for"):
		a.kind, a.expects = assignsPassword, text == "="
	}
}

// noteMySQL determines whether a password can follow a token of a MySQL account statement.
func (a *accountScan) noteMySQL(text string) {
	switch {
	case text == "," && a.kind == assignsPassword: // between the arguments of a function
		a.kind = unsureAccount
	case text == ",":
		a.plugin, a.expects = false, false
	case text == "=":
		a.expects = a.kind == assignsPassword
	case isOneOf(text, "by", "replace", "identified"):
		a.expects, a.demands = true, isOneOf(text, "by") && isOneOf(a.last[0], "identified")
	case isOneOf(text, "with", "via", "or"):
		a.plugin, a.expects = true, false
	case isOneOf(text, "grant"): // WITH GRANT OPTION AS 'root'
		a.plugin, a.expects = false, false
	case isOneOf(text, "as", "using"):
		a.expects = a.plugin
	case isOneOf(text, "password") && a.kind == definesAccount:
		a.expects = true
	case !isOneOf(text, "password", "old_password", "("):
		a.expects = false
	}
}

// opensWith reports whether the tokens so far are exactly the given words.
func (a *accountScan) opensWith(words ...string) bool {
	return slices.EqualFunc(a.opening, words, strings.EqualFold)
}

// runsBody reports whether the statement does nothing but run or prepare its body as SQL. Other procedural
// languages have their own string syntax.
func (a *accountScan) runsBody() bool {
	if a.kind != notAccount || a.body.unterminated {
		return false
	}

	prepares := len(a.opening) == 4 && a.opensWith("prepare", a.opening[1], "from", "'")
	return prepares || a.opensWith("execute", "immediate", "'") || a.opensWith("execute", "'") ||
		a.opensWith("do", "'") || a.opensWith("do", "language", "plpgsql", "'") ||
		a.opensWith("do", "'", "language", "plpgsql")
}

// keepCommon removes whatever another reading of the same statement does not confirm.
func (a *accountScan) keepCommon(other accountScan) {
	a.passwords = slices.DeleteFunc(a.passwords, func(p span) bool {
		i, found := slices.BinarySearchFunc(other.passwords, p.from,
			func(q span, from int) int { return q.from - from })
		return !found || other.passwords[i] != p
	})

	if !other.runsBody() || other.body.start != a.body.start || other.body.end != a.body.end {
		a.kind = unsureAccount
	}
	a.endUnsure = a.endUnsure || other.endUnsure || other.end != a.end
}
