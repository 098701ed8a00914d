package sqlmask

import (
	"slices"
	"strings"
)

// The full text of a masked statement loses the passwords of its account statements. A string is dropped only
// if every reading takes exactly these bytes for such a password, so dropping it cannot hide a statement.
//
// In an account statement, a string is a password unless it stands where the grammar has another kind of
// string. The string is then either in a password's place, or part of a syntax error that no server runs.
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
	unsureAccount               // the kind depends on a versioned comment, or on the text before the opening
)

// accountScan is what one reading finds in one statement. It is stricter than the scanner's roles, which mask
// any literal that might be a password.
type accountScan struct {
	passwords []span
	body      token // the last literal before the kind is known
	end       int
	endUnsure bool // servers may disagree about where the statement ends

	kind      accountKind
	opening   []string // the statement's first tokens; a literal is stored as '
	inner     bool     // the opening follows a word such as BEGIN
	mayUpdate bool     // SET PASSWORD could also be part of UPDATE t begin SET password = …
	grants    bool     // the statement is a GRANT
	parens    int      // the number of open parentheses
	versioned int      // the number of versioned comments

	last     [2]string // the two previous tokens, the most recent first
	previous token     // the token of last[0]
	tokens   int       // the number of tokens since the kind became known

	inValues   bool // in a part with arbitrary strings: SET x = …, OPTIONS (…), or GRANT … before TO
	identified bool // IDENTIFIED WITH or VIA has been seen
	dropped    bool // the last literal was a password
	demands    bool // anything but a literal or one of a few keywords is a syntax error at this position
}

// maxOpening exceeds the length of every opening that is recognized.
const maxOpening = 5

// readAccountStatement reads up to the next semicolon.
func readAccountStatement(s *scanner) (a accountScan) {
	for {
		wasVersioned := s.inVersioned
		t := s.next()
		text := s.sql[t.start:t.end]

		if s.inVersioned && !wasVersioned {
			a.versioned++
		}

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
		case a.kind != notAccount && s.isLiteralPrefix(&t):
		default:
			a.note(s, &t, text)
			a.last, a.previous = [2]string{text, a.last[0]}, t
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
		a.noteOpening(s, t, text)
		return
	case t.kind == literal:
		a.dropped = a.isPassword(s, t)
		if a.dropped {
			a.add(span{t.bodyStart, t.bodyStart + len(t.body)})
		}
	case a.mayUpdate && !isOneOf(text, "for", "=", "(", ")", "password", "old_password", "replace"):
		a.kind = unsureAccount
	case demanded && isOneOf(text, "=", "(", "to"):
		a.demands = true
	case demanded && !s.inVersioned && !isOneOf(text, "null", "password", "random", "?"):
		a.add(misquotedPassword(s.sql, t))
	case s.dialect == PostgreSQL:
		a.notePostgres(text)
	default:
		a.noteMySQL(text)
	}
	a.tokens++
}

// notePostgres handles a word or symbol of a PostgreSQL account statement.
func (a *accountScan) notePostgres(text string) {
	switch {
	case isOneOf(text, "set") && a.tokens > 0, text == "(" && isOneOf(a.last[0], "options"):
		a.inValues = true
	case isOneOf(text, "password"): // elsewhere, the word can be the name of a role or a setting
		a.demands = a.tokens == 1 || isOneOf(a.last[0], "with", "encrypted", "login")
	case isOneOf(text, "by"):
		a.demands = isIdentified(a.last[0])
	}
}

// noteMySQL handles a word or symbol of a MySQL account statement.
func (a *accountScan) noteMySQL(text string) {
	switch {
	case isOneOf(text, "for"):
		a.mayUpdate = false
	case isOneOf(text, "to", "by"):
		a.inValues, a.demands = false, isOneOf(text, "by") && isIdentified(a.last[0])
	case isOneOf(text, "with", "via") && isIdentified(a.last[0]):
		a.identified = true
	}
}

// isPassword reports whether t, a literal in an account statement, is a password.
func (a *accountScan) isPassword(s *scanner, t *token) bool {
	last := a.last[0]
	announced := isPasswordWord(last) || isIdentified(last) || isOneOf(last, "by", "as", "using", "replace", "(")

	switch {
	case s.dialect == PostgreSQL && a.previous.kind == literal &&
		strings.ContainsAny(s.sql[a.previous.end:t.start], "\r\n"): // the string continues on a new line
		return a.dropped
	case a.inValues:
		return isPasswordWord(last)
	case a.expectsOtherString():
		return false
	case s.dialect == MySQL && t.quote == 0, s.comesNext("@"): // a number such as 0x10, or an account's name
		return announced
	case a.versioned > 1: // no reading runs one comment and skips another, which could make the string a name
		return announced
	}
	return true
}

// expectsOtherString reports whether the grammar has a string other than a password at this position.
func (a *accountScan) expectsOtherString() bool {
	last, before := a.last[0], a.last[1]
	if last == "=" {
		return isOneOf(before, "directory") // CLONE INSTANCE … IDENTIFIED BY '…' DATA DIRECTORY = '…'
	}

	switch {
	case last == ",": // between accounts, but not between the arguments of a function
		return a.parens == 0
	case isOneOf(last, "with", "via"): // an authentication plugin
		return isIdentified(before)
	case isOneOf(last, "to"):
		return a.grants || isOneOf(before, "rename")
	case isOneOf(last, "as"): // GRANT … AS 'root'
		return a.grants && (!a.identified || isOneOf(before, "option"))
	case isOneOf(last, "admin"): // CREATE ROLE a WITH ADMIN 'b'
		return isOneOf(before, "with")
	}
	return isOneOf(last, "user", "role", "group", "exists", "for", "except", "@", "or", "until", "uescape",
		"comment", "attribute", "subject", "issuer", "cipher", "directory")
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
		a.kind = notAccount
	case a.kind == notAccount && isOneOf(text, "by") && isIdentified(a.last[0]) &&
		!isOneOf(a.last[1], "rows"): // in a stored program, but not in LOAD XML
		a.kind, a.demands = definesAccount, true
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
func (a *accountScan) noteOpening(s *scanner, t *token, text string) {
	switch {
	// A statement can start after THEN or BEGIN, but not in ALTER TABLE begin ALTER role SET DEFAULT '…'.
	case t.kind == word && startsStatement(text) && !isOneOf(a.last[0], "table", "view", "only", "exists", "."):
		a.opening, a.inner = a.opening[:0], true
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
	case s.dialect != MySQL && a.opensWith("grant"): // it has no strings, except by mistake
		a.kind = definesAccount
	case s.dialect != MySQL:
	case a.opensWith("grant"):
		a.kind, a.grants, a.inValues = definesAccount, true, true
	case a.opensWith("create", "or", "replace", "user"):
		a.kind = definesAccount
	// After a comma, the word can also name a role, as in SET DEFAULT ROLE a, password TO 'b'.
	case a.opensWith("set", "password") && a.last[0] != "," && !s.comesNext("."),
		a.opensWith("set", "password", "="), a.opensWith("set", "password", "for"):
		a.kind, a.mayUpdate = assignsPassword, a.inner && !isOneOf(text, "for")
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
