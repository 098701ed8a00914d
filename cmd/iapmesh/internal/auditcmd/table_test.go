package auditcmd

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

type edit = func(*audit.Record)

// allowed returns the decision record of a node that allows Ana's request, with the edits applied.
func allowed(node string, edits ...edit) audit.Record {
	r := audit.Record{
		Kind: audit.KindDecision, Time: time.Date(2026, 12, 1, 9, 0, 0, 0, time.UTC), RequestID: "4f1c",
		Route: "wiki", Method: "GET", Host: "wiki.test", Path: "/x", SourceIP: "10.0.0.7",
		Actor: audit.Actor{Email: "ana@example.com"}, Decision: audit.Allow, Node: node, Region: "eu-west",
	}
	for _, apply := range edits {
		apply(&r)
	}
	return r
}

func denied(r *audit.Record) {
	r.Decision = audit.Deny
	*r = r.With("cause", "policy")
}

func answered(status int) edit {
	return func(r *audit.Record) {
		r.Status = status
		r.DurationMS = 3.25
	}
}

func outcome(status int) edit {
	return func(r *audit.Record) {
		answered(status)(r)
		r.Kind = audit.KindOutcome
		r.Decision = ""
	}
}

func tunnel(r *audit.Record) {
	r.Method = "CONNECT"
	r.Path = ""
}

func detail(name, value string) edit { return func(r *audit.Record) { *r = r.With(name, value) } }

func reason(text string) edit { return func(r *audit.Record) { r.Reason = text } }

func path(text string) edit { return func(r *audit.Record) { r.Path = text } }

func event(node, name string, edits ...edit) audit.Record {
	return allowed(node, append(edits, outcome(0), detail("event", name), detail("statement", "1"))...)
}

func newTestTable() (*requestTable, *strings.Builder) {
	out := &strings.Builder{}
	names := auditsummary.Names{Node: func(id string) string { return id }}
	return &requestTable{out: out, paint: cli.Painter(false), names: names}, out
}

// addAll adds records to a table. The ID of each is NODE/run/INDEX.
func addAll(t *testing.T, table *requestTable, records ...audit.Record) {
	t.Helper()
	for i, r := range records {
		if err := table.add(fmt.Sprintf("%s/run/%d", r.Node, i), &r); err != nil {
			t.Fatal(err)
		}
	}
}

func render(t *testing.T, records ...audit.Record) (text string, truncated bool) {
	t.Helper()
	table, out := newTestTable()
	addAll(t, table, records...)
	truncated = must.Get(table.flush())
	return out.String(), truncated
}

// summaries returns the last three cells of each row, as "ACTIVITY | ANSWER | WHERE".
func summaries(table string) (rows []string) {
	for _, line := range strings.Split(strings.TrimSpace(table), "\n")[1:] {
		rows = append(rows, strings.Join(regexp.MustCompile(`  +`).Split(line, -1)[2:], " | "))
	}
	return rows
}

func TestTablePrintsHeaderAndAlignedColumns(t *testing.T) {
	t.Parallel()
	count := audit.Record{Kind: audit.KindRefusals, Time: allowed("").Time, Route: "wiki", SourceIP: "10.0.0.8",
		Node: "n2", Refusals: &audit.Span{Count: 6, Reason: "invalid_token"}}

	got, truncated := render(t, allowed("n1", answered(200)), count)

	const want = "TIME (UTC)           WHO                       " +
		"ACTIVITY                                  ANSWER                  WHERE\n" +
		"2026-12-01 09:00:00  ana@example.com 10.0.0.7  " +
		"GET wiki.test/x                           Allowed (200)           n1\n" +
		"2026-12-01 09:00:00  10.0.0.8                  " +
		"6 requests to wiki with an invalid token  Refused: invalid_token  n2\n"
	if diff := cmp.Diff(want, got); diff != "" || truncated {
		t.Errorf("truncated = %t, table (-want +got):\n%s", truncated, diff)
	}
	if empty, _ := render(t); empty != "" {
		t.Errorf("empty table prints %q, want no output", empty)
	}
}

