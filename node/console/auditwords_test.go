package console

import (
	"cmp"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	actions "github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

func emptyVisit() *visit {
	return &visit{Console: &Console{cfg: Config{Now: time.Now}}, view: &state.View{
		Config: new(resource.Configuration), Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{})}}
}

func TestEachActionHasWords(t *testing.T) {
	t.Parallel()
	for _, a := range actions.All() {
		if name := cmp.Or(a.Row().Name, string(a.Row().Kind)); actionWords[name] == "" {
			t.Errorf("%s needs a row in actionWords", name)
		}
	}
}

func TestAStepOfARequestIsASentence(t *testing.T) {
	t.Parallel()
	asked := audit.Record{Kind: audit.KindAdmin, Detail: map[string]string{"action": "access.request",
		"user": "dev/1", "email": "ana", "group": "dba", "duration": "1h0m0s"}}
	approved := asked.With("action", "access.approve").With("granted", "20m0s")
	for want, r := range map[string]audit.Record{
		"ana requested dba for 1 hour. Reason: “a fire”":            asked.With("reason", "a fire"),
		"ana was added to dba for 20 minutes.":                      approved.With("self_approval", "no"),
		"ana was added to dba for 20 minutes, without an approver.": approved.With("self_approval", "yes"),
		"ana needs a second approval to join dba for 20 minutes.":   approved.With("approval", "1 of 2"),
		"It was for ana in dba.":                                    asked.With("action", "access.end"),

		"The connection was from ana to build.": asked.With("action", "connection.end").With("route", "build"),
	} {
		if got := emptyVisit().didWhat(&entry{Record: &access.Record{Record: r}}).Small; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// connection returns the records of one that the last of the nodes has made, as the gate writes them.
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

func TestAConnectionIsOneRowInTheWordsOfItsProtocol(t *testing.T) {
	t.Parallel()
	closed := audit.Record{Status: 101, DurationMS: 49_300}
	commands, cut := closed.With("commands", "3"), closed
	cut.Reason = "denied by policy"
	idle := closed
	idle.Reason = "ended by the idle timeout after 30 seconds of inactivity"
	cases := map[string][]access.Record{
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
		if protocolNames[s.Name] == "" {
			t.Errorf("%s needs a row in protocolNames", s.Name)
		}
		cases[protocolNames[s.Name]+", 49 s | Allowed"] = connection(s.Name, "", "", closed, "a")
	}
	for want, records := range cases {
		rows := entriesOf(records)
		attachOutcomes(rows, records)
		what := emptyVisit().didWhat(rows[0])
		if got := what.Text + " | " + answerOf(rows[0]).Text; len(rows) != 1 || got != want {
			t.Errorf("%d rows, the first says %q, want %q", len(rows), got, want)
		}
		x := &access.Explanation{Record: records[0], Others: records[1:], Facts: []access.Fact{{Name: "Status"}}}
		emptyVisit().inProtocolWords(x)
		if x.Request != what.Text+" (build, build:22)" || len(x.Facts) > 0 {
			t.Errorf("the row says %q, and its page %q with %v", what.Text, x.Request, x.Facts)
		}
		if got := countOfEntries(&access.Found{Records: records, Matches: uint64(len(records))}); got != "1 entry" {
			t.Errorf("%q stands above one row", got)
		}
	}
}

func TestARowDoesNotListARegionWithANode(t *testing.T) {
	t.Parallel()
	v, rows := emptyVisit(), new(table)
	v.addEntry(rows, entriesOf(connection("ssh", "far", audit.Allow, audit.Record{}, "a", "b"))[0])
	if got := fmt.Sprint(rows.Rows); !strings.Contains(got, "forwarded to b") {
		t.Error(got)
	}
}

func TestARequestSpeaksOfItsProtocol(t *testing.T) {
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
		if got := requestCell(&entry{Record: &access.Record{Record: c.record}}, c.route).Text; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestDaysBeginAndEndInTheirZone(t *testing.T) {
	t.Parallel()
	for in, want := range map[[3]string]string{
		{"2026-12-01", "2026-12-02", ""}:                 "2026-12-01T00:00:00Z 2026-12-03T00:00:00Z",
		{"2026-03-29", "2026-03-29", "Europe/Berlin"}:    "2026-03-29T00:00:00+01:00 2026-03-30T00:00:00+02:00",
		{"2024-09-08", "2024-09-08", "America/Santiago"}: "2024-09-08T01:00:00-03:00 2024-09-09T00:00:00-03:00",
		{"2024-11-03", "2024-11-03", "America/Havana"}:   "2024-11-03T00:00:00-04:00 2024-11-04T00:00:00-05:00",
		{"2024-10-27", "2024-10-27", "Atlantic/Azores"}:  "2024-10-27T00:00:00Z 2024-10-28T00:00:00-01:00",
		{"2026-12-01", "", "Local"}:                      "unknown time zone",
		{"2026-12-01", "", "Mars/Olympus"}:               "unknown time zone",
		{"", "2026-02-30", ""}:                           "is not a date",
		{"0001-01-01", "", ""}:                           "is not a date",
	} {
		d, err := daysOf(in[0], in[1], in[2])
		got := d.from.Format(time.RFC3339) + " " + d.to.Format(time.RFC3339)
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, want) {
			t.Errorf("%q: got %s, want %s", in, got, want)
		}
	}
}

func TestAnExportThatLacksRecordsSaysSoInItsNameAndItsFirstRow(t *testing.T) {
	t.Parallel()
	for want, c := range map[string]struct {
		matches uint64
		lacks   []string
	}{
		"":                             {1, nil},
		"only the newest 1 of 2":       {2, nil},
		"Aggregator b did not answer.": {1, []string{"Aggregator b did not answer."}},
	} {
		v, w := emptyVisit(), httptest.NewRecorder()
		v.w = w
		v.writeExport(&access.Found{Records: []access.Record{decisionAt(1, "a", "r", audit.Allow)},
			Matches: c.matches}, c.lacks, "iapmesh")
		first := strings.Split(w.Body.String(), "\n")[1]
		named := strings.Contains(w.Header().Get("Content-Disposition"), "INCOMPLETE")
		if named != (want != "") || strings.Contains(first, ",INCOMPLETE,") != named ||
			!strings.Contains(first, want) {
			t.Errorf("want %q: %v: %s", want, w.Header(), w.Body)
		}
	}
}

func TestAnExportLeavesOutTheOutputOfTerminals(t *testing.T) {
	t.Parallel()
	output := access.Record{Record: audit.Record{Kind: audit.KindOutcome}.With("event", "output")}
	for matches, lines := range map[uint64]int{1: 1, 2: 2} { // the header, and the row that says what is cut
		v, w := emptyVisit(), httptest.NewRecorder()
		v.w = w
		v.writeExport(&access.Found{Records: []access.Record{output}, Matches: matches}, nil, "iapmesh")
		file := w.Body.String()
		if strings.Count(file, "\n") != lines || strings.Contains(file, "INCOMPLETE") != (matches > 1) {
			t.Errorf("of %d records: %s", matches, file)
		}
	}
}

func TestANodeMakesOneExportAtATime(t *testing.T) {
	t.Parallel()
	v, w := emptyVisit(), httptest.NewRecorder()
	v.w, v.r, v.exports = w, httptest.NewRequest("GET", pathExport, nil), make(chan struct{}, 1)
	v.exports <- struct{}{}
	v.exportAuditLog()
	if !strings.Contains(w.Body.String(), "export is running") {
		t.Errorf("%d: %s", w.Code, w.Body)
	}
}
