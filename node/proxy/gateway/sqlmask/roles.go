package sqlmask

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// role is the purpose of a token, as inferred from the preceding tokens.
type role uint8

const (
	asCode     role = iota // a word, a symbol or a comment
	asName                 // a quoted name, or a literal that names an account or a table
	asValue                // any other literal
	asPassword             // a password literal, or whatever was typed in its place
	asSQL                  // a literal that the server runs, such as the body of DO
)

// scanner assigns a role to each token.
type scanner struct {
	lexer
	statement
}

// statement is the scanner's state since the last semicolon.
type statement struct {
	first, before, last string // first, second-to-last and last token; a literal is stored as '

	account    bool // CREATE USER, ALTER ROLE, GRANT, SET PASSWORD or similar
	identified bool // IDENTIFIED BY, WITH or VIA has been seen
	routine    bool // FUNCTION or PROCEDURE has been seen
	inserts    bool // the statement inserts into a password column
	expects    bool // a literal at this position is a password
	unquoted   bool // an unquoted password has started; this is a syntax error, so the rest does not run
}

func newScanner(r reading, sql string) scanner { return scanner{lexer: lexer{reading: r, sql: sql}} }

// scan returns the next token with its role.
func (s *scanner) scan() (token, role) {
	t := s.next()
	switch {
	case t.kind == endOfText, t.kind == comment:
		return t, asCode
	case t.kind == symbol && t.body == ";":
		s.statement = statement{}
		return t, asCode
	case s.isLiteralPrefix(&t):
		return t, asCode
	case s.unquoted || s.startsUnquotedPassword(&t):
		s.unquoted = true
		return t, asPassword
	}

	r, text := asCode, t.body
	switch {
	case t.kind == literal || t.unterminated:
		r, text = s.roleOfLiteral(&t), "'"
		isKey := isPasswordWord(t.body) && s.comesNext(":=") // {"password": "…"}
		s.expects = s.expects || isKey
	case t.kind == quotedName:
		r, text, s.expects = asName, "`", isPasswordWord(t.body)
		s.inserts = s.inserts || s.expects && isOneOf(s.first, "insert", "replace")
	case t.kind == symbol:
		s.noteSymbol(text)
	default:
		s.noteWord(text)
	}

	if s.first == "" {
		s.first = text
	}
	s.before, s.last = s.last, text
	return t, r
}

// comesNext reports whether the next non-space byte is one of bytes.
func (s *scanner) comesNext(bytes string) bool {
	rest := trimSpace(s.sql[s.at:])
	return rest != "" && strings.IndexByte(bytes, rest[0]) >= 0
}

// isLiteralPrefix reports whether a token belongs to the literal after it: E'…', U&'…' or _utf8mb4 '…'.
func (s *scanner) isLiteralPrefix(t *token) bool {
	switch {
	case t.kind == symbol:
		return t.body == "&" && s.follows("'")
	case t.kind != word:
		return false
	case t.body[0] == '_':
		return s.comesNext(`'"0`)
	}
	return len(t.body) == 1 && (s.follows("'") && isOneOf(t.body, "e", "n", "x", "b") || s.follows("&'"))
}

func (s *scanner) noteSymbol(text string) {
	switch {
	case text == "=" && s.account && s.dialect == MySQL: // SET PASSWORD FOR a = …
		s.expects = true
	case text == "@" && s.last == "," && isOneOf(s.first, "set"): // SET PASSWORD = '…', @a = …
		s.account, s.expects = false, false
	default:
		s.expects = s.expects && strings.Contains("=(:>", text)
	}
}

func (s *scanner) noteWord(w string) {
	switch {
	case s.startsAccountStatement(w):
		s.account = true
	case isOneOf(w, "set"): // ALTER ROLE a SET search_path = '…'
		s.account = false
	case isOneOf(w, "function", "procedure"):
		s.routine = true
	case isOneOf(w, "by") && isIdentified(s.last), isOneOf(w, "with", "via") && isOneOf(s.last, "identified"):
		s.identified = true
	}

	switch {
	case isPasswordWord(w):
		s.expects = true
		s.inserts = s.inserts || isOneOf(s.first, "insert", "replace")
	case isOneOf(w, "by"):
		s.expects = s.account || s.identified
	default: // app.password TO '…', and password = md5('…')
		s.expects = s.expects && (isOneOf(w, "to", "is") || s.last == "=" && s.comesNext("("))
	}
}

func (s *scanner) startsAccountStatement(w string) bool {
	switch {
	case isOneOf(w, "user", "role", "group"):
		return isOneOf(s.last, "create", "alter") && startsStatement(s.before) ||
			s.dialect == MySQL && isOneOf(s.first, "create") && isOneOf(s.last, "replace")
	case s.dialect != MySQL:
		return false
	case isOneOf(w, "grant"):
		return startsStatement(s.last)
	}
	return isOneOf(s.last, "set") && startsStatement(s.before) && hasPrefixFold(w, "pas") && isPasswordWord(w)
}

// startsStatement reports whether a statement can start after the given word, including inside a stored
// program.
func startsStatement(after string) bool {
	return isOneOf(after, "", "begin", "atomic", "then", "else", "loop")
}

// startsUnquotedPassword reports whether t starts a password that is unquoted or wrongly quoted, as in
// PASSWORD "x".
func (s *scanner) startsUnquotedPassword(t *token) bool {
	isPlaceholder := t.kind == symbol && strings.Contains("?%=(),", t.body)
	if !s.account || !s.expects || t.kind == literal || isPlaceholder {
		return false
	}

	if isOneOf(s.last, "by") {
		return (isIdentified(s.before) || isPasswordWord(s.before)) && !isOneOf(t.body, "password", "random")
	}
	if s.dialect == MySQL {
		// In a stored program, SET passwd = a + f() assigns to a variable.
		return s.last == "=" && t.kind == word && (s.comesNext(";") || trimSpace(s.sql[s.at:]) == "")
	}

	// A role or server can itself be named password.
	isName := isOneOf(s.before, "role", "user", "group", "admin", "to", "for", "server", "database", "exists",
		"reset", ",", ".")
	return isOneOf(s.last, "password") && !isName && !isOneOf(t.body, "null")
}