func TestTableHasOneRowPerRequest(t *testing.T) {
	t.Parallel()
	const get = "GET wiki.test/x | "
	ofFirstDecision := func(r *audit.Record) { r.DecisionID = audit.ID{Node: "a", Run: "run"} }
	earlier := func(r *audit.Record) { r.Time = r.Time.Add(-time.Millisecond) }

	for name, tc := range map[string]struct {
		records []audit.Record
		want    []string
	}{
		"slow request": {
			[]audit.Record{allowed("a"), allowed("a", outcome(200), ofFirstDecision)},
			[]string{get + "Allowed (200) | a"}},
		"refusal with an outcome": {
			[]audit.Record{allowed("a", denied), allowed("a", outcome(403), detail("denied", "yes"))},
			[]string{get + "Refused: policy | a"}},
		"forwarded": {
			[]audit.Record{allowed("a"), allowed("b"), allowed("b", outcome(502)), allowed("a", outcome(502))},
			[]string{get + "Allowed, failed (502) | a"}},
		"second proxy arrives first": {
			[]audit.Record{allowed("b", answered(200)), allowed("a", answered(200), earlier)},
			[]string{get + "Allowed (200) | a"}},
		"second proxy refuses": {
			[]audit.Record{allowed("a"), allowed("b", denied)},
			[]string{get + "Allowed, then refused | a"}},
		"only outcomes found": {
			[]audit.Record{allowed("b", outcome(502)), allowed("a", outcome(502))},
			[]string{"End of " + get + "Failed (502) | b"}},
		"only a refusal's outcome found": {
			[]audit.Record{allowed("a", outcome(403), detail("denied", "yes"))},
			[]string{"End of " + get + "Refused (403) | a"}},
		"connection cut off": {
			[]audit.Record{allowed("a", tunnel), allowed("a", tunnel, detail("account", "root")),
				allowed("a", tunnel, outcome(200), reason("ended"), detail("cause", "blocked"), ofFirstDecision)},
			[]string{"Connection to wiki as root | Allowed, cut off: blocked | a"}},
		"account refused": {
			[]audit.Record{allowed("a", tunnel), allowed("a", tunnel, denied, detail("account", "root"))},
			[]string{"Connection to wiki as root | Account refused | a"}},
		"statement and result": {
			[]audit.Record{event("a", "statement", detail("sql", "DROP TABLE t")),
				event("a", "parameters"), event("a", "result", detail("rows", "2"))},
			[]string{"wiki: DROP TABLE t | 2 rows | a", "Recorded the parameters of statement 1 | - | a"}},
		"outcome of an earlier tool call": {
			[]audit.Record{allowed("a", detail("tool", "x")), allowed("a", detail("tool", "y")),
				allowed("a", outcome(200), ofFirstDecision)},
			[]string{"MCP tool x on wiki | Allowed (200) | a", "MCP tool y on wiki | Allowed | a"}},

		// One node's record must not hide or change another node's record.
		"refused, but allowed elsewhere": {
			[]audit.Record{allowed("b", denied), allowed("a")},
			[]string{get + "Refused: policy | b", get + "Allowed | a"}},
		"same ID, other path": {
			[]audit.Record{allowed("a"), allowed("b", path("/y"))},
			[]string{get + "Allowed | a", "GET wiki.test/y | Allowed | b"}},
		"outcome from another node": {
			[]audit.Record{allowed("a"), allowed("b", outcome(502))},
			[]string{get + "Allowed | a", "End of " + get + "Failed (502) | b"}},
		"result from another node": {
			[]audit.Record{event("a", "statement", detail("sql", "DROP TABLE t")),
				event("b", "result", detail("error", "42501"))},
			[]string{"wiki: DROP TABLE t | - | a", "Error 42501 in statement 1 | Error 42501 | b"}},
		"forged": {
			[]audit.Record{allowed("a"), allowed("b", func(r *audit.Record) { r.Kind = audit.KindForged })},
			[]string{get + "Allowed | a", "A forged record | - | b"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			table, _ := render(t, tc.records...)
			if diff := cmp.Diff(tc.want, summaries(table)); diff != "" {
				t.Errorf("rows (-want +got):\n%s", diff)
			}
		})
	}
}

func TestTableTruncatesByDisplayWidth(t *testing.T) {
	t.Parallel()
	// The other cells leave 57 columns for the activity, which begins with the 14 columns "GET wiki.test/".
	for text, fits := range map[string]int{"x": 42, "語": 21, "🔑": 21, "e\u0301": 42} {
		got, truncated := render(t, allowed("a", path("/"+strings.Repeat(text, 100))))

		if want := "/" + strings.Repeat(text, fits) + "…  Allowed"; !strings.Contains(got, want) || !truncated {
			t.Errorf("truncated = %t, want true and %d repetitions of %q in:\n%s", truncated, fits, text, got)
		}
	}
}

