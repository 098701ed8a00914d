package mysql

import (
	"bytes"
	"regexp"
	"strings"

	"github.com/iapmesh/iapmesh/node/internal/gateway/sqllog"
)

// The parts of a plain statement about accounts. It has no comment and no second statement. Only its strings
// have other bytes than ASCII, since in some encodings a character can end with the byte of a backtick. So
// the database finds its strings where we do.
const (
	space   = `[ \t\r\n]`
	literal = `(?:(?:'[^']*')+|(?:"[^"]*")+)`
	name    = literal + "|`[ -_a-~]*`|[\\w$]+"
	token   = name + `|[@%,.*()]`
	end     = ` *;? *$`
)

// spaced compiles a pattern in which a space stands for any white space, and LITERAL, NAME and TOKEN for
// those above.
func spaced(pattern string) *regexp.Regexp {
	parts := strings.NewReplacer(" ", space, "LITERAL", literal, "NAME", name, "TOKEN", token)
	return regexp.MustCompile(`(?i)` + parts.Replace(pattern))
}

var (
	accountStatement = spaced(`^ *(?:(?:create(?: +or +replace)?|alter) +user|grant)\b(?:TOKEN| )*` + end)
	// SET can also give a text to a variable, from which PREPARE makes a statement.
	setPassword = spaced(`^ *set +password\b(?: +for(?:NAME|[@%.()]| )+)? *= *` +
		`(?:LITERAL|(?:old_)?password *\( *LITERAL *\))(?: *replace *LITERAL)?` +
		`(?: +retain +current +password)?` + end)
	accountToken = regexp.MustCompile(token + `|=`)
)

// hidePasswords replaces those of a plain CREATE USER, ALTER USER, GRANT or SET PASSWORD, and reports whether
// there was one. A looser rule would let users hide statements in what we take for a password.
func hidePasswords(sql []byte) (string, bool) {
	if len(sql) > sqllog.MaxPiece || !accountStatement.Match(sql) && !setPassword.Match(sql) {
		return "", false
	}
	// Whether a backslash keeps a string from ending depends on sql_mode. At the last quote it does not matter.
	inner := sql[:max(bytes.LastIndexAny(sql, `'"`), 0)]
	if bytes.Contains(inner, []byte(`\'`)) || bytes.Contains(inner, []byte(`\"`)) {
		return "", false
	}
	var hidden, identified, follows bool
	return accountToken.ReplaceAllStringFunc(string(sql), func(token string) string {
		switch word := strings.ToLower(token); {
		case follows && (token[0] == '\'' || token[0] == '"'): // a string can go on in the next one
			hidden = true
			return sqllog.Hidden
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
	}), hidden
}
