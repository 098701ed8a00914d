package auditview

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	"github.com/iapmesh/iapmesh/node/resource"
)

func TestChangeRowIsSentenceWithLinkToRecord(t *testing.T) {
	t.Parallel()
	record := &access.Record{ID: "n/1/2", Record: audit.Record{Kind: audit.KindRevocation, Time: time.Unix(0, 5),
		Detail: map[string]string{"action": "revoke.user", "value": "sso/dave", "email": "dave@example.com",
			"block": "yes", "reauthenticate": "yes", "reason": "left after 1h0m0s"}}}

	rows := &ui.Table{Columns: Columns}
	AddRow(webtest.NewRequest("/", nil, nil), rows, &Entry{Record: record})

	activity, answer := rows.Rows[0].Cells[2], rows.Rows[0].Cells[3]
	if activity.Text != "Blocked dave@example.com: left after 1h0m0s" || activity.Small != "Account sso/dave" {
		t.Errorf("activity cell = %+v, want a sentence that dave@example.com was blocked, with the account sso/dave",
			activity)
	}
	if want := "/audit/record?at=1970-01-01T00%3A00%3A00.000000005Z&id=n%2F1%2F2"; answer.SmallLink != want {
		t.Errorf("answer = %+v, want a link to %s", answer, want)
	}
}

// connection returns the audit records that the proxies write for one connection. The last of the nodes
// connects to the upstream.
func connection(schemeName, account, decision string, end audit.Record, nodes ...string) (all []access.Record) {
	add := func(node string, r audit.Record) access.Record {
		id := audit.ID{Node: node, Run: "0123456789abcdef", Seq: uint64(len(all))}
		r.Time, r.Node, r.RequestID, r.Route = time.Unix(int64(len(all)), 0), node, "request", "build"
		all = append(all, access.Record{ID: id.String(), Record: r})
		return all[len(all)-1]
	}

	first := audit.Record{Kind: audit.KindDecision, Method: "CONNECT", Host: "build:22", Decision: audit.Allow}
	for i, node := range nodes {
		if i == len(nodes)-1 {
			first.Destination = schemeName + "://10.0.0.1:22"
		}
		add(node, first)
	}

	first.Decision = decision
	if account != "" {
		add(nodes[len(nodes)-1], first.With("account", account))
	}

	for i := len(nodes) - 1; i >= 0 && end.Status != 0; i-- {
		end.Kind = audit.KindOutcome
		end.DecisionID = audit.ID{Node: nodes[i], Run: "0123456789abcdef", Seq: uint64(i)}
		add(nodes[i], end)
		end.Detail, end.Reason = nil, ""
	}
	return all
}

func TestConnectionIsOneRowWithProtocolTerms(t *testing.T) {
	t.Parallel()
	closed := audit.Record{Status: 101, DurationMS: 49_300}
	commands, cut := closed.With("commands", "3"), closed
	cut.Reason = "denied by policy"
	idle := closed
	idle.Reason = "ended by the idle timeout after 30 seconds of inactivity"

	cases := map[string][]access.Record{
		"SSH as coded, 49 s | Allowed, closed when idle": connection("ssh", "coded", audit.Allow,
			cut.With(diag.DetailCause, diag.CauseIdleTimeout), "a"),
		"SSH as idle, 49 s | Allowed, closed when idle": connection("ssh", "idle", audit.Allow, idle, "a", "b"),

		"SSH as deploy, 49 s, 3 commands | Allowed": connection("ssh", "deploy", audit.Allow, commands, "a"),
		"SSH as far, 49 s, 3 commands | Allowed":    connection("ssh", "far", audit.Allow, commands, "a", "b"),
		"SSH as open | Allowed":                     connection("ssh", "open", audit.Allow, audit.Record{}, "a"),
		"SSH as root | Account refused":             connection("ssh", "root", audit.Deny, cut, "a"),
		"SSH as cut, 49 s | Allowed, then closed":   connection("ssh", "cut", audit.Allow, cut, "a", "b"),
		"SSH as only, 49 s, 3 commands | Allowed":   connection("ssh", "only", audit.Allow, commands, "a")[1:],
		"TCP tunnel | Allowed, not connected": connection("tcp", "", "", audit.Record{Status: 502, DurationMS: 1},
			"a"),
		"MySQL as app, 49 s, 1 statement | Allowed": connection("mysql", "app", audit.Allow,
			closed.With("statements", "1"), "a"),
	}

	for _, s := range scheme.All() {
		if auditsummary.Protocol(s.Name) == "" {
			t.Errorf("%s needs a case in auditsummary.Protocol", s.Name)
		}
		cases[auditsummary.Protocol(s.Name)+", 49 s | Allowed"] = connection(s.Name, "", "", closed, "a")
	}

	for want, records := range cases {
		rows := Entries(records)
		attachOutcomes(rows, records)
		what := activityCell(webtest.NewRequest("/", nil, nil), rows[0])
		if got := what.Text + " | " + answerCell(rows[0]).Text; len(rows) != 1 || got != want {
			t.Errorf("got %d rows, the first reading %q; want one row reading %q", len(rows), got, want)
		}

		x := &access.Explanation{Record: records[0], Others: records[1:], Facts: []access.Fact{{Name: "Status"}}}
		UseProtocolTerms(webtest.NewRequest("/", nil, nil), x)
		if x.Request != what.Text+" (build, build:22)" || len(x.Facts) > 0 {
			t.Errorf("the row reads %q, but its detail page reads %q with facts %v; want the same wording and no HTTP facts",
				what.Text, x.Request, x.Facts)
		}

	}
}