func TestTableEscapesUntrustedText(t *testing.T) {
	t.Parallel()
	const text = "\x1b[2J\u009b\t\r\n\u202e\xff"
	long := strings.Repeat(text, 50)

	for _, kind := range append(auditfacts.StoredKinds(), text) {
		got, _ := render(t, audit.Record{
			Kind: kind, Node: long, Route: long, Host: long, Reason: long, Decision: audit.Deny,
			Actor: audit.Actor{Email: long, Groups: []string{long}}, Detail: map[string]string{"action": long},
		})

		lines := strings.Split(strings.TrimSuffix(got, "\n"), "\n")
		if len(lines) != 2 || strings.ContainsAny(got, "\x1b\u009b\t\r\u202e") || !utf8.ValidString(got) ||
			utf8.RuneCountInString(lines[1]) > tableWidth {
			t.Errorf("kind %q: want a header and one printable row of 120 characters, got %q", kind, got)
		}
	}
}

func TestTableStreamsLargeResultsWithBoundedMemory(t *testing.T) {
	t.Parallel()
	table, out := newTestTable()
	const requests = 3 * maxHeld
	for i := range requests {
		id := func(r *audit.Record) { r.RequestID = fmt.Sprint(i) }
		addAll(t, table, allowed("a", id), allowed("a", id, outcome(200)))
	}

	if n := len(table.held) + len(table.recent) + len(table.older); n > 3*maxHeld {
		t.Errorf("the table has %d references to rows, want at most %d", n, 3*maxHeld)
	}
	must.Get(table.flush())
	got := out.String()
	if strings.Count(got, "Allowed (200)") != requests || strings.Count(got, "\n") != requests+1 {
		t.Errorf("table has %d lines, want a header and %d complete rows", strings.Count(got, "\n"), requests)
	}
}

func TestFollowPrintsRequestAgainOnlyIfItFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		table, out := newTestTable()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go table.run(ctx)

		arrive := func(records ...audit.Record) {
			addAll(t, table, records...)
			time.Sleep(2 * followDelay)
			synctest.Wait()
		}
		other := func(r *audit.Record) { r.RequestID = "other" }
		arrive(allowed("a"), allowed("a", other, path("/y")))
		arrive(allowed("b"), allowed("a", outcome(200)), allowed("a", other, outcome(504)))

		want := []string{
			"GET wiki.test/x | Allowed | a",
			"GET wiki.test/y | Allowed | a",
			"GET wiki.test/y | Allowed, failed (504) | a",
		}
		if diff := cmp.Diff(want, summaries(out.String())); diff != "" {
			t.Errorf("rows (-want +got):\n%s", diff)
		}
	})
}

// TestPipedOutputKeepsRelease07Format pins the output of release 0.7, which scripts read.
func TestPipedOutputKeepsRelease07Format(t *testing.T) {
	t.Parallel()
	records := []audit.Record{
		allowed("a", answered(200), path("/"+strings.Repeat("long", 30))),
		allowed("a", denied, reason("no\tpolicy\n")),
		allowed("a", outcome(403)),
		{Kind: audit.KindRefusals, Node: "a", Refusals: &audit.Span{Count: 6, Reason: "unauthenticated"}},
		{Kind: audit.KindRevocation, Node: "a", Actor: audit.Actor{Subject: "admin/ana"},
			Detail: map[string]string{"action": "revoke.user", "value": "idp/dave", "reason": "left"}},
	}

	var got strings.Builder
	for _, format := range []string{"table", "wide", "json", "csv"} {
		c := cli.New(nil, &got, &got)
		c.Wide = format == "wide"
		c.Output = strings.Replace(format, "wide", "table", 1)
		fmt.Fprintf(&got, "# -o %s\n", format)

		p := must.Get(newRecordPrinter(t.Context(), c, &iapmeshv1.QueryRequest{}, nil))
		for _, r := range records {
			if err := p.print(&iapmeshv1.QueryResponse{Id: "a/run/1", Record: r.AppendJSON(nil)}); err != nil {
				t.Fatal(err)
			}
		}
		if err := p.finish(); err != nil {
			t.Fatal(err)
		}
	}

	if diff := cmp.Diff(string(must.Get(os.ReadFile("testdata/piped.txt"))), got.String()); diff != "" {
		t.Errorf("output (-want +got):\n%s", diff)
	}
}
