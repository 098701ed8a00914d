package access_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
)

const toolRoutes = routes + `---
kind: Route
name: tickets
hosts: [tickets.example.com]
upstreams: [{url: http://10.0.0.9:8080}]
identity_providers: [okta]
mcp: {}
allow: [{users: [okta/ana], tools: [search, get_*]}]
`

func callsTool(tool string) func(*audit.Record) {
	return func(r *audit.Record) {
		r.Route, r.Method, r.Host, r.Path = "tickets", "POST", "tickets.example.com", "/"
		r.Policies, r.Detail = []string{"tickets#0"}, map[string]string{"tool": tool}
	}
}

func TestPreviewReportsChangesToAllowedTools(t *testing.T) {
	t.Parallel()
	const more, less = "This change expands access to tickets for 1 user", "This change limits access to tickets for 1 user"
	const call = "tickets: 1 user: ana@example.com: POST tickets.example.com/ with tool "
	tools := func(list string) string { return strings.Replace(toolRoutes, ", tools: [search, get_*]", list, 1) }
	const noDrop = cedarPolicyPrefix + `forbid(principal, action, resource) when { context has tool && context.tool == "drop" };`
	plain := strings.Replace(tools(""), "mcp: {}\n", "", 1)

	for name, tc := range map[string]struct {
		before, after string
		want          []string
	}{
		"one more":         {toolRoutes, tools(", tools: [search, get_*, drop]"), []string{more, "+" + call + "drop"}},
		"one less":         {toolRoutes, tools(", tools: [get_*]"), []string{less, "-" + call + "search"}},
		"no prefix":        {toolRoutes, tools(", tools: [search, get_]"), []string{less, "-" + call + "get_(other)"}},
		"all":              {toolRoutes, tools(""), []string{more, "+" + call + "(other)"}},
		"a deny":           {toolRoutes, toolRoutes + "deny: [{tools: [get_key]}]", []string{less, "-" + call + "get_key"}},
		"a shared forbid":  {tools(""), tools("") + noDrop, []string{less, "-" + call + "drop"}},
		"a route lost mcp": {tools("") + noDrop, plain + noDrop, []string{more + ", and may affect other access", "+" + call + "drop"}},
	} {
		l := leaderWithStaff(t, tc.before)
		p, err := l.client().Preview(t.Context(), l.dryRun(t, tc.after), 0)
		if err != nil {
			t.Fatalf("%s: Preview: %v", name, err)
		}
		if d := cmp.Diff(tc.want, effects(p)); d != "" {
			t.Errorf("%s: effects mismatch (-want +got):\n%s", name, d)
		}
	}
}

func TestPreviewReplaysRequestsWithRecordedTool(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, toolRoutes)
	l.log.records = []audit.Record{l.allowed(callsTool("search")), l.allowed(callsTool("get_a")), l.allowed(callsTool("get_b"))}

	p, err := l.client().Preview(t.Context(), l.dryRun(t, strings.Replace(toolRoutes, ", get_*", "", 1)), 10)
	if err != nil || p.Requests != 3 || len(p.Losses) != 1 || p.Losses[0].Users[0].Requests != 2 {
		t.Errorf("Preview = %+v, %v; want 3 requests replayed and one loss that affects 2 of them", p, err)
	}
}

func TestExplainUsesRecordedTool(t *testing.T) {
	t.Parallel()
	l := newLeader(t, toolRoutes)
	l.log.records = []audit.Record{groupsRecord(6 * time.Hour), l.allowed(callsTool("drop"), refused("default deny"))}

	e, err := l.client().Explain(t.Context(), requestID)
	if err != nil {
		t.Fatal(err)
	}

	all, _ := json.Marshal(e)
	if e.Again.Result != access.Same || e.Request != "POST tickets.example.com/ with tool drop" ||
		e.Headline != "ana@example.com was denied access to tickets with tool drop: allowed only with tool search or get_*" ||
		!strings.Contains(string(all), `"had":"drop","met":false`) {
		t.Errorf("explanation = %s, want the same denial, attributed to the tool drop", all)
	}
}

const accountRoutes = routes + `---
kind: Route
name: orders
hosts: [orders.example.com]
upstreams: [{url: "postgres://10.0.0.7:5432"}]
identity_providers: [okta]
postgres: {accounts: {reader: a, owner: b}}
allow: [{users: [okta/ana], accounts: [r*]}]
`

func TestPreviewReportsChangesToAllowedAccounts(t *testing.T) {
	t.Parallel()
	const more, less = "This change expands access to orders for 1 user", "This change limits access to orders for 1 user"
	const login = "orders: 1 user: ana@example.com: CONNECT orders.example.com:5432 with account "

	for change, want := range map[[2]string][]string{
		{", accounts: [r*]", ""}:   {more, "+" + login + "owner"},
		{"owner: b", "replica: b"}: {more, "+" + login + "replica"},
		{"reader: a, ", ""}:        {"This change removes access to orders for 1 user", "-" + login + "reader"},
	} {
		l := leaderWithStaff(t, accountRoutes)
		p, err := l.client().Preview(t.Context(), l.dryRun(t, strings.Replace(accountRoutes, change[0], change[1], 1)), 0)
		if err != nil {
			t.Fatalf("Preview of the replacement %q: %v", change, err)
		}
		if d := cmp.Diff(want, effects(p)); d != "" {
			t.Errorf("replacement %q: effects mismatch (-want +got):\n%s", change, d)
		}
	}
}

func TestExplainPrefersAuditRecordThatNamesLoginAccount(t *testing.T) {
	t.Parallel()
	connects := func(account string) func(*audit.Record) {
		return func(r *audit.Record) {
			r.Route, r.Method, r.Host, r.Path = "orders", "CONNECT", "orders.example.com:5432", ""
			r.Policies, r.Detail = []string{"orders#0"}, map[string]string{"account": account}
		}
	}

	l := newLeader(t, accountRoutes)
	l.log.records = []audit.Record{groupsRecord(6 * time.Hour), l.allowed(connects("")), l.allowed(connects("reader")),
		l.allowed(connects(""))}

	e, err := l.client().Explain(t.Context(), requestID)
	if err != nil || e.Again.Result != access.Same || e.Request != "CONNECT orders.example.com:5432 with account reader" {
		t.Errorf("Explain = %+v, %v; want the same decision, for the connection with the account reader", e, err)
	}
}
