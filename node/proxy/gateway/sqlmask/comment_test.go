package sqlmask_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqlmask"
)

// commentForms lists statements with a comment whose content replaces TEXT. « and » mark the part that must
// be masked.
var commentForms = map[sqlmask.Dialect][]string{
	sqlmask.MySQL:      {"--« TEXT»", "/*« TEXT »*/ select 1", "select 3 #«TEXT»\n; DROP TABLE t"},
	sqlmask.PostgreSQL: {"--«TEXT»", "select 3 /*« TEXT »*/", "DO $$ BEGIN --« TEXT»\nDROP TABLE t; END $$"},
}

func TestPasswordInACommentIsMasked(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		"password: x", "Password:x", "DB_PASSWORD : x", "old pwd: x", `{"password": x}`, "password=x",
		"the old password was 'x'", `changed the password from a to "x"`, "don't share: the password is “x”",
		"password for ana: x", "password (old): x", "the password is: x", "password is hunter2",
		"passwd hunter2", "password reset, new password: x",
	} {
		for d, forms := range commentForms {
			for _, form := range forms {
				sent, shown := expand(strings.Replace(form, "TEXT", text, 1))
				got := mask(d, sent)
				if got != (sqlmask.Text{SQL: shown, Full: sent, Private: true}) {
					t.Errorf("masking %q = %#v, want the comment masked and the full text private", sent, got)
				}
			}
		}
	}
}

func TestCommentAboutPasswordsIsUnchanged(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		"controller: password_reset", "action:reset_password,controller:users", "name: UpdatePassword :exec",
		"action='reset_password',controller='users'", "action: reset_password controller: users",
		"the password is hashed", "change the password:", "password::text", "password reset, ticket: 123456",
		"reset the password for user123", `SELECT password FROM "users"`, "the password isn't checked",
	} {
		for d, forms := range commentForms {
			for _, form := range forms {
				sent, _ := expand(strings.Replace(form, "TEXT", text, 1))
				got := mask(d, sent)
				if got != (sqlmask.Text{SQL: sent}) {
					t.Errorf("masking %q = %#v, want it unchanged", sent, got)
				}
			}
		}
	}
}
