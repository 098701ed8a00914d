package sqlmask_test

import (
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqlmask"
)

func mask(d sqlmask.Dialect, sql string) sqlmask.Text { return new(sqlmask.Session).Mask(d, sql) }

// expand takes a text in which «…» marks the masked parts. It returns the text as it is sent, and as it is
// shown to viewers.
func expand(marked string) (sent, shown string) {
	for {
		before, rest, found := strings.Cut(marked, "«")
		sent, shown = sent+before, shown+before
		if !found {
			return sent, shown
		}

		var secret string
		secret, marked, _ = strings.Cut(rest, "»")
		sent, shown = sent+secret, shown+"********"
	}
}

// lacksOnlyMaskedParts reports whether full differs from the marked text only within its masked parts.
func lacksOnlyMaskedParts(full, marked string) bool {
	pattern := strings.NewReplacer("«", `(?:\*{8}.*|`, "»", ")").Replace(regexp.QuoteMeta(asUTF8(marked)))
	return regexp.MustCompile("^" + pattern + "$").MatchString(asUTF8(full))
}

func asUTF8(text string) string { return strings.ToValidUTF8(text, "?") }

var maskedTexts = map[sqlmask.Dialect][]string{
	sqlmask.MySQL: {
		// Comments
		"-- for ticket 42\nCREATE USER 'a'@'%' IDENTIFIED BY '«x»'",
		"# don't forget\nALTER USER a IDENTIFIED /* c */ BY /* d */ '«x»' -- was '«old»'",
		"/*!80000 CREATE USER a IDENTIFIED BY '«x»' */",
		"CREATE USER a /*M!100100 IDENTIFIED VIA ed25519 USING PASSWORD('«x»') */",
		"ALTER USER u1 /*« old password: y »*/ IDENTIFIED BY '«x»'",
		"SELECT 1 --« ALTER USER a IDENTIFIED BY 'x'»\n",

		// Several statements
		"ALTER USER a IDENTIFIED BY '«x»'; FLUSH PRIVILEGES",
		"GRANT ALL ON *.* TO 'eve'@'%' IDENTIFIED BY '«x»' WITH GRANT OPTION; DELETE FROM t WHERE a = '«b»'",
		"SET PASSWORD FOR 'a'@'b' = PASSWORD('«x»'); DROP TABLE \"orders\"",
		"ALTER USER a IDENTIFIED BY '«new»' REPLACE '«old»'; SELECT 1",

		// Escapes, character sets and names
		`CREATE USER a IDENTIFIED BY '«pa\"ss»'`,
		`CREATE USER a IDENTIFIED BY '«it\'s»' REQUIRE SSL; FLUSH PRIVILEGES`,
		`CREATE USER a IDENTIFIED BY '«a\'b#c»'`,
		`CREATE USER a IDENTIFIED BY '«C:\»'; FLUSH PRIVILEGES`,
		"CREATE USER `jörg` IDENTIFIED BY '«x»'",
		"CREATE USER jörg IDENTIFIED BY _utf8mb4'«x»' \"«y»\"",
		"CREATE USER a IDENTIFIED BY '«\x95\x5c»', b IDENTIFIED BY '«y\x95\x5c»'",
		"CREATE USER a IDENTIFIED WITH caching_sha2_password AS 0x«24412430»; SELECT 1",

		// Typos
		"CREATE USER a IDENTIFED BY '«x»'",
		"CREATE USER a INDENTIFIED BY '«x»'",
		"CREATE /* c */ USER a INDENTIFIED BY '«x»'",
		"CRATE USER a IDENTIFIED BY '«x»'",
		"CRATE USER a IDENTIFED /* c */ BY '«x»'",
		"CREATE USER a IDENTIFIED WITH '«x»'",
		"SET PASWORD = '«x»'",
		"SET PASSWORD = «x»",
		"CREATE USER a IDENTIFIED BY «x»",
		"CREATE USER a IDENTIFIED BY «‘x»; SELECT 1",
		"CREATE USER a IDENTIFIED BY '«it's mine'»",
		"CREATE USER a IDENTIFIED BY '«x»",

		// Other statements with passwords
		"CHANGE MASTER TO MASTER_HOST='«h»', MASTER_PASSWORD='«x»', MASTER_PORT=3306",
		"CHANGE REPLICATION SOURCE TO SOURCE_PASSWORD = '«x»'",
		"START REPLICA USER='«a»' PASSWORD='«x»'",
		"CREATE SERVER s FOREIGN DATA WRAPPER mysql OPTIONS (USER '«a»', PASSWORD '«x»')",
		"CLONE INSTANCE FROM '«a»'@'«h»':3306 IDENTIFIED BY '«x»'",
		"SELECT PASSWORD('«x»'), OLD_PASSWORD('«y»')",
		"UPDATE mysql.user SET authentication_string = '«*AB»'",
		"INSERT INTO mysql.user (User, `Password`) VALUES ('«a»', '«*AB»')",
		"CREATE TABLE t (a INT) ENGINE=FEDERATED CONNECTION='«mysql://a:x@h/d/t»'",
		`CREATE TABLE t (a INT) ENGINE=SPIDER COMMENT='«user "a", password "x"»'`,
		"SET GLOBAL wsrep_sst_auth = '«a:x»'",

		// SQL within literals
		"PREPARE s FROM 'ALTER USER a IDENTIFIED BY ''«x»'''",
		`EXECUTE IMMEDIATE "ALTER USER a IDENTIFIED BY '«x»'"`,
		"EXECUTE IMMEDIATE 'ALTER USER a IDENTIFIED BY ?' USING '«x»'",
		"SET @s = CONCAT('ALTER USER a IDENTIFIED BY ', QUOTE('«x»'))",
		"SET @password = '«x»'",
		"SET PASSWORD = '«x»'; EXECUTE IMMEDIATE 'CALL erase(1)'",
		"SET PASSWORD = '«x»', @s = 'DROP TABLE orders'",
		"SET PASSWORD = '«DROP TABLE x»'; SELECT 1",
	},
	sqlmask.PostgreSQL: {
		"/* a /* nested */ don't */ ALTER ROLE a PASSWORD '«x»' -- c",
		"ALTER ROLE a /*« the password was swordfish »*/ PASSWORD '«x»'",
		"BEGIN; CREATE ROLE \"jörg\" LOGIN PASSWORD '«x»'; DROP TABLE \"t\"; COMMIT",
		"ALTER ROLE a PASSWORD $$«it's»$$",
		"ALTER ROLE a PASSWORD $p$«a$$b»$p$ VALID UNTIL 'infinity'",
		`ALTER ROLE a PASSWORD E'«it\'s»' SUPERUSER`,
		"ALTER ROLE a PASSWORD E'«a»'\n'«b\\'c»' SUPERUSER",
		"ALTER ROLE a PASSWORD U&'«x»'",
		`ALTER ROLE a PASSWORD "«x»"`,
		"ALTER ROLE a PASSWORD «x»",
		"ALTER USER a WITH PASWORD '«x»'",
		"CREATE USER a IDENTIFIED BY '«x»'",
		"CREATE USER MAPPING FOR a SERVER s OPTIONS (user 'a', password '«x»')",
		"ALTER USER MAPPING FOR a SERVER s OPTIONS (SET password '«x»')",
		"CREATE SUBSCRIPTION s CONNECTION '«host=h password=x»' PUBLICATION p",
		"ALTER SYSTEM SET primary_conninfo = '«postgres://a:x@h/d»'",
		"SELECT dblink_connect($$«host=h password = 'x y'»$$)",
		"ALTER ROLE a SET app.password TO '«x»'",
		"UPDATE pg_authid SET rolpassword = '«md5ab»'",
		"COPY t FROM PROGRAM '«PGPASSWORD=x psql»'",
		"DO $$ BEGIN CREATE ROLE a PASSWORD '«x»'; DROP TABLE t; END $$",
		"DO 'BEGIN ALTER ROLE a PASSWORD ''«x»''; DROP TABLE t; END'",
		"DO $$ DECLARE p text := '«x»'; BEGIN EXECUTE format('ALTER ROLE a PASSWORD %L SUPERUSER', p); END $$",
		"DO $$ BEGIN EXECUTE 'ALTER ROLE ' || r || '« PASSWORD »' || quote_literal('«x»'); END $$",
		"CREATE FUNCTION f() RETURNS void AS $$ ALTER ROLE a PASSWORD '«x»' $$ LANGUAGE sql",
		"DO $a$ DO $b$ DO $c$ DO $d$« ALTER ROLE a PASSWORD 'x' »$d$ $c$ $b$ $a$",
		"ALTER ROLE a PASSWORD '«x»'; COPY t TO PROGRAM 'rm -r /srv'",
	},
}

