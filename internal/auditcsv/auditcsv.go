package main

import (
	"bytes"
	"cmp"
	"encoding/csv"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// csvCell is a cell of "audit query -o csv", with the name of its column.
type csvCell struct{ column, text string }

// csvCells lists the cells of a record. Scripts rely on their order: add new ones at the end.
func csvCells(id, nodeName string, r *audit.Record) []csvCell {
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
	return []csvCell{
		{"time", r.Time.UTC().Format("2006-01-02T15:04:05.000Z")}, {"kind", string(r.Kind)},
		{"decision", r.Decision}, {"subject", r.Actor.Subject}, {"email", r.Actor.Email}, {"route", r.Route},
		{"method", r.Method}, {"host", r.Host}, {"path", r.Path}, {"source_ip", r.SourceIP},
		{"status", number(int64(r.Status))}, {"duration_ms", duration}, {"bytes_in", number(r.BytesIn)},
		{"bytes_out", number(r.BytesOut)}, {"reason", r.Reason}, {"policies", strings.Join(r.Policies, " ")},
		{"groups", strings.Join(r.Actor.Groups, ", ")}, {"detail", strings.Join(detail, " ")},
		{"request_id", r.RequestID}, {"session_id", r.Actor.SessionID}, {"node", nodeName}, {"region", r.Region},
		{"record_id", id},
	}
}

func csvHeader() (columns []string) {
	for _, c := range csvCells("", "", &audit.Record{}) {
		columns = append(columns, c.column)
	}
	return columns
}

func (p *recordPrinter) printCSV(r *iapmeshv1.QueryResponse) error {
	record, err := audit.Decode(r.Record)
	if err != nil {
		return err
	}
	var row []string
	for _, c := range csvCells(r.Id, p.name(record.Node), &record) {
		row = append(row, withoutFormulas(c.text))
	}
	return writeCSVRow(p.c.stdout, row)
}

// writeCSVRow writes a row at once: --follow must not hold it back, and the screen takes only whole lines.
func writeCSVRow(w io.Writer, row []string) error {
	var line bytes.Buffer
	if err := csv.NewWriter(&line).WriteAll([][]string{row}); err != nil {
		return err
	}
	_, err := w.Write(line.Bytes())
	return err
}

// formulaSigns begin a formula, also in their full-width and small forms, which some spreadsheets convert.
const formulaSigns = "=+-@\uff1d\uff0b\uff0d\uff20\ufe66\ufe62\ufe63\ufe6b\u2212"

// withoutFormulas returns a text of which no spreadsheet reads a part as a formula (CWE-1236). In many
// countries, spreadsheets split lines at semicolons, and then ignore the quotes around a cell. So each part
// between semicolons is treated as a cell. Tabs and line ends, which also split, are escaped.
func withoutFormulas(text string) string {
	parts := strings.Split(strings.ReplaceAll(printable(text), "\t", `\u0009`), ";")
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
