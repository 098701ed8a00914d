package postgres_test

import (
	"strings"
	"testing"
)

func TestLongStatementsCountAgainstTheUsersLimit(t *testing.T) {
	t.Parallel()
	run(t, "1 MiB is left", func(h *harness) {
		others, _ := h.stream.Quota.Another() // there is only one
		others.Add(255 << 20)
		h.logsIn()
		long := query(strings.Repeat("x", 600<<10))
		for range 3 { // each is given back when the database has it
			h.user.sends(long)
			h.gets(h.db, long)
			h.db.sends(complete("SELECT 0"), ready)
		}
		others.Add(2 << 20)
		h.user.sends(query("select 1"))
		h.gets(h.db, query("select 1"))
		h.db.sends(complete("SELECT 1"), ready)
		h.user.sends(long)
		h.gets(h.db)
		h.isTold("08006", "too much of your data")
	})
}