func (s *scanner) roleOfLiteral(t *token) role {
	switch {
	case s.runsLiteral():
		return asSQL
	case s.expects && s.before == "@" || s.expects && s.last == "=" && !s.account:
		// SET @password = 'DROP TABLE orders' can be followed by PREPARE.
		if s.looksLikeSQL(t.body) {
			return asSQL
		}
		return asPassword
	case s.expects:
		return asPassword
	case (s.account || s.identified) && s.isAccountDetail():
		return asName
	case s.account || s.identified: // this also covers misspelled keywords
		return asPassword
	case t.quote == '"' && isOneOf(s.last, "table", "from", "into", "update", "join", "database", "schema",
		"exists", "truncate", "call", "."):
		return asName
	case (s.looksLikeSQL(t.body) || isOneOf(s.last, "program")) && !hasConnectionPassword(t.body):
		return asSQL
	case s.inserts:
		return asPassword
	}
	return asValue
}

// runsLiteral reports whether the server executes a literal at this position as SQL.
func (s *scanner) runsLiteral() bool {
	if s.dialect == MySQL {
		return isOneOf(s.last, "immediate") && isOneOf(s.before, "execute") ||
			isOneOf(s.last, "from") && isOneOf(s.first, "prepare")
	}
	return isOneOf(s.last, "do", "execute") || isOneOf(s.last, "as") && s.routine ||
		isOneOf(s.before, "language") && isOneOf(s.first, "do")
}

// isAccountDetail reports whether a literal at this position in an account statement is known not to be
// secret.
func (s *scanner) isAccountDetail() bool {
	switch rest := trimSpace(s.sql[s.at:]); {
	case isOneOf(s.last, "with", "via"): // an authentication plugin name
		return hasPrefixFold(rest, "by") || hasPrefixFold(rest, "as") || hasPrefixFold(rest, "using")
	case isOneOf(s.last, "as"):
		return isOneOf(s.first, "grant") && !s.identified
	case strings.HasPrefix(rest, "@"):
		return true
	case isOneOf(s.last, "to") && isOneOf(s.first, "set", "alter"): // SET PASSWORD FOR a TO '…' is a mistake
		return isOneOf(s.before, "rename")
	}
	return isOneOf(s.last, "user", "role", "exists", "grant", "on", "to", "for", "except", "until", "comment",
		"attribute", "subject", "issuer", "cipher", "@", ",", ".")
}

// isIdentified reports whether w is IDENTIFIED or a typo of it, such as IDENTIFED.
func isIdentified(w string) bool { return hasPrefixFold(w, "ident") }

// isPasswordWord reports whether w is a keyword, option or column name that denotes a password or its hash.
func isPasswordWord(w string) bool {
	if hasSuffixFold(w, "password") || hasSuffixFold(w, "pwd") ||
		isOneOf(w, "authentication_string", "wsrep_sst_auth") {
		return true
	}
	if !hasSuffixFold(w, "d") {
		return false
	}

	// Match passwd and typos such as MASTER_PASWORD.
	w = w[strings.LastIndexByte(w, '_')+1:]
	return len(w) <= len("passsword") && hasPrefixFold(w, "pas") && strings.ContainsAny(w, "wW")
}

// sqlStart matches the beginnings of statements that a passphrase is unlikely to resemble.
var sqlStart = lazy.MustCompile(`(?is)^\s*(?:` +
	`(?:create|alter|drop|truncate|rename)\s+(?:or|table|database|schema|user|role|view|index|function|` +
	`procedure|trigger|event|server|system|extension)\s|insert\s+into\s|delete\s+from\s|update\s+\S+\s+set\s|` +
	`set\s+(?:password|global)\s|(?:select|revoke)\s.*\sfrom\s|grant\s.*\sto\s)`)

// looksLikeSQL reports whether a literal starts like a statement, which could be executed later.
func (s *scanner) looksLikeSQL(body string) bool {
	const window = 256

	body = trimSpace(body)
	verb := body[:max(strings.IndexAny(body[:min(len(body), len("truncate "))], " \t\r\n"), 0)]
	if !isKeyword(verb) {
		return false
	}

	body = body[:min(len(body), window)]
	s.budget.spend(len(body)) // the pattern is slow
	return sqlStart.MatchString(body)
}

// keywords is the set of words that start a statement, or that show what it does and which rows it affects.
var keywords = func() map[string]bool { // read-only
	set := map[string]bool{}
	for w := range strings.FieldsSeq(`
		abort alter analyze begin binlog call case change check checkpoint clone close cluster comment
		commit copy create deallocate declare delete desc describe discard do drop else end execute explain
		fetch flush for grant handler if import insert install kill listen load lock loop merge notify
		optimize perform prepare purge raise reassign refresh reindex release rename repair repeat replace
		reset restart return revoke rollback select set show shutdown start stop table truncate uninstall
		unlock update use vacuum values while with xa

		all and by database from identified into join not or outfile privileges role schema superuser union
		user where`) {
		set[w] = true
	}
	return set
}()

func isKeyword(w string) bool {
	var lower [len("checkpoint")]byte
	if len(w) > len(lower) {
		return false
	}

	for i := range len(w) {
		lower[i] = w[i] | 0x20
	}
	return keywords[string(lower[:len(w)])]
}
