package usercmd

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
)

func TestApplicationsFitTerminalWithoutCuttingCommands(t *testing.T) {
	t.Parallel()
	const psql = "iapmesh connect orders.db.example.com:5432 -- psql -U reader orders"
	var servers []string
	for i := range 100 {
		servers = append(servers, fmt.Sprint("web-server-", i))
	}
	list := loginapi.Applications{
		Applications: []loginapi.Application{
			{Name: "orders-production", Access: []loginapi.Access{{Accounts: []string{"reader"}, Commands: []string{psql}}}},
			{Name: "fleet", Access: []loginapi.Access{{Accounts: []string{"deploy"}, Servers: servers,
				Commands: []string{"ssh deploy@web-server-0.ssh.example.com"}}}},
		},
		Groups: []loginapi.Group{{Name: "oncall", Description: strings.Repeat("a long text\n", 30)}},
	}

	for width, want := range map[int]string{80: "\n  " + psql + "\n", 100: "reader   " + psql + "\n"} {
		var out strings.Builder
		table := cli.NewTable(&out)
		applicationsTable{table, width}.draw(list)
		if err := table.Flush(&out); err != nil {
			t.Fatal(err)
		}

		if text := out.String(); !strings.Contains(text, want) || !strings.Contains(text, "88") {
			t.Errorf("output for %d columns lacks %q, or the number of omitted servers:\n%s", width, want, text)
		}
		for line := range strings.SplitSeq(out.String(), "\n") {
			if len(line) > width {
				t.Errorf("line %q is wider than %d columns", line, width)
			}
		}
	}
}

func TestApplicationsExplainTheServerPlaceholder(t *testing.T) {
	t.Parallel()
	for server, want := range map[string]bool{"web-*": true, "web-1": false} {
		rows := applicationsTable{Table: cli.NewTable(&strings.Builder{})}.rowsOf(&loginapi.Application{},
			loginapi.Access{Servers: []string{server}})
		if got := strings.Contains(strings.Join(rows[0].notes, "\n"), "Replace SERVER"); got != want {
			t.Errorf("server %s: notes = %q, want a note on the placeholder: %v", server, rows[0].notes, want)
		}
	}
}
