package auditread_test

import (
	"bytes"
	"encoding/csv"
	"errors"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
)

func csvRowOf(t *testing.T, id string, r *audit.Record) string {
	t.Helper()
	var out bytes.Buffer
	if err := auditread.WriteCSV(&out, id, r.Node, r); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

func TestWriteCSVWritesOneRowPerRecord(t *testing.T) {
	t.Parallel()
	got := csvRowOf(t, "n1/r/7", &audit.Record{
		Kind: audit.KindDecision, Time: time.Date(2026, 12, 1, 9, 0, 0, 0, time.UTC), RequestID: "4f1c",
		Route: "billing", Method: "GET", Host: "billing.example.com", Path: `/a,"b"=-1`, Decision: audit.Allow,
		Actor: audit.Actor{Subject: "okta/1", Email: "ana@example.com"}, Policies: []string{"billing#0"},
		Region: "eu-west", Node: "n1", Status: 200, BytesOut: 64, DurationMS: 3.25,
	})

	const want = `2026-12-01T09:00:00.000Z,decision,allow,okta/1,ana@example.com,billing,GET,billing.example.com,` +
		`"/a,""b""=-1",,200,3.25,,64,,billing#0,,,4f1c,,n1,eu-west,n1/r/7,,,,,` +
		"decision,succeeded,,,,\n"
	if got != want {
		t.Errorf("CSV row:\ngot  %swant %s", got, want)
	}
}

func TestCSVHasGatewayColumns(t *testing.T) {
	t.Parallel()
	event := audit.Record{Kind: audit.KindOutcome}
	login := audit.Record{Kind: audit.KindDecision, Destination: "ssh://a:22"}.With("account", "deploy")

	for want, r := range map[string]audit.Record{
		"command,id,,":        event.With("event", "command").With("command", "id"),
		"statement,VACUUM,,":  event.With("event", "statement").With("sql", "VACUUM"),
		"result,,,":           event.With("event", "result").With("command", "SELECT"),
		",,deploy,ssh://a:22": login,
		",,deploy,web-1":      login.With("server", "web-1"),
	} {
		if got := csvRowOf(t, "id", &r); !strings.Contains(got, ",id,"+want+",") {
			t.Errorf("CSV row = %q, want %q after the ID", got, want)
		}
	}
}

func TestCSVRowIncludesJoinDetails(t *testing.T) {
	t.Parallel()
	got := csvRowOf(t, "id", &audit.Record{Kind: audit.KindJoin, Actor: audit.Actor{Subject: "key/k1"},
		Detail: map[string]string{"decision": "refused", "source": "10.0.0.7", "reason": "revoked"}})

	const start = ",join,deny,key/k1,,,,,,10.0.0.7,,,,,revoked,"
	if !strings.Contains(got, start) || !strings.HasSuffix(got, ",join,refused,,k1,,1\n") {
		t.Errorf("CSV row of a refused join = %q, want its decision, key, source, reason and refusal count", got)
	}
}

func formulaInjectionCases() map[string]string {
	return map[string]string{
		"=1+1": "'=1+1", "+1": "'+1", "-1": "'-1", "@SUM(A1)": "'@SUM(A1)", "＝1": "'＝1", "＠A": "'＠A",
		"  =1": "'  =1", "\u00a0\u3000=1": "'\u00a0\u3000=1", "\ufeff\u200b=1": `\ufeff\u200b=1`,
		"\t=1": `\t=1`, "\r=1": `\r=1`, "a\n=1": `a\n=1`, "a\t=1": `a\t=1`,
		"/a;=1;+2": "/a;'=1;'+2", `/a;"=1`: `/a;'"=1`, "/a; -1": "/a;' -1", `"=1"`: `'"=1"`,
		"a,=1": "a,=1", `a",=1`: `a",=1`, "/a;v=1": "/a;v=1",
	}
}

func TestCSVEscapesSpreadsheetFormulas(t *testing.T) {
	t.Parallel()
	for text, want := range formulaInjectionCases() {
		row, err := csv.NewReader(strings.NewReader(csvRowOf(t, text, &audit.Record{}))).Read()
		if err != nil || row[22] != want {
			t.Errorf("CSV row for the ID %q = %q, want the ID cell %q (error: %v)", text, row, want, err)
		}
	}
}

// No cell may start a formula, however the file is split. Spreadsheets split at commas, or at semicolons
// and tabs; in the latter case, they may ignore quotes.
func FuzzCSVCellsAreNeverFormulas(f *testing.F) {
	for text := range formulaInjectionCases() {
		f.Add(text)
	}
	formula := regexp.MustCompile("^[\\s\\pZ\\p{Cc}\\p{Cf}\"]*[-=+@＝＋－＠]")

	f.Fuzz(func(t *testing.T, text string) {
		var file bytes.Buffer
		err := errors.Join(auditread.WriteCSVHeader(&file), auditread.WriteCSVIncomplete(&file, time.Time{}, text))
		if err != nil {
			t.Fatal(err)
		}

		all := file.String() + csvRowOf(t, text, &audit.Record{
			Kind: audit.Kind(text), Decision: text, Route: text, Method: text, Host: text, Path: text, SourceIP: text,
			Reason: text, Policies: []string{text}, Detail: map[string]string{text: text}, RequestID: text,
			Actor: audit.Actor{Subject: text, Email: text, SessionID: text, Groups: []string{text}},
			Node:  text, Region: text, Status: -1, DurationMS: -1, BytesIn: -1, BytesOut: -1,
		})

		rows, err := csv.NewReader(strings.NewReader(all)).ReadAll()
		if err != nil || len(rows) != 3 || strings.Count(all, "\n") != 3 {
			t.Fatalf("reading the CSV: error %v, want 3 valid rows on 3 lines: %q", err, all)
		}

		semicolonCells := strings.FieldsFunc(all, func(r rune) bool { return strings.ContainsRune(";\t\r\n", r) })
		for _, cell := range slices.Concat(rows[1], rows[2], semicolonCells) {
			if formula.MatchString(cell) {
				t.Errorf("cell %q would be evaluated as a formula, want it escaped", cell)
			}
		}
	})
}

func TestCSVRowOfCommandIncludesAccountAndServer(t *testing.T) {
	t.Parallel()
	command := &audit.Record{Kind: audit.KindOutcome, Destination: "ssh://10.0.0.15:22",
		Detail: map[string]string{"event": "command", "command": "id", "account": "deploy", "server": "web-5"}}

	row := csvRowOf(t, "", command)
	if !strings.Contains(row, ",command,id,deploy,web-5,") {
		t.Errorf("CSV row = %q, want the columns command,id,deploy,web-5", row)
	}
}
