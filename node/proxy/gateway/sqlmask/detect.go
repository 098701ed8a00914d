package sqlmask

import "strings"

// maxNesting is the maximum depth to which SQL inside literals and comments is examined. Deeper literals are
// masked entirely.
const maxNesting = 3

// hasPassword reports whether sql contains a password under any of the readings.
func hasPassword(sql string, readings []reading) bool {
	for i, r := range readings {
		// Users can mistype a statement, so scan the whole text under the default reading. Under other readings,
		// stop at a syntax error: such a reading mistakes data for code and would find passwords in ordinary
		// text.
		text := sql
		if i > 0 {
			text = sql[:r.validEnd(sql)]
		}

		if r.findsPassword(text, 0) {
			return true
		}
	}
	return false
}

// findsPassword reports whether sql contains a password, including inside its literals and comments.
func (r reading) findsPassword(sql string, depth int) bool {
	s := newScanner(r, sql)
	for {
		t, role := s.scan()
		switch {
		case t.kind == endOfText:
			// The password may be appended at run time: CONCAT('ALTER USER a IDENTIFIED BY ', QUOTE('x'))
			return depth > 0 && s.expects && isLetter(s.last[0]) && isSpace(sql[len(sql)-1])
		case role == asPassword && (t.body != "" && t.body != stars || t.unterminated):
			return true
		case depth > 0 && s.account && s.expects && s.comesNext("?%"): // format('… PASSWORD %L', 'x')
			return true
		case (t.kind == literal || t.kind == comment || t.unterminated) && r.holdsPassword(&t, role, depth):
			return true
		}
	}
}

// holdsPassword reports whether a literal or comment contains a connection string or SQL with a password, or
// whether a comment states a password in prose.
func (r reading) holdsPassword(t *token, role role, depth int) bool {
	if !hasHint(t.body) {
		return false
	}

	r.budget.spend(len(t.body) / 2)
	switch {
	case r.budget.isExhausted():
		return true
	case role != asSQL && hasConnectionPassword(t.body), t.kind == comment && statesPassword(t.body):
		return true
	case depth == maxNesting:
		hasWord := containsFold(t.body, "password") || containsFold(t.body, "identified")
		return hasWord && strings.ContainsAny(t.body, `'"$`)
	// Trim the comment, because nothing is appended to it at run time and ##### is only decoration.
	case t.kind == comment:
		return r.findsPassword(strings.Trim(t.body, "#- \t\r\n"), depth+1)
	}
	return r.findsPassword(t.decoded(), depth+1)
}

// hasConnectionPassword reports whether text contains a pattern such as password=x, Pwd=x or
// scheme://user:x@host.
func hasConnectionPassword(text string) bool {
	for i := range len(text) {
		if text[i] == ':' && startsCredentials(text[i:]) {
			return true
		}
		if text[i] != '=' {
			continue
		}

		key := strings.TrimRight(text[:i], " \t")
		if hasSuffixFold(key, "password") || hasSuffixFold(key, "passwd") || hasSuffixFold(key, "pwd") {
			return true
		}
	}
	return false
}

// startsCredentials reports whether text starts with the pattern ://user:password@.
func startsCredentials(text string) bool {
	const window = 512

	rest, isURL := strings.CutPrefix(text[:min(len(text), window)], "://")
	colon := strings.IndexAny(rest, ":/ \t\r\n'")
	if !isURL || colon < 0 || rest[colon] != ':' {
		return false
	}

	password, _, hasHost := strings.Cut(rest[colon+1:], "@")
	afterPort := strings.TrimLeft(password, "0123456789")
	isPort := len(afterPort) < len(password) && afterPort != "" && strings.IndexByte("/'\"", afterPort[0]) >= 0
	return hasHost && !isPort && !strings.ContainsAny(password, " \t\r\n")
}
