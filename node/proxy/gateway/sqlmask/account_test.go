package sqlmask_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqlmask"
)

// In these texts, «…» marks what owners do not get.
var fullTexts = map[sqlmask.Dialect][]string{
	sqlmask.PostgreSQL: {
		"begin; alter role report password '«x»'; commit",
		"BEGIN; CREATE USER \"jörg\" ENCRYPTED PASSWORD '«it''s; ä»' VALID UNTIL '2030-01-01'; SELECT 'kept'",
		"/* don't */ ALTER ROLE a PASSWORD /* c */ $p$«a$$b»$p$; CREATE GROUP b PASSWORD E'«a\\\\»' -- c",
		"SELECT 1; ALTER ROLE a PASSWORD U&'«x»' UESCAPE '!'; ALTER ROLE b PASSWORD '«x»'\n'«y»'",
		"CREATE USER MAPPING FOR a SERVER s OPTIONS (user 'a', password '«x»', host 'kept')",
		`ALTER ROLE a PASSWORD '«x»'; SELECT E'O\'Brien', 'a\'`,
		`SELECT E'O\'Brien'; ALTER ROLE a PASSWORD E'«it\'s»'`,
		"SELECT 1; ALTER USER a PASWORD '«x»",
		"DO $$ BEGIN IF true THEN CREATE ROLE a PASSWORD '«x»'; END IF; PERFORM 'kept'; END $$",
		"DO 'BEGIN PERFORM ''a''; ALTER ROLE a PASSWORD ''«it''''s»''; END' LANGUAGE plpgsql",
		"DO $$ BEGIN EXECUTE 'ALTER ROLE a PASSWORD ''«x»'''; END $$",

		// Quoting mistakes
		`ALTER ROLE a PASSWORD "«x y»"; ALTER ROLE b WITH PASSWORD «Pa$$w0rd!» LOGIN; ALTER ROLE c PASSWORD = '«x»'`,

		// Other syntax errors
		"ALTER ROLE a WITH '«x»'",
		"ALTER ROLE admin '«x»'",
		"BEGIN; GRANT ALL ON t TO a IDENTIFIED BY '«x»'; SELECT 'kept'",
		"CREATE USER a IDENTIFIED '«x»'",
		"BEGIN; CREATE USER 'a' PASS '«x»' VALID UNTIL '2030'\n'-01-01' '«y»'; SELECT 'kept'",
		"ALTER USER a PASSWORD('«x»'); ALTER USER a PASSWORD TO '«x»'; ALTER USER a SET PASSWORD '«x»'",
		"ALTER USER a PASSWORD '«x»' || '«y»'; ALTER USER a WITH LOGIN E'«x»'; ALTER USER a IDENTIFED BY «x»",
		"DO $$ BEGIN CREATE ROLE a LOGIN '«x»'; END $$",

		// Other strings of account statements, and statements that only resemble them
		"ALTER ROLE a PASSWORD '«x»'; ALTER ROLE a SET search_path = 'b', 'c'; ALTER ROLE a SET TIME ZONE 'UTC'",
		"ALTER ROLE a PASSWORD '«x»'; ALTER TABLE loop ALTER role TYPE text USING run('DROP TABLE t')",

		// Not an account's password, or not under every reading
		`ALTER ROLE password "superuser"; ALTER ROLE a PASSWORD NULL; CREATE ROLE a IN ROLE password SUPERUSER;` +
			`ALTER ROLE a SET password = 'kept'`,
		"UPDATE users SET password = 'kept'; ALTER ROLE a SET app.password TO 'kept'",
		`ALTER ROLE a PASSWORD 'x\'; DROP TABLE t; --'; SELECT 1`,
		`SELECT 'a\'; ALTER ROLE a PASSWORD '; DROP TABLE t; --'`,
		"DO $$ 1 #; ALTER ROLE a PASSWORD '\nerase() #' $$ LANGUAGE plpython3u",
		`DO E'BEGIN ALTER ROLE a PASSWORD ''\x27; DROP TABLE t; PERFORM \x27''; END'`,
	},
	sqlmask.MySQL: {
		"START TRANSACTION; ALTER USER 'a'@'%' IDENTIFIED BY '«x»' REPLACE \"«y»\" COMMENT 'kept'; COMMIT",
		"# don't\nCREATE OR REPLACE USER jörg IDENTIFIED BY _utf8mb4'«x»' '«y»', 'b' IDENTIFED BY '«C:\\\\»'",
		"CREATE USER a IDENTIFIED WITH 'caching_sha2_password' AS 0x«2441»; DO 'kept'",
		"DO 1; ALTER USER a IDENTIFIED VIA ed25519 USING PASSWORD('«x»') OR 'pam' USING '«y»'",
		"GRANT ALL ON TABLE \"password\" TO 'eve' IDENTIFIED BY PASSWORD '«*AB»' WITH GRANT OPTION AS 'root'; DO 1",
		"DO 1; SET PASSWORD FOR 'a'@'b' = PASSWORD('«x»'); SET PASSWORD = '«y»', @s = 'DROP TABLE t'",
		"/*!40101 SET NAMES 'utf8' */; CREATE USER /*!50706 IF NOT EXISTS */ a IDENTIFIED BY '«x»'",
		`INSERT INTO t VALUES ('a\'b\'c'); ALTER USER a IDENTIFIED BY '«x»'; DO 'O\'Brien'`,
		"PREPARE s FROM 'ALTER USER a IDENTIFIED BY ''«x»'''; EXECUTE IMMEDIATE \"SET PASSWORD = '«y»'\"",
		"BEGIN NOT ATOMIC CREATE USER a IDENTIFIED BY '«x»'; END",
		"INSERT INTO t VALUES " + strings.Repeat("('a'),", 50_000) + "('b'); SET PASSWORD = '«x»'",
		"SET STATEMENT a = 0, b = 1 FOR CREATE USER a IDENTIFIED VIA ed25519 USING PASSWORD('«x»'); DO 'kept'",
		"SET autocommit = 1, PASSWORD FOR a = PASSWORD('«x»'), @s = 'kept', PASSWORD = '«y»'",
		"CREATE PROCEDURE p() ALTER USER a IDENTIFIED BY '«x»'; DO 'kept'",

		// Quoting mistakes
		"ALTER USER a IDENTIFIED BY «x!1» ACCOUNT LOCK; ALTER USER a IDENTIFIED BY `«x y»`;" +
			"ALTER USER a IDENTIFIED BY «‘x’»; ALTER USER a PASSWORD '«x»'; ALTER USER a IDENTIFIED '«x»'",

		// Other syntax errors
		"ALTER USER a PASSWORD '«x»'",
		"ALTER USER a IDENTIFED BY '«x»'",
		"ALTER USER 'a'@'%' '«x»'",
		"ALTER USER a WITH '«x»'",
		"SET PASSWORD '«x»'",
		"SET PASSWORD FOR 'a'@'%' TO '«x»'",
		"BEGIN; ALTER USER a SET PASSWORD = '«x»'; CREATE USER a IDENTIFIED AS '«x»'; DO 'kept'",
		"CREATE USER a IDENTIFIED BY = '«x»'; CREATE USER a IDENTIFIED WITH p '«x»'; CREATE USER a PASS '«x»'",
		"GRANT ALL ON *.* TO 'a' '«x»'; GRANT ALL ON *.* 'a'@'%' IDENTIFIED BY '«x»'",
		"SET PASSWORD = CONCAT('«x»', '«y»'), @s = 'kept'; SET PASSWORD TO RANDOM REPLACE '«x»'",
		"CRATE USER a IDENTIFED BY '«x»'; ALTER USER a IDENTIFED BY «x»",

		// Other strings of account statements, and statements that only resemble them
		"CREATE USER IF NOT EXISTS 'a'@'h' IDENTIFIED WITH 'p' BY '«x»', 'b' DEFAULT ROLE 'r', 's' REQUIRE " +
			"SUBJECT 's' AND ISSUER 'i' CIPHER 'c' WITH MAX_USER_CONNECTIONS 0x10 ATTRIBUTE '{}'; DO 1",
		"SET PASSWORD = '«x»'; GRANT 'r', 's' TO 'a', 'b' AS 'c' WITH ROLE ALL EXCEPT 'd'; " +
			`GRANT SELECT (identified, "c") ON "d"."t" TO 'a'; GRANT PROXY ON 'a' TO 'b'; ` +
			"CREATE ROLE 'r' WITH ADMIN 'a'",
		"SET PASSWORD = '«x»'; SET DEFAULT ROLE r, password TO 'eve'",
		"CLONE INSTANCE FROM 'a'@'h':3306 IDENTIFIED BY '«x»' DATA DIRECTORY = '/kept'",
		"SET PASSWORD = '«x»'; UPDATE t begin SET password = run('kept') WHERE a = 'kept'",
		"BEGIN NOT ATOMIC SET PASSWORD FOR a@b = '«x»'; IF 1 THEN SET PASSWORD = PASSWORD('«y»'); END IF; END",
		"SET PASSWORD = '«x»'; CREATE USER a /*!50000 , */ /*!99999 b */ 'eve'",

		// Not an account's password, or not under every reading
		"SET @a = IF(1, password = 'kept', 2); SET STATEMENT a = 1 FOR UPDATE t SET a = 1, password = 'kept'",
		"LOAD XML INFILE 'f' INTO TABLE t ROWS IDENTIFIED BY '<kept>'; CREATE USER a IDENTIFIED BY RANDOM PASSWORD",
		"SET @password = 'DROP TABLE t'; SET passwd = 'kept'; UPDATE t SET password = 'kept'",
		"CHANGE MASTER TO MASTER_PASSWORD = 'kept'",
		`ALTER USER a IDENTIFIED BY 'it\'s'; DO 1`,
		"DO 1; SET PASSWORD = '\xbf\\'; DROP TABLE t; -- '",
		"SET /*!99999 PASSWORD FOR */ /*!1 @ */ PASSWORD = 'DROP TABLE t'; DO 1",

		// A server that skips only the first comment runs the DROP.
		"DO 1 /*!99999 ' */ /*!50000 + ' */ */ ; ALTER USER a IDENTIFIED BY ' */; DROP TABLE t; -- '",
		// The DROP runs if the first statement has backslash escapes, and the later ones do not.
		`SET @a = '\'', sql_mode = 'NO_BACKSLASH_ESCAPES'; DO '\'; SET PASSWORD = '; DROP TABLE t; -- '`,
		// Long texts are masked under two readings only, but the DROP runs under a third.
		"DO " + strings.Repeat("1,", 140_000) + "1 [a; SET PASSWORD = ']; DROP TABLE t; -- '",
	},
}

func TestFullTextLacksOnlyUnambiguousAccountPasswords(t *testing.T) {
	t.Parallel()
	tail := func(text string) string { return text[max(len(text)-200, 0):] }

	for d, texts := range fullTexts {
		for _, marked := range texts {
			sent, want := expand(marked)
			got := mask(d, sent)

			stored := got.Full
			if !got.Masked() {
				stored = got.SQL
			}
			if stored != want {
				t.Errorf("Mask(%q): owners get\n%q, want\n%q", tail(sent), tail(stored), tail(want))
			}
		}
	}
}
