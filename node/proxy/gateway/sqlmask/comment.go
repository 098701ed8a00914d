package sqlmask

import "strings"

// SQL comments are prose, so the rules for SQL would miss most passwords in them. Many tools also put a query
// or controller name in a comment, and such a name must not cause the statement to be masked.

// afterPasswordWord returns the text after the first word that isPasswordWord accepts.
func afterPasswordWord(text string) (rest string, found bool) {
	for start := 0; start < len(text); start++ {
		end := start
		for end < len(text) && isWordByte(text[end]) {
			end++
		}

		if isPasswordWord(text[start:end]) {
			return text[end:], true
		}
		start = end
	}
	return "", false
}

// statesPassword reports whether an SQL comment appears to contain a password value.
func statesPassword(comment string) bool {
	const window = 128

	for {
		rest, found := afterPasswordWord(comment)
		if !found {
			return false
		}

		next := rest[:min(len(rest), window)]
		if startsWithColonValue(next) || next != "" && isSpace(next[0]) && clauseHasValue(next) {
			return true
		}
		comment = rest
	}
}

// startsWithColonValue reports whether the text after a password word is a colon and a value. It matches
// password: x and "password": x, but not password::text.
func startsWithColonValue(text string) bool {
	value, found := strings.CutPrefix(strings.TrimLeft(text, "'\"`)"), ":")
	return found && !strings.HasPrefix(value, ":") && trimSpace(value) != ""
}

// clauseHasValue reports whether the words after "password" give a value, as in "was 'x'", "is hunter2" and
// "for ana: x".
func clauseHasValue(text string) bool {
	const mostWords = 6

	count, last, takesColon := 0, "", false
	for w := range strings.FieldsSeq(text) {
		if count == 0 {
			takesColon = w[0] == '(' || isOneOf(strings.TrimSuffix(w, ":"), "", "for", "of", "is", "was", "to")
		}

		switch {
		case takesColon && strings.HasSuffix(last, ":"):
			return true
		case isOneOf(last, "", "is", "was", "to", "be", "now", "-", "->") && looksLikeValue(w):
			return true
		case count == mostWords, strings.ContainsAny(w[len(w)-1:], ",;."):
			return false
		}
		count, last = count+1, w
	}
	return false
}

// looksLikeValue reports whether w looks like a value rather than prose: it is quoted, or it contains a digit
// and is long enough.
func looksLikeValue(w string) bool {
	const shortest = 6

	return strings.IndexAny(w, "'\"`‘“") == 0 || len(w) >= shortest && strings.ContainsAny(w, "0123456789")
}
