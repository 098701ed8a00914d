package main

import (
	"bytes"
	"encoding/csv"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func csvRowOf(t *testing.T, id string, r *audit.Record) string {
	t.Helper()
	var out bytes.Buffer
	c := newCLI(nil, screen{&out}, nil)
	c.output = "csv"
	p := recordPrinter{c: c, name: func(id string) string { return id }}
	if err := p.print(&iapmeshv1.QueryResponse{Id: id, Record: r.AppendJSON(nil)}); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

func TestARecordIsOneRowOfCSV(t *testing.T) {
	t.Parallel()
	got := csvRowOf(t, "n1/r/7", &audit.Record{
		Kind: audit.KindDecision, Time: time.Date(2026, 12, 1, 9, 0, 0, 0, time.UTC), RequestID: "4f1c",
		Route: "billing", Method: "GET", Host: "billing.example.com", Path: `/a,"b"=-1`, Decision: audit.Allow,
		Actor: audit.Actor{Subject: "okta/1", Email: "ana@example.com"}, Policies: []string{"billing#0"},
		Region: "eu-west", Node: "n1", Status: 200, BytesOut: 64, DurationMS: 3.25,
	})
	const want = `2026-12-01T09:00:00.000Z,decision,allow,okta/1,ana@example.com,billing,GET,billing.example.com,` +
		`"/a,""b""=-1",,200,3.25,,64,,billing#0,,,4f1c,,n1,eu-west,n1/r/7` + "\n"
	if got != want {
		t.Errorf("got  %swant %s", got, want)
	}
}

func TestNoCellOfCSVIsAFormula(t *testing.T) {
	t.Parallel()
	formula := regexp.MustCompile("^[\\s\\pZ\\pC\"]*[-=+@＝＋－＠]")
	for text, want := range map[string]string{
		"=1+1": "'=1+1", "+1": "'+1", "-1": "'-1", "@SUM(A1)": "'@SUM(A1)", "＝1": "'＝1", "＠A": "'＠A",
		"  =1": "'  =1", "\u00a0\u3000=1": "'\u00a0\u3000=1", "\ufeff\u200b=1": "'\ufeff\u200b=1",
		"\t=1": `\u0009=1`, "\r=1": `\u000d=1`, "a\n=1": `a\u000a=1`, "a\t=1": `a\u0009=1`,
		"/a;=1;+2": "/a;'=1;'+2", `/a;"=1`: `/a;'"=1`, "/a; -1": "/a;' -1", `"=1"`: `'"=1"`,
		"a,=1": "a,=1", `a",=1`: `a",=1`, "/a;v=1": "/a;v=1",
	} {
		line := csvRowOf(t, text, &audit.Record{
			Kind: audit.Kind(text), Decision: text, Route: text, Method: text, Host: text, Path: text, SourceIP: text,
			Reason: text, Policies: []string{text}, Detail: map[string]string{text: text}, RequestID: text,
			Actor: audit.Actor{Subject: text, Email: text, SessionID: text, Groups: []string{text}},
			Node:  text, Region: text, Status: -1, DurationMS: -1, BytesIn: -1, BytesOut: -1,
		})
		rows, err := csv.NewReader(strings.NewReader(line)).ReadAll()
		if err != nil || len(rows) != 1 || len(rows[0]) != len(csvHeader()) {
			t.Fatalf("%q: %v: %q", text, err, rows)
		}
		if got := rows[0][slices.Index(csvHeader(), "path")]; got != want {
			t.Errorf("%q became %q, want %q", text, got, want)
		}
		otherwise := strings.FieldsFunc(line, func(r rune) bool { return strings.ContainsRune(";\t\r\n", r) })
		for _, cell := range append(rows[0], otherwise...) {
			if formula.MatchString(cell) {
				t.Errorf("%q: the cell %q is a formula", text, cell)
			}
		}
	}
}