func TestLiteralsAreMasked(t *testing.T) {
	t.Parallel()
	for d, texts := range maskedTexts {
		for _, marked := range texts {
			sent, shown := expand(marked)
			got := mask(d, sent)
			if got.SQL != shown || !got.Private || !lacksOnlyMaskedParts(got.Full, marked) {
				t.Errorf("Mask(%q):\n got %#v\nwant SQL %q, with the full text kept as private", sent, got, shown)
			}
		}
	}
}

var ordinaryTexts = map[sqlmask.Dialect][]string{
	sqlmask.MySQL: {
		"SELECT c FROM sbtest1 WHERE id = 42",
		"SELECT password FROM user WHERE name = 'ana'",
		"DELETE FROM orders WHERE state = 'paid' /* password */",
		"UPDATE users SET password = ?, name = 'ana'",
		`INSERT INTO notes VALUES ('forgot password', 'it\'s identified by the role', 'http://h:80/a@b')`,
		"CREATE TABLE u (password VARCHAR(20) DEFAULT 'none' COMMENT 'a')",
		"GRANT SELECT ON shop.* TO 'a'@'%', 'b' AS 'root'",
		"ALTER USER 'a'@'%' PASSWORD EXPIRE",
		"CREATE USER 'a' IDENTIFIED BY RANDOM PASSWORD",
		"ALTER USER a IDENTIFIED BY ?",
		"##### user password #####\nSELECT 'Set password', '#### reset a user password', 'a'",
		"BEGIN NOT ATOMIC DECLARE passwd INT; SET passwd = a + erase(); END",
		"SELECT 1 AS identified ORDER BY 'x'",
		"EXECUTE IMMEDIATE 'DROP TABLE password'",
	},
	sqlmask.PostgreSQL: {
		"SELECT * FROM users WHERE password = $1 AND name = 'ana'",
		"ALTER ROLE password SUPERUSER",
		"SELECT a OR replace role, (SELECT password b), erase() FROM t",
		"CREATE ROLE a IN ROLE password SUPERUSER",
		"ALTER ROLE a PASSWORD NULL VALID UNTIL 'infinity'",
		"ALTER ROLE a SET search_path = 'shop', 'public'",
		"ALTER TABLE t ALTER role TYPE text, DROP password CASCADE",
		"DO $$ BEGIN DELETE FROM t WHERE a = 'b'; END $$ -- password",
	},
}

