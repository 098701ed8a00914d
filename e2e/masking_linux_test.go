package e2e_test

import (
	"strings"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// masksPassword runs a script whose statement contains the comment "ticket 42" and the password top-secret.
// It checks that the audit log masks the password, while the session recording keeps it.
func (s *databaseStory) masksPassword(u *databaseUser, script string) {
	s.t.Helper()
	u.prints(script, "")
	id := u.hasRecorded(`event=statement masked=true .*sql=/\* ticket 42 \*/ ALTER USER eve .* '\*+'`)

	found := s.mesh.Run("audit", "query", "--kind", "event", "--route", "orders", "top-secret", "-o", "json")
	if strings.Contains(found, "record") {
		s.t.Errorf("an audit search for the password returned %s, want no records", found)
	}

	harness.Says(&s.mesh.CommandLine, false, "'top-secret'", "audit", "recording", id, "--text")
	s.mesh.ConsoleFinds("q=ticket+42&answer=event", "with masked literals")
}
