package postgres_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

func TestLoginAuthorizesTheDatabaseThatTheServerWouldOpen(t *testing.T) {
	t.Parallel()
	longest := strings.Repeat("a", 63)
	for name, c := range map[string]struct {
		listed   string
		settings []string
		allowed  bool
	}{
		"listed":               {"orders", []string{"database", "orders"}, true},
		"not listed":           {"orders", []string{"database", "hr"}, false},
		"another case":         {"orders", []string{"database", "Orders"}, false},
		"absent":               {"orders", nil, false},
		"empty":                {"orders", []string{"database", ""}, false},
		"named after the role": {"reader", nil, true},
		"listed first":         {"orders", []string{"database", "orders", "database", "hr"}, false},
		"listed last":          {"orders", []string{"database", "hr", "database", "orders"}, true},
		"longest name":         {longest, []string{"database", longest}, true},
		"truncated":            {longest, []string{"database", longest + "b"}, false},
	} {
		run(t, name, func(h *harness) {
			h.stream.Route.Postgres.Databases = []string{c.listed}
			h.serve().user.sends(startup(0, append([]string{"user", "reader"}, c.settings...)...))

			if !c.allowed {
				h.wantFatalError("28000", gate.ErrNoDatabase.Error())
				h.wantReceived(h.db)
			} else if got := h.db.received(); !strings.Contains(got, c.listed+"\x00") || strings.Contains(got, "\x00hr\x00") {
				h.t.Errorf("the server received %q, want a login to only the database %s", got, c.listed)
			}
		})
	}
}
