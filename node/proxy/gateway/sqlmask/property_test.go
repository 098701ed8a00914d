package sqlmask_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqlmask"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// script generates random valid SQL for one session, quoted as a driver would quote it. It shares no code
// with the lexer.
type script struct {
	*rand.Rand
	dialect       sqlmask.Dialect
	backslash     bool     // whether a backslash escapes in '…'
	letters       []string // non-ASCII letters of the session's character set
	isMultibyte   bool     // whether a letter's last byte can be a backslash or a backtick
	keptTokens    []string // the tokens that owners must see
	visibleTokens []string // the tokens that viewers must see
	alwaysVisible []string // the subset that is always visible: keywords, and everything before a statement's first literal
}

const marker = "MARKED"

func newScript(seed uint64) *script {
	s := &script{Rand: rand.New(rand.NewPCG(seed, 65))}
	s.dialect, s.backslash = sqlmask.Dialect(s.IntN(2)), s.IntN(2) == 0

	charsets := [][]string{{"ö", "€"}, {"\xf6"}, {"\x95\x5c", "\x83\x60", "\xb1"}, {"\xbf\x5c", "\xb1\x60"}}
	n := s.IntN(len(charsets)) // UTF-8, Latin-1, Shift JIS, GBK
	s.letters, s.isMultibyte = charsets[n], n >= 2
	return s
}

func (s *script) pick(among ...string) string { return among[s.IntN(len(among))] }