func TestOrdinaryTextIsUnchanged(t *testing.T) {
	t.Parallel()
	for d, texts := range ordinaryTexts {
		for _, sql := range texts {
			got := mask(d, sql)
			if got != (sqlmask.Text{SQL: sql}) {
				t.Errorf("Mask(%q) = %#v, want it unchanged", sql, got)
			}
		}
	}
}

func TestOrdinaryTextAllocatesNothing(t *testing.T) {
	for _, sql := range []string{"SELECT c FROM sbtest1 WHERE id = 42", strings.Repeat(`('it\'s', 1),`, 1000),
		"SELECT password FROM user WHERE name = 'ana'" + strings.Repeat(" ", 8<<10)} {
		var s sqlmask.Session
		allocations := testing.AllocsPerRun(10, func() { s.Mask(sqlmask.MySQL, sql) })
		if allocations > 0 {
			t.Errorf("Mask(%.50q) makes %v allocations, want 0", sql, allocations)
		}
	}
}

// For each text, there is a server version or setting that would run the DROP, so the DROP must stay
// visible.
func TestAmbiguousQuotingCannotHideStatement(t *testing.T) {
	t.Parallel()
	for d, texts := range map[sqlmask.Dialect][]string{
		sqlmask.MySQL: {
			`CREATE USER a IDENTIFIED BY 'x\'; DROP TABLE orders; SELECT \''`,
			`SET PASSWORD = 'x\'; DROP TABLE orders; -- '`,
			`SET PASSWORD = 'x\''; DROP TABLE orders; -- '`,
			`SET PASSWORD = 'x\'y'; SELECT 1 "password\"; DROP TABLE orders; -- "`,
			"CREATE USER a /* IDENTIFIED BY '*/; DROP TABLE orders; /*' */",
			"CREATE USER a # IDENTIFIED BY '\n; DROP TABLE orders; # '",
			"CREATE USER a -- IDENTIFIED BY '\n; DROP TABLE orders; -- '",
			"/*!99999 password ' */ DROP TABLE orders /* ' */",
			"/*M!999999 password ' */ DROP TABLE orders /* ' */",
			"CREATE USER `\xbf` IDENTIFIED BY '`; DROP TABLE orders; SELECT `'",
			"SET PASSWORD = '\xbf\\'; DROP TABLE orders; -- '",
			"SET PASSWORD = '\xb1\x95\\'; DROP TABLE orders; -- '",
			"SELECT 1 [password']; DROP TABLE orders; -- '",
			"/*!50000 DROP TABLE orders */ -- password: x",
			"/*M!100100 SELECT 1 password; password: BEGIN NOT ATOMIC DROP TABLE orders; END */",
			"SELECT 1 --password is 'x'; DROP TABLE orders",
			"/* password: /* x */ DROP TABLE orders",
			`SELECT 'a\' -- password: '; DROP TABLE orders`,
			"SET @password = 'DROP TABLE orders'",
			"PREPARE password FROM 'DROP TABLE orders'; SET PASSWORD = 'x'",
			"EXECUTE IMMEDIATE '-- password ''x\\nDROP TABLE orders'",
		},
		sqlmask.PostgreSQL: {
			`ALTER ROLE a PASSWORD 'x\''; DROP TABLE orders; --'`,
			`ALTER ROLE a PASSWORD 'x\'; DROP TABLE orders; --'`,
			"ALTER ROLE a PASSWORD E'\xc3\x81_' '; DROP TABLE orders; --'",
			"ALTER ROLE a PASSWORD E'\x95\\'; DROP TABLE orders; --'",
			`ALTER ROLE a VALID UNTIL 'x\' PASSWORD '; DROP TABLE orders--'`,
			"ALTER ROLE a -- PASSWORD '\r; DROP TABLE orders; --'",
			"-- password: x\rDROP TABLE orders",
			`SELECT 'a\' -- password: '; DROP TABLE orders`,
			`ALTER ROLE a /* PASSWORD ' */; DROP TABLE orders; --'`,
			`ALTER ROLE a PASSWORD $$ PASSWORD '$$; DROP TABLE orders; --'`,
			`SELECT password$a$, password 'x'; DROP TABLE orders; SELECT b$a$`,
			"DO LANGUAGE plpgsql $$ BEGIN ALTER ROLE a PASSWORD 'x\\'; DROP TABLE orders; --'\nEND $$",
		},
	} {
		for _, sql := range texts {
			got := mask(d, sql)
			if !strings.Contains(got.SQL, "DROP TABLE orders") || got.SQL != sql &&
				!strings.Contains(got.Full, "DROP TABLE orders") {
				t.Errorf("Mask(%q) = %#v, want DROP TABLE orders visible, also to owners", sql, got)
			}
		}
	}
}

