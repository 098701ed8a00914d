package sqlmask

import "strings"

// rank classifies a byte under one reading. When readings disagree about a byte, the highest rank decides
// whether it is masked. For example, in
//
//	SET PASSWORD = 'x\'; DROP TABLE t; -- y'
//
// everything after the first quote is the password by default, but with NO_BACKSLASH_ESCAPES the DROP runs.
// So x and y are masked, and the DROP is shown.
type rank uint8

const (
	rankBroken    rank = iota + 1 // masked: follows a quote in a statement with a syntax error
	rankComment                   // shown: a comment, or a keyword in text with a syntax error
	rankLiteral                   // masked
	rankCode                      // shown
	rankPassword                  // masked
	rankStructure                 // shown: a keyword, or a statement up to its first literal
)

func (r rank) isMasked() bool { return r == rankBroken || r == rankLiteral || r == rankPassword }

// ranks holds the highest rank seen so far for each byte of the SQL text.
type ranks []rank

func (all ranks) raise(from, to int, r rank) {
	for i := from; i < to; i++ {
		all[i] = max(all[i], r)
	}
}

// maskLiterals replaces the contents of literals with asterisks. It returns "" if the budget is exhausted.
func maskLiterals(sql string, readings []reading) string {
	all := make(ranks, len(sql))
	for _, r := range readings {
		r.rankText(sql, all, 0)
		if r.budget.isExhausted() {
			return ""
		}
	}

	// Use a short mask for long text, which could otherwise triple in size if it has many short literals.
	mask := stars
	if len(sql) > maxThorough {
		mask = "*"
	}

	var masked strings.Builder
	for i, r := range all {
		switch {
		case !r.isMasked():
			masked.WriteByte(sql[i])
		case i == 0 || !all[i-1].isMasked():
			masked.WriteString(mask)
		}
	}
	return masked.String()
}

// rankText raises the rank of each byte of sql to its rank under this reading.
func (r reading) rankText(sql string, all ranks, depth int) {
	valid := r.validEnd(sql)
	r.rankBrokenText(sql[valid:], all[valid:])

	// If a non-default reading ends in a syntax error, it is probably the wrong reading. Give the passwords
	// that it finds a lower rank, so that they cannot mask text that is code under another reading.
	password := rankPassword
	if valid < len(sql) && !r.isDefault() {
		password = rankLiteral
	}

	s := newScanner(r, sql[:valid])
	var h head
	for {
		from := s.at
		t, role := s.scan()

		// White space and delimiters get the rank of their token.
		shown := h.rankOf(&t, role)
		all.raise(from, t.bodyStart, shown)
		all.raise(t.bodyStart+len(t.body), t.end, shown)

		switch body := all[t.bodyStart : t.bodyStart+len(t.body)]; {
		case t.kind == endOfText:
			return
		case t.kind == comment:
			r.rankCommentBody(&t, body, depth)
		case role == asSQL && depth < maxNesting:
			r.rankNested(&t, body, depth)
		case role == asPassword, t.kind == literal && r.holdsPassword(&t, role, depth):
			body.raise(0, len(body), password)
		case role == asValue, role == asSQL:
			body.raise(0, len(body), rankLiteral)
		default:
			body.raise(0, len(body), shown)
		}
	}
}

// head tracks the start of each statement, from its first keyword to its first literal. That part is always
// shown, even if another reading would mask it. The tokens after a literal get a lower rank, because they may
// be part of a password under another reading.
type head struct{ begun, ended bool }

// rankOf returns the rank that t gets if it is not masked.
func (h *head) rankOf(t *token, role role) rank {
	switch {
	case t.kind == endOfText, t.kind == comment && t.body != "":
		return rankComment
	case t.kind == comment, t.kind == symbol && t.body == "(" && !h.begun:
		return rankCode
	// Under another reading, a quote inside this name may start a literal.
	case t.kind == quotedName && strings.ContainsAny(t.body, `'"`):
		h.ended = true
		return rankComment
	}

	keyword := t.kind == word && role == asCode && isKeyword(t.body)
	h.ended = h.ended || t.kind == literal || role == asPassword || !h.begun && !keyword
	h.begun = true

	shown := rankCode
	if keyword || !h.ended {
		shown = rankStructure
	}
	if t.kind == symbol && t.body == ";" {
		*h = head{}
	}
	return shown
}

// rankBrokenText ranks text with a syntax error. It masks everything from the first literal on, because a
// missing or extra quote can make any part a password. Keywords stay visible, because a setting changed
// earlier in the text can make the rest valid.
func (r reading) rankBrokenText(sql string, all ranks) {
	s := newScanner(r, sql)
	t, role := s.scan()
	for t.kind != endOfText && t.kind != literal && !t.unterminated && role != asPassword {
		if t.kind == comment {
			r.rankCommentBody(&t, all[t.bodyStart:t.bodyStart+len(t.body)], maxNesting)
		}
		t, role = s.scan()
	}
	all.raise(t.bodyStart, len(sql), rankBroken)
	r.budget.spend((len(sql) - t.bodyStart) / 4)

	for start := t.bodyStart; start < len(sql); start++ {
		end := start
		for end < len(sql) && !isSpace(sql[end]) && sql[end] != ';' {
			end++
		}

		if start > t.bodyStart && isKeyword(sql[start:end]) {
			all.raise(start-1, min(end+1, len(sql)), rankComment)
		}
		start = end
	}
}

// rankCommentBody masks a comment that contains a password. The statement is being masked anyway, so merely
// mentioning a password is enough. In other comments, it masks only quoted text.
func (r reading) rankCommentBody(t *token, body ranks, depth int) {
	body.raise(0, len(body), rankComment)
	r.budget.spend(len(t.body) / 4)

	_, mentions := afterPasswordWord(t.body)
	if mentions || r.holdsPassword(t, asCode, depth) {
		body.raise(0, len(body), rankLiteral)
		return
	}

	for i := range len(t.body) {
		isApostrophe := i > 0 && isLetter(t.body[i-1])
		if c := t.body[i]; (c == '\'' || c == '"') && !isApostrophe {
			body.raise(i+1, strings.LastIndexAny(t.body, `'"`), rankLiteral)
			return
		}
	}
}

// rankNested ranks a literal that the server runs as SQL, so that only the literals within it are masked.
func (r reading) rankNested(t *token, body ranks, depth int) {
	// Charge the budget by size, which also limits the memory used by the copies below.
	r.budget.spend(len(t.body) / 2)
	if r.budget.isExhausted() {
		return
	}

	sql := t.decoded()
	inner := make(ranks, len(sql))
	r.rankText(sql, inner, depth+1)

	at := 0
	for _, innerRank := range inner {
		_, size := t.decodeAt(at)
		body.raise(at, at+size, innerRank)
		at += size
	}
}
