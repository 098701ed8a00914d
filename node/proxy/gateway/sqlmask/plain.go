package sqlmask

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// A plain statement is a single account statement without comments, such as ALTER USER a IDENTIFIED BY 'x',
// in which every server agrees with the patterns below on where each string starts and ends. Its password is
// never stored. A looser definition would let users hide statements inside what we treat as a password.

// maxPlain is the maximum size of a plain statement, in bytes.
const maxPlain = 7 << 10

const (
	space        = `[ \t\r\n]`
	statementEnd = ` *;? *$`

	// For MySQL, non-ASCII bytes are allowed only in strings, because in some character sets the last byte of a
	// character can be a backtick.
	mysqlLiteral = `(?:(?:'[^']*')+|(?:"[^"]*")+)`
	mysqlName    = mysqlLiteral + "|`[ -_a-~]*`|[\\w$]+"
	mysqlToken   = mysqlName + `|[@%,.*()]`

	// In PostgreSQL, a plain statement has no dollar sign and no parenthesis.
	postgresToken = `[eE]?(?:'[^']*')+|"[^"]*"|[\w\x{80}-\x{10ffff}]+|,|-\d`
)

// spaced compiles a pattern in which a space matches any white space, and LITERAL, NAME and TOKEN expand to
// the corresponding MySQL patterns.
func spaced(pattern string) *lazy.Regexp {
	parts := strings.NewReplacer(" ", space, "LITERAL", mysqlLiteral, "NAME", mysqlName, "TOKEN", mysqlToken)
	return lazy.MustCompile(`(?i)` + parts.Replace(pattern))
}

var (
	accountStatement = spaced(`^ *(?:(?:create(?: +or +replace)?|alter) +user|grant)\b(?:TOKEN| )*` +
		statementEnd)
	// setPassword is strict because SET can also assign a string to a variable, which PREPARE can turn into a
	// statement.
	setPassword = spaced(`^ *set +password\b(?: +for(?:NAME|[@%.()]| )+)? *= *` +
		`(?:LITERAL|(?:old_)?password *\( *LITERAL *\))(?: *replace *LITERAL)?` +
		`(?: +retain +current +password)?` + statementEnd)
	accountToken = lazy.MustCompile(mysqlToken + `|=`)

	roleStatement = spaced(`^ *(?:create|alter) +(?:role|user)\b(?:` + postgresToken + `| )*` + statementEnd)
	roleToken     = lazy.MustCompile(postgresToken)
)

// hidePlain replaces the passwords in a plain statement, and reports whether it replaced any.
func hidePlain(d Dialect, sql string) (string, bool) {
	start := trimSpace(sql)
	mayMatch := hasPrefixFold(start, "create") || hasPrefixFold(start, "alter") ||
		hasPrefixFold(start, "grant") || hasPrefixFold(start, "set")

	switch {
	case len(sql) > maxPlain, !mayMatch: // the patterns are slow to fail
		return sql, false
	case d == PostgreSQL:
		return hidePlainPostgres(sql)
	}
	return hidePlainMySQL(sql)
}

// hidePlainMySQL handles CREATE USER, ALTER USER, GRANT and SET PASSWORD.
func hidePlainMySQL(sql string) (string, bool) {
	if !accountStatement.MatchString(sql) && !setPassword.MatchString(sql) {
		return sql, false
	}

	// Give up if a backslash precedes a quote, because sql_mode determines whether it escapes the quote. The
	// last quote is exempt, because there it makes no difference.
	inner := sql[:max(strings.LastIndexAny(sql, `'"`), 0)]
	if strings.Contains(inner, `\'`) || strings.Contains(inner, `\"`) {
		return sql, false
	}

	var removed, identified, follows bool
	sql = accountToken.ReplaceAllStringFunc(sql, func(token string) string {
		switch word := strings.ToLower(token); {
		case follows && (token[0] == '\'' || token[0] == '"'): // adjacent strings are concatenated
			removed = true
			return hidden
		case word == "identified", word == "=":
			identified, follows = true, word == "="
		case word == ",":
			identified, follows = false, false
		case word == "by", word == "as", word == "using", word == "replace":
			follows = identified
		case word != "password" && word != "old_password" && word != "(":
			follows = false
		}
		return token
	})
	return sql, removed
}

// hidePlainPostgres handles CREATE ROLE, ALTER ROLE, CREATE USER and ALTER USER.
func hidePlainPostgres(sql string) (string, bool) {
	if !roleStatement.MatchString(sql) {
		return sql, false
	}

	// Give up if the text contains \', because settings and the encoding determine whether that ends a string.
	// The last quote is exempt, because there it makes no difference.
	inner := sql[:max(strings.LastIndexByte(sql, '\''), 0)]
	if strings.Contains(inner, `\'`) || strings.Contains(inner, wideBackslash+"'") {
		return sql, false
	}

	var removed, follows bool
	sql = roleToken.ReplaceAllStringFunc(sql, func(token string) string {
		if follows && strings.HasSuffix(token, "'") { // a string can continue on the next line
			removed = true
			return hidden
		}
		follows = strings.EqualFold(token, "password")
		return token
	})
	return sql, removed
}