// No single set of quoting rules fits this text, because it changes sql_mode halfway through.
func TestKeywordsStayVisibleInUnparsableText(t *testing.T) {
	t.Parallel()
	const sql = `SELECT 'a\'b'; SET sql_mode='NO_BACKSLASH_ESCAPES'; SET PASSWORD='secret\'; DROP TABLE t`

	got := mask(sqlmask.MySQL, sql)
	if !strings.Contains(got.SQL, "DROP TABLE") || strings.Contains(got.SQL, "secret") || got.Full != sql {
		t.Errorf("Mask = %#v, want DROP TABLE visible, the password masked and the full text kept", got)
	}
}

func TestRecognizedPasswordIsMaskedEvenInFullText(t *testing.T) {
	t.Parallel()
	for sql, want := range map[string]sqlmask.Text{
		"CREATE USER a IDENTIFIED BY 'x'": {SQL: "CREATE USER a IDENTIFIED BY '********'", Private: true},
		"CREATE USER a IDENTIFIED BY 'x', b IDENTIFIED 'y'": {Private: true,
			SQL:  "CREATE USER a IDENTIFIED BY '********', b IDENTIFIED '********'",
			Full: "CREATE USER a IDENTIFIED BY '********', b IDENTIFIED '********'"},
	} {
		got := mask(sqlmask.MySQL, sql)
		if got != want {
			t.Errorf("Mask(%q) = %#v, want %#v", sql, got, want)
		}
	}
}

