package auditread

import (
	"bytes"
	"cmp"
	"encoding/csv"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/text/escape"
)

// In CSV output, each record is one line. Every cell goes through writeRow, so that no spreadsheet interprets
// any part of it as a formula. The caller selects the records, and calls WriteCSVIncomplete if some are
// missing.

// cell is a CSV value together with its column name.
type cell struct{ column, text string }

// cells returns the cells of a record. Scripts rely on the column order, so add new columns at the end.
func cells(id, nodeName string, r *audit.Record) []cell {
	number := func(n int64) string {
		if n == 0 {
			return ""
		}
		return strconv.FormatInt(n, 10)
	}

	var duration string
	if r.DurationMS != 0 {
		duration = strconv.FormatFloat(r.DurationMS, 'f', -1, 64)
	}

	var detail []string
	for _, key := range slices.Sorted(maps.Keys(r.Detail)) {
		detail = append(detail, key+"="+r.Detail[key])
	}
	if span := cmp.Or(r.Gap, r.Refusals); span != nil {
		detail = append(detail, fmt.Sprintf("%d times: %s", span.Count, span.Reason))
	}

	var used map[string]string // nil for other kinds, whose details have different meanings
	if r.Kind == audit.KindDecision || r.Kind == audit.KindOutcome {
		used = r.Detail
	}
	event, command := used[audit.DetailEvent], cmp.Or(used["sql"], used["command"])
	if event == "result" { // here, the "command" detail holds the database's response
		command = ""
	}

	facts := auditfacts.Of(r)
	return []cell{
		{"time", r.Time.UTC().Format("2006-01-02T15:04:05.000Z")}, {"kind", string(r.Kind)},
		{"decision", facts.Decision}, {"subject", facts.Subject}, {"email", facts.Email}, {"route", facts.Route},
		{"method", r.Method}, {"host", r.Host}, {"path", r.Path}, {"source_ip", SourceText(&facts)},
		{"status", number(int64(r.Status))}, {"duration_ms", duration}, {"bytes_in", number(r.BytesIn)},
		{"bytes_out", number(r.BytesOut)}, {"reason", facts.Reason},
		{"policies", strings.Join(r.Policies, " ")},
		{"groups", strings.Join(r.Actor.Groups, ", ")}, {"detail", strings.Join(detail, " ")},
		{"request_id", r.RequestID}, {"session_id", r.Actor.SessionID}, {"node", nodeName}, {"region", r.Region},
		{"record_id", id}, {"event", event}, {"command", command}, {"account", used["account"]},
		{"server", cmp.Or(used["server"], r.Destination)},
		{"action", facts.Action}, {"result", string(facts.Result)}, {"target", facts.Target},
		{"keys", strings.Join(facts.Keys(nil), " ")}, {"changed_routes", strings.Join(facts.ChangedRoutes, " ")},
		{"refusals", number(int64(min(facts.Refusals, math.MaxInt64)))},
	}
}

// WriteCSVHeader writes the names of the columns.
func WriteCSVHeader(w io.Writer) error {
	var row []string
	for _, c := range cells("", "", &audit.Record{}) {
		row = append(row, c.column)
	}
	return writeRow(w, row)
}

// WriteCSV writes the row of a record.
func WriteCSV(w io.Writer, id, nodeName string, r *audit.Record) error {
	var row []string
	for _, c := range cells(id, nodeName, r) {
		row = append(row, c.text)
	}
	return writeRow(w, row)
}

// WriteCSVIncomplete writes a row of kind INCOMPLETE, whose reason explains what the file is missing. Unlike
// real records, the row has no record_id.
func WriteCSVIncomplete(w io.Writer, now time.Time, why string) error {
	return WriteCSV(w, "", "", &audit.Record{Kind: "INCOMPLETE", Time: now, Reason: why})
}

// writeRow writes a row in a single unbuffered call, because --follow must not delay it and terminal output
// accepts only complete lines.
func writeRow(w io.Writer, row []string) error {
	for i, text := range row {
		row[i] = CSVText(text)
	}
	var line bytes.Buffer
	if err := csv.NewWriter(&line).WriteAll([][]string{row}); err != nil {
		return err
	}
	_, err := w.Write(line.Bytes())
	return err
}

// formulaSigns are the characters that start a formula, including their full-width and small forms, which
// some spreadsheets convert.
const formulaSigns = "=+-@\uff1d\uff0b\uff0d\uff20\ufe66\ufe62\ufe63\ufe6b\u2212"

// CSVText returns a cell's text in a form that no spreadsheet interprets as a formula.
func CSVText(text string) string {
	isSpecial := func(r rune) bool { return r < ' ' || r > '~' || r == ';' }
	if text == "" || !strings.ContainsAny(text[:1], `=+-@" `) && !strings.ContainsFunc(text, isSpecial) {
		return text // the common case, which matters for a million rows
	}
	return withoutFormulas(text)
}

// withoutFormulas escapes text so that no spreadsheet interprets any part of it as a formula (CWE-1236). In
// many locales, spreadsheets split lines at semicolons and ignore the quotes around a cell, so each part
// between semicolons is treated as a cell. Tabs and line breaks, which also split cells, are escaped.
func withoutFormulas(text string) string {
	parts := strings.Split(escape.Line(text), ";")
	for i, part := range parts {
		visible := strings.TrimLeftFunc(part, func(r rune) bool {
			return r == '"' || unicode.IsSpace(r) || unicode.Is(unicode.Cf, r)
		})
		if strings.IndexAny(visible, formulaSigns) == 0 {
			parts[i] = "'" + part
		}
	}
	return strings.Join(parts, ";")
}