// literal returns a string literal that mixes word with characters that are hard to quote.
func (s *script) literal(word string) string {
	prefix, backslash := "", s.backslash
	if s.dialect == sqlmask.PostgreSQL && s.IntN(4) == 0 {
		prefix, backslash = "E", true
	}

	var raw, quoted string
	for range 1 + s.IntN(4) {
		piece := s.pick("'", "'", `\`, `"`, "`", ";", "#", "-- ", "/*", " ", "$$", "[", s.pick(s.letters...))
		text := s.pick(word, word, "")
		raw += text + piece

		switch {
		case piece == "'" && (!backslash || s.IntN(4) == 0):
			piece = "''"
		case backslash && strings.Contains(`'\"`, piece):
			piece = `\` + piece
		}
		quoted += text + piece
	}

	if s.dialect == sqlmask.PostgreSQL && s.IntN(4) == 0 {
		return "$q$" + raw + word + "$q$"
	}
	return prefix + "'" + quoted + s.pick(word, "") + "'"
}

func (s *script) gap() string {
	return s.pick(" ", " ", " ", "\n", " /* c */ ", " /* don't */ ", " -- it's\n", ` /* " */ `)
}

// statement returns a random statement from a template. In the templates, SECRET is a password, VALUE is
// any other literal, and NAME is a name that must stay visible.
func (s *script) statement() string {
	forms := []string{"DROP TABLE NAME", "DELETE FROM NAME WHERE a = VALUE OR NAME", "SELECT NAME ( VALUE )"}
	if s.dialect == sqlmask.MySQL {
		forms = append(forms, "CREATE USER NAME IDENTIFIED BY SECRET", "ALTER USER NAME IDENTIFED BY SECRET",
			"GRANT ALL ON NAME TO a IDENTIFIED BY SECRET", "SET PASSWORD FOR NAME = PASSWORD ( SECRET )",
			"ALTER USER NAME IDENTIFIED BY SECRET REPLACE SECRET", "CHANGE MASTER TO MASTER_PASSWORD = SECRET")
	} else {
		forms = append(forms, "CREATE ROLE NAME LOGIN PASSWORD SECRET", "ALTER USER NAME PASSWORD SECRET SUPERUSER",
			"CREATE USER MAPPING FOR NAME SERVER s OPTIONS ( password SECRET )")
	}

	text, isHead := "", true
	for part := range strings.FieldsSeq(s.pick(forms...)) {
		isSecret := part == "SECRET"
		switch part {
		case "SECRET":
			part, isHead = s.literal(marker), false
		case "VALUE":
			part, isHead = s.literal("data"), false
		case "NAME":
			part = fmt.Sprint("name", len(s.visibleTokens), s.pick("", s.pick(s.letters...)))
			fallthrough
		default:
			s.visibleTokens = append(s.visibleTokens, part)
			if isHead || part[0] >= 'A' && part[0] <= 'Z' {
				s.alwaysVisible = append(s.alwaysVisible, part)
			}
		}
		if !isSecret {
			s.keptTokens = append(s.keptTokens, part)
		}
		text += s.gap() + part
	}
	return text
}

// checkScript masks a random script. Viewers must see no password, but every executed token in order.
// Owners must get everything but the passwords.
func checkScript(t *testing.T, seed uint64) {
	t.Helper()
	s := newScript(seed)
	statements := make([]string, 1+s.IntN(3))
	for i := range statements {
		statements[i] = s.statement()
	}
	sql := strings.Join(statements, ";")

	got := mask(s.dialect, sql)
	if strings.Contains(got.SQL, marker) {
		t.Errorf("seed %d: a password is not masked:\n sent %q\nshown %q", seed, sql, got.SQL)
	}
	if got.Masked() {
		s.checkFullText(t, sql, got.Full)
	}

	// If servers disagree about where a literal ends, a token after it may be part of a password, so it may be
	// masked.
	want := s.visibleTokens
	if strings.Contains(sql, `\'`) || strings.Contains(sql, `\"`) || s.isMultibyte {
		want = s.alwaysVisible
	}

	rest := got.SQL
	for _, token := range want {
		_, after, found := strings.Cut(rest, token)
		if !found {
			t.Errorf("seed %d: token %q is missing from the masked text:\n sent %q\nshown %q", seed, token, sql, got.SQL)
			return
		}
		rest = after
	}
}

// checkFullText checks that owners get every token and every value. If the quoting is unambiguous, they must
// get no account password.
func (s *script) checkFullText(t *testing.T, sql, full string) {
	t.Helper()

	rest := full
	for _, token := range s.keptTokens {
		_, after, found := strings.Cut(rest, token)
		if !found {
			t.Errorf("token %q is missing from the full text:\nsent %q\nfull %q", token, sql, full)
			return
		}
		rest = after
	}

	ambiguous := strings.Contains(sql, `\'`) || strings.Contains(sql, `\"`) || s.isMultibyte
	if !ambiguous && !strings.Contains(sql, "MASTER") && strings.Contains(full, marker) {
		t.Errorf("a password is in the full text:\nsent %q\nfull %q", sql, full)
	}
}

func TestMaskHidesPasswordsInRandomScripts(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for seed := range uint64(3000) {
		checkScript(t, seed)
	}
}

// FuzzMask checks two properties for arbitrary input. Owners get a full text, unless it is a plain password
// statement. Both texts consist only of bytes of the input and asterisks.
func FuzzMask(f *testing.F) {
	for d, texts := range maskedTexts {
		for _, marked := range texts {
			sent, _ := expand(marked)
			f.Add(d == sqlmask.MySQL, sent)
		}
	}

	f.Fuzz(func(t *testing.T, isMySQL bool, sql string) {
		d := sqlmask.PostgreSQL
		if isMySQL {
			d = sqlmask.MySQL
		}

		// A trailing comment ensures that the text is not a plain password statement.
		sql += "/**/"
		got := mask(d, sql)
		if got.SQL != sql && (!got.Masked() || !got.Private) {
			t.Fatalf("Mask(%q) = %#v, want the full text kept as private", sql, got)
		}

		for _, text := range []string{got.SQL, got.Full} {
			rest := sql
			for _, c := range []byte(strings.ReplaceAll(text, "*", "")) {
				at := strings.IndexByte(rest, c)
				if at < 0 {
					t.Fatalf("masked text %q contains bytes that are not in the input %q", text, sql)
				}
				rest = rest[at+1:]
			}
		}
	})
}