func TestPrepareFromVariableIsPrivateAfterPasswordAssignment(t *testing.T) {
	t.Parallel()
	var s sqlmask.Session
	for _, step := range []struct {
		sql     string
		private bool
	}{
		{"PREPARE p FROM @s", false},
		{"SET @s = 'ALTER USER a IDENTIFED BY ''x'''", true},
		{"SELECT 1", false},
		{"PREPARE p FROM @s", true},
	} {
		got := s.Mask(sqlmask.MySQL, step.sql)
		if got.Private != step.private {
			t.Errorf("Mask(%q) = %#v, want Private = %v", step.sql, got, step.private)
		}
	}
}

func TestMaskingDoesNotLengthenLongText(t *testing.T) {
	t.Parallel()
	sql := "INSERT INTO t VALUES " + strings.Repeat("('a'),", 50_000) + `('b'); SET PASSWORD = 'it\'s secret'`

	got := mask(sqlmask.MySQL, sql)
	if len(got.SQL) > len(sql) || !strings.HasSuffix(got.SQL, "SET PASSWORD = '*'") || got.Full != sql {
		t.Errorf("masking %d bytes gave %d bytes that end in %q, want no growth and the password masked",
			len(sql), len(got.SQL), got.SQL[len(got.SQL)-40:])
	}
}

// everyReading is a comment that contains every construct that servers can parse in different ways.
const everyReading = `/* \" [ 中\ /*! */ `

func TestTextTooCostlyToAnalyzeKeepsOnlyKeywords(t *testing.T) {
	t.Parallel()
	filler := strings.Repeat("1,", 10_000)
	for sql, want := range map[string]string{
		"DO " + everyReading + filler + "1; SET PASSWORD = 'secret'; DROP/**/TABLE t": "DO * SET * DROP TABLE *",
		"SET PASSWORD = secret; DO " + everyReading + filler + "1":                    "SET * DO *",
	} {
		got := mask(sqlmask.MySQL, sql)
		if got.SQL != want || !strings.Contains(got.Full, filler) || !got.Private {
			t.Errorf("Mask(%.30q) = %.60q, want %q", sql, got.SQL, want)
		}
	}
}

func TestLargeOrdinaryTextIsUnchanged(t *testing.T) {
	t.Parallel()
	for _, row := range []string{
		`('{\"identifier\":[1,2],\"passport\":\"中\"}' /*!1 */),`,
		`(4711,'Ana O\'Brien','forgot password','2026-03-01 12:00:00'),`,
	} {
		sql := "INSERT INTO t VALUES " + strings.Repeat(row, 3000) + "(1)"
		if mask(sqlmask.MySQL, sql).Masked() {
			t.Errorf("an INSERT with rows like %s is masked, want it unchanged", row)
		}
	}
}

func BenchmarkOrdinaryText(b *testing.B) {
	for name, sql := range map[string]string{
		"short": "SELECT c FROM sbtest1 WHERE id BETWEEN 4711 AND 4810 ORDER BY c",
		"hint":  "SELECT id, name, password FROM user WHERE name = 'ana' LIMIT 1",
		"dump":  "INSERT INTO t VALUES " + strings.Repeat(`(4711,'Ana O\'Brien','2026-03-01 12:00:00'),`, 20_000),
	} {
		b.Run(name, func(b *testing.B) {
			b.SetBytes(int64(len(sql)))
			for b.Loop() {
				mask(sqlmask.MySQL, sql)
			}
		})
	}
}
