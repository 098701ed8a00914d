package auditscenario_test

import (
	"bytes"
	"cmp"
	"encoding/csv"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// askEverything runs every question through the CLI and the console, and compares the results with the
// expected entries.
func (in *investigator) askEverything(t *testing.T) {
	for _, q := range in.questions() {
		in.ask(t, q)
	}

	in.compare(t, "CSV", everything, queryWithoutWarnings(t, "CSV", question{}, func() ([]report, string) {
		out, _ := in.run(t, "query", "audit", "--limit", "0", "-o", "csv")
		return readCSV(t, out)
	}))

	in.checkNewest(t)
	in.checkMisspellings(t)
	in.checkTables(t)
	in.checkTraces(t)
}

func (in *investigator) ask(t *testing.T, q question) {
	what := "query audit " + strings.Join(q.args, " ")
	if !slices.ContainsFunc(in.items, q.answeredBy) {
		t.Errorf("%s: no expected entry matches the question, so it tests nothing", what)
	}

	in.compare(t, what, q.answeredBy, queryWithoutWarnings(t, what, q, func() ([]report, string) {
		records, warnings := in.query(t, q.args...)
		return reportsOf(records), warnings
	}))
	if q.console == "" {
		return
	}

	what = "console " + q.console
	inConsole := func(i item) bool { return q.answeredBy(i) && !isRecording(i) }
	in.compare(t, what, inConsole, queryWithoutWarnings(t, what, q, func() ([]report, string) {
		page := in.console.send(http.StatusOK, in.home.Console("/audit.csv?from=all&"+q.console), "text/csv", "")
		return readCSV(t, []byte(page.body))
	}))
}

// queryWithoutWarnings returns the result of a query that must have no warnings, because the log is
// queryWithoutWarnings. It retries for a while: on a busy machine, a proxy can be silent for long enough to cause a
// warning.
func queryWithoutWarnings(t *testing.T, what string, q question, ask func() ([]report, string)) []report {
	t.Helper()
	for deadline := time.Now().Add(patience); ; <-time.After(time.Second) {
		reports, warnings := ask()
		if warnings == "" || q.warns {
			return reports
		}
		if t.Failed() || time.Now().After(deadline) {
			t.Errorf("%s has warnings although the log is complete, want none: %s", what, warnings)
			return reports
		}
	}
}

// isRecording selects the events that the console shows only in its player.
func isRecording(i item) bool {
	return i.kind == kindEvent && slices.Contains([]string{"input", "output", "cut", "resize", "end"}, i.action)
}

// everything selects what a search without a filter finds.
func everything(i item) bool { return i.kind != kindEvent && i.kind != kindSearch }

// report holds the facts that a query result or an export gives about one record. Each format has only some
// of the facts.
type report struct {
	id    audit.ID
	facts map[string]string
}

// facts returns the facts that every report of the item must match. Lists are sorted and separated by
// spaces.
func (i item) facts() map[string]string {
	refused := i.decision == audit.Deny
	facts := map[string]string{
		"kind": string(i.stored.Record.Kind), "subject": i.by.subject, "target": i.target.subject,
		"source": i.from, "keys": sorted(i.keys), "route": i.route, "changed routes": sorted(i.changedRoutes),
		"decision": i.decision, "refusals": "",
		"warning": strconv.FormatBool(refused || i.kind == audit.KindGap || i.kind == audit.KindForged),
	}

	if refused {
		facts["refusals"] = strconv.Itoa(i.stored.weight()) // list.match has checked the sum
	}
	if i.action != "" && i.kind != kindEvent {
		facts["action"] = i.action
	}
	if i.hasResponse() {
		facts["response"] = fmt.Sprintf("%d, %d bytes", i.status, i.size)
	}
	return facts
}

func sorted(values []string) string { return strings.Join(slices.Sorted(slices.Values(values)), " ") }

// compare checks that the reports cover exactly the selected items, each once and with the expected facts.
func (in *investigator) compare(t *testing.T, what string, selects func(item) bool, reports []report) {
	t.Helper()
	got := map[audit.ID]report{}
	for _, r := range reports {
		if _, twice := got[r.id]; twice {
			t.Errorf("%s: the record %s appears twice, want once", what, r.id)
		}
		got[r.id] = r
	}

	for _, i := range in.items {
		r, found := got[i.stored.ID]
		delete(got, i.stored.ID)
		switch want := selects(i); {
		case want && !found:
			t.Errorf("%s omits the expected record of %s\n%s", what, i.entry, i.stored)
		case found && !want:
			t.Errorf("%s includes the record of %s, which does not match the filter\n%s", what, i.entry, i.stored)
		}

		for name, want := range i.facts() {
			if value, reported := r.facts[name]; reported && value != want {
				t.Errorf("%s: the %s is %q, want %q, for %s\n%s", what, name, value, want, i.entry, i.stored)
			}
		}
	}

	for id := range got {
		if !in.isLater(id) && !in.disturbed {
			t.Errorf("%s includes the record %s, which is not in the unfiltered log", what, id)
		}
	}
}

// reportsOf turns stored records into reports. It extracts only the kind and the response, because each
// kind of record keeps the other facts in different fields.
func reportsOf(records []*record) (reports []report) {
	for _, r := range records {
		reports = append(reports, report{r.ID, map[string]string{
			"kind":     string(r.Record.Kind),
			"response": fmt.Sprintf("%d, %d bytes", r.Record.Status, r.Record.BytesOut),
		}})
	}
	return reports
}

func parseID(t *testing.T, text string) (id audit.ID) {
	must.Do(t, id.UnmarshalText([]byte(text)))
	return id
}

func readCSV(t *testing.T, data []byte) (reports []report, warnings string) {
	t.Helper()
	rows, err := csv.NewReader(bytes.NewReader(data)).ReadAll()
	if err != nil {
		t.Fatalf("parse the CSV output: %v: %.500s", err, data)
	}

	for _, row := range rows[1:] {
		cell := func(column string) string { return row[slices.Index(rows[0], column)] }
		if cell("kind") == "INCOMPLETE" {
			warnings += cell("reason")
			continue
		}

		reports = append(reports, report{parseID(t, cell("record_id")), map[string]string{
			"kind": cell("kind"), "subject": cell("subject"), "target": cell("target"), "source": cell("source_ip"),
			"keys": sorted(strings.Fields(cell("keys"))), "route": cell("route"),
			"changed routes": sorted(strings.Fields(cell("changed_routes"))),
			"decision":       cell("decision"), "refusals": cell("refusals"),
			"response": fmt.Sprintf("%s, %s bytes", cell("status"), cell("bytes_out")),
		}})
	}
	return reports, warnings
}

// checkNewest checks that --limit keeps the newest matching records.
func (in *investigator) checkNewest(t *testing.T) {
	q := underKey("ci", in.keys["ci"]...).and(changes())
	var newest []*entry
	for _, e := range in.entries {
		if q.selects(item{entry: e}) {
			newest = append(newest, e)
		}
	}
	newest = newest[len(newest)-2:]

	records, _ := in.query(t, append(q.args, "--limit", "2")...)
	in.compare(t, "--limit 2", func(i item) bool { return slices.Contains(newest, i.entry) }, reportsOf(records))
}

// checkMisspellings checks that a query with a typo in a filter suggests the correct value.
func (in *investigator) checkMisspellings(t *testing.T) {
	for _, tc := range []struct{ flag, typed, meant string }{
		{"--kind", "signin", "sign_in"},
		{"--region", "us-eats", "us-east"},
	} {
		if _, warnings := in.query(t, tc.flag, tc.typed); !strings.Contains(warnings, tc.meant) {
			t.Errorf("warnings for %s %s do not suggest %s: %q", tc.flag, tc.typed, tc.meant, warnings)
		}
	}
}

// checkTables checks that the default table output shows the relevant facts for four typical queries: by
// key, by user, refusals, and changes.
func (in *investigator) checkTables(t *testing.T) {
	for _, q := range []question{
		underKey("ci", in.keys["ci"]...), aboutUser("ana@example.com"), decided(audit.Deny), changes(),
	} {
		out, _ := in.run(t, append([]string{"query", "audit", "--limit", "0"}, q.args...)...)
		lines := strings.Split(string(out), "\n")

		for _, i := range in.items {
			want := []string{i.stored.Record.Time.UTC().Format("15:04:05.000Z"), i.from, i.decision, i.route,
				cmp.Or(i.by.email, i.by.subject)}
			if i.hasResponse() {
				want = append(want, fmt.Sprintf(" %d in ", i.status))
			}

			showsAll := func(line string) bool {
				return !slices.ContainsFunc(want, func(text string) bool { return !strings.Contains(line, text) })
			}
			if q.answeredBy(i) && !slices.ContainsFunc(lines, showsAll) {
				t.Errorf("the table of query audit %v has no line that contains all of %q, for the record\n%s",
					q.args, want, i.stored)
			}
		}
	}
}

// checkTraces checks what "iapmesh trace key" counts for the two keys that leaked.
func (in *investigator) checkTraces(t *testing.T) {
	for _, id := range []string{in.keys["proxies"][0], in.keys["ci"][0]} {
		want := &iapmeshv1.KeyActivity{}
		for _, i := range in.items {
			switch refused := i.decision == audit.Deny; {
			case !slices.Contains(i.keys, id):
			case i.kind == audit.KindJoin && refused:
				want.JoinsRefused++
			case i.kind == audit.KindJoin:
				want.Joins++
			case refused && i.by.subject == "service/ci":
				want.CallsRefused++
			}
		}

		out, _ := in.run(t, "trace", "key", id, "-o", "json")
		var trace struct{ Activity json.RawMessage }
		var activity iapmeshv1.SummarizeResponse
		must.Do(t, json.Unmarshal(out, &trace))
		must.Do(t, protojson.Unmarshal(trace.Activity, &activity))

		if !slices.ContainsFunc(activity.Keys, func(got *iapmeshv1.KeyActivity) bool {
			return got.ProvisioningKey == id && got.Joins == want.Joins && got.JoinsRefused == want.JoinsRefused &&
				got.CallsRefused == want.CallsRefused
		}) {
			t.Errorf("activity from trace key %s = %v, want %v", id, activity.Keys, want)
		}
	}
}

// checkSilentProxy cuts a proxy off, and checks that a query is reported as incomplete only if its time
// range includes the proxy's silence.
func (in *investigator) checkSilentProxy(t *testing.T) {
	earlier := time.Now().Format(time.RFC3339) // the mesh's clock is an hour ahead by now
	in.mesh.Eventually("the edge has shipped its records", func() bool {
		return in.mesh.Node(in.edge.Config().Name).GetReport().GetSpoolDepth() == 0
	})
	in.mesh.Cut(in.edge.Name)
	defer in.mesh.Heal(in.edge.Name)
	in.mesh.OutlastSilence()

	if _, warnings := in.query(t, "--decision", "deny"); !strings.Contains(warnings, "no response from") {
		t.Errorf("warnings of a query up to now = %q, want one about the silent proxy", warnings)
	}
	if _, warnings := in.query(t, "--decision", "deny", "--until", earlier); warnings != "" {
		t.Errorf("warnings of a query that ends before the proxy's silence = %q, want none", warnings)
	}
}