func TestRelayedRowNamesNodeItWasForwardedTo(t *testing.T) {
	t.Parallel()
	r, rows := webtest.NewRequest("/", nil, nil), new(ui.Table)
	AddRow(r, rows, Entries(connection("ssh", "far", audit.Allow, audit.Record{}, "a", "b"))[0])
	if got := fmt.Sprint(rows.Rows); !strings.Contains(got, "forwarded to b") {
		t.Errorf("rows = %s, want them to contain \"forwarded to b\"", got)
	}
}

func TestRowShowsCallerKeyAndResult(t *testing.T) {
	t.Parallel()
	counted := audit.Record{Kind: audit.KindRefusals, Refusals: &audit.Span{Count: 40, Reason: "invalid_token"}}
	for want, record := range map[string]audit.Record{
		"Key k1 | 10.0.0.7 | Tried to join the mesh | Refused | revoked": {
			Kind: audit.KindJoin, Actor: audit.Actor{Subject: "key/k1"},
			Detail: map[string]string{"decision": "refused", "source": "10.0.0.7", "reason": "revoked"}},
		"admin/ana | 10.0.0.9 | Rotated a key | Done | ": {
			Kind: audit.KindRotation, SourceIP: "10.0.0.9", Actor: audit.Actor{Subject: "admin/ana"},
			Detail: map[string]string{"action": "key.rotate"}},
		"service/ci | 10.0.0.8 with key k2 | GET api/x | Allowed | 200 in 3 ms": {
			Kind: audit.KindDecision, Decision: audit.Allow, SourceIP: "10.0.0.8", Method: "GET", Host: "api",
			Path: "/x", Status: 200, DurationMS: 3, BytesOut: 64,
			Actor: audit.Actor{Subject: "service/ci", MintingProvisioningKey: "k2", SigningKID: "k2"}},
		" |  | 40 requests with an invalid token | Refused | invalid_token": counted,
		" |  | Tried to use the console 40 times | Refused | invalid_token": counted.With("call", "console"),
		" |  | 2 requests redirected to sign in | Redirected | ": {
			Kind: audit.KindRefusals, Refusals: &audit.Span{Count: 2, Reason: "sign_in_required"}},
	} {
		r, e := webtest.NewRequest("/", nil, nil), &Entry{Record: &access.Record{Record: record}}
		facts := auditfacts.Of(&record)
		who, answer := whoCell(r, &facts), answerCell(e)

		cells := []string{who.Text, who.Small, activityCell(r, e).Text, answer.Text, answer.Small}
		if got := strings.Join(cells, " | "); got != want {
			t.Errorf("row = %q, want %q", got, want)
		}
	}
}

func TestRowShowsResponseSizeOfLongRequest(t *testing.T) {
	t.Parallel()
	e := &Entry{
		Record: &access.Record{Record: audit.Record{Kind: audit.KindDecision, Decision: audit.Allow,
			Route: "files", Method: "GET", Host: "files", Path: "/x"}},
		end: &access.Record{Record: audit.Record{Kind: audit.KindOutcome, Status: 200, BytesOut: 64}},
	}

	if got := activityCell(webtest.NewRequest("/", nil, nil), e).Small; got != "files, 64 bytes out" {
		t.Errorf("activity detail = %q, want \"files, 64 bytes out\"", got)
	}
}

func TestRequestCellUsesProtocolTerms(t *testing.T) {
	t.Parallel()
	cluster := &resource.Route{Kubernetes: new(resource.Kubernetes)}
	const exec = "/api/v1/namespaces/shop/pods/web-1/exec"
	socket := audit.Record{Method: "GET", Host: "h", Path: exec, Status: 101, DurationMS: 180_000}
	plain := audit.Record{Method: "GET", Host: "h", Path: "/api"}

	for want, c := range map[string]struct {
		record audit.Record
		route  *resource.Route
	}{
		"Kubernetes exec in pods/web-1 of shop, 3 min": {socket, cluster},
		"Kubernetes GET /api":                          {plain, cluster},
		"WebSocket h" + exec + ", 3 min":               {socket, nil},
		"MCP tools/list":                               {plain.With("mcp_method", "tools/list"), nil},
		"MCP page of tool search":                      {plain.With("mcp_method", "resources/read").With("tool", "search"), nil},
		"GET h/api":                                    {plain, nil},
		"Checked the mesh's login to SSH as root": {
			audit.Record{Destination: "ssh://a:22"}.With(audit.DetailLoginCheck, "mesh").With("account", "root"), nil},
	} {
		c.record.Kind = audit.KindDecision
		if got := requestCell(&Entry{Record: &access.Record{Record: c.record}}, c.route).Text; got != want {
			t.Errorf("requestCell = %q, want %q", got, want)
		}
	}
}
