package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
)

// print writes an answer as -o says: a message of the API, or what encodes as JSON. table writes it for
// people.
func (c *cli) print(answer any, table func(*table)) error {
	if c.output == "table" {
		t := c.stdoutTable()
		table(t)
		return t.flush(c.stdout)
	}
	data, err := encodeJSON(answer)
	if err != nil {
		return err
	}
	if c.watching {
		return c.printJSONLine(data)
	}
	return c.printJSON(data)
}

// jsonMessage is a message of the API as scripts see it: names as in the .proto file, what is unset left out.
type jsonMessage struct{ proto.Message }

// MarshalJSON implements json.Marshaler.
func (m jsonMessage) MarshalJSON() ([]byte, error) {
	return protojson.MarshalOptions{UseProtoNames: true}.Marshal(m.Message)
}

// encodeJSON encodes an answer without white space.
func encodeJSON(answer any) ([]byte, error) {
	if m, ok := answer.(proto.Message); ok {
		answer = jsonMessage{m}
	}
	var out bytes.Buffer
	encoder := json.NewEncoder(&out)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(answer); err != nil {
		return nil, fault.New(fault.Internal, "encode output: %w", err)
	}
	return bytes.TrimSpace(out.Bytes()), nil
}

// printJSONLine writes one of a series: JSON on one line, or a YAML document.
func (c *cli) printJSONLine(data []byte) error {
	if c.output == "yaml" {
		if _, err := fmt.Fprintln(c.stdout, "---"); err != nil {
			return err
		}
		return c.printJSON(data)
	}
	_, err := c.stdout.Write(append(data, '\n'))
	return err
}

func (c *cli) printJSON(data []byte) error {
	var out bytes.Buffer
	if c.output == "yaml" {
		text, err := strictyaml.FromJSON(data)
		if err != nil {
			return err
		}
		out.Write(text)
	} else {
		if err := json.Indent(&out, data, "", "  "); err != nil {
			return fault.New(fault.Internal, "encode output: %w", err)
		}
		out.WriteByte('\n')
	}
	_, err := c.stdout.Write(out.Bytes())
	return err
}

// Styles of text on a terminal.
type style string

const (
	plain  style = ""
	bold   style = "1"
	dim    style = "2"
	red    style = "31"
	green  style = "32"
	yellow style = "33"
	cyan   style = "36"
)

// painter colours text, which is one line, where colour is on.
func painter(on bool) func(style, string) string {
	return func(s style, text string) string {
		if s == plain || text == "" {
			return text
		}
		if text = printable(text); !on {
			return text
		}
		return ours + "[" + string(s) + "m" + text + ours + "[0m"
	}
}

// table is rows of aligned columns, with lines between them.
type table struct {
	paint  func(style, string) string
	wide   bool
	hidden []bool   // columns, since the last head
	rows   [][]cell // a row of one cell and no column is a line
}

type cell struct {
	text  string
	style style
	line  bool
}

// stdoutTable returns an empty table for standard output, which follows -o wide.
func (c *cli) stdoutTable() *table {
	t := newTable(c.stdout)
	t.wide = c.wide
	return t
}

// newTable returns an empty table that will be written to w. It uses colours if w is a terminal.
func newTable(w io.Writer) *table { return &table{paint: painter(terminal(w))} }

// line adds a line; it begins a new block of columns.
func (t *table) line(format string, args ...any) {
	t.hidden = nil
	t.rows = append(t.rows, []cell{{text: lineText(format, args...), line: true}})
}

// styled adds a line in a colour.
func (t *table) styled(s style, format string, args ...any) {
	t.line("%s", t.paint(s, lineText(format, args...)))
}

// lineText is a line for people. No argument, which others may have written, begins another line.
func lineText(format string, args ...any) string {
	for i, arg := range args {
		switch arg := arg.(type) {
		case string:
			args[i] = strings.ReplaceAll(arg, "\n", `\n`)
		case error:
			args[i] = strings.ReplaceAll(arg.Error(), "\n", `\n`)
		}
	}
	return fmt.Sprintf(format, args...)
}

// note says something beside the output. If nobody can read it, nothing is lost.
func (c *cli) note(format string, args ...any) { fmt.Fprintln(c.stderr, lineText(format, args...)) }

// head begins columns. One that is written +COLUMN is shown with -o wide only.
func (t *table) head(columns ...string) {
	t.hidden = nil
	row, hidden := make([]any, len(columns)), make([]bool, len(columns))
	for i, c := range columns {
		name, wide := strings.CutPrefix(c, "+")
		row[i], hidden[i] = cell{text: name, style: dim}, wide && !t.wide
	}
	t.hidden = hidden
	t.row(row...)
}

// row adds a row: strings, or cells where one is to be coloured.
func (t *table) row(columns ...any) {
	var row []cell
	for i, column := range columns {
		if i < len(t.hidden) && t.hidden[i] {
			continue
		}
		c, ok := column.(cell)
		if !ok {
			c = cell{text: fmt.Sprint(column)}
		}
		c.text = cmp.Or(printable(c.text), "-")
		row = append(row, c)
	}
	t.rows = append(t.rows, row)
}

// fields adds a row for each name and its value, but not for empty values.
func (t *table) fields(pairs ...any) {
	for pair := range slices.Chunk(pairs, 2) {
		if pair[1] != "" && pair[1] != (cell{}) {
			t.row(pair...)
		}
	}
}

// flush writes the table. The columns between two lines are as wide as their longest cell.
func (t *table) flush(w io.Writer) error {
	var out strings.Builder
	var widths []int
	for at, row := range t.rows {
		if at == 0 || t.rows[at-1][0].line {
			widths = make([]int, 0, len(row))
			for _, r := range t.rows[at:] {
				if r[0].line {
					break
				}
				for i, c := range r {
					widths = append(widths, make([]int, max(0, i+1-len(widths)))...)
					widths[i] = max(widths[i], utf8.RuneCountInString(c.text))
				}
			}
		}
		for i, c := range row {
			out.WriteString(t.paint(c.style, c.text))
			if i < len(row)-1 {
				out.WriteString(strings.Repeat(" ", widths[i]-utf8.RuneCountInString(c.text)+2))
			}
		}
		out.WriteByte('\n')
	}
	_, err := io.WriteString(w, out.String())
	return err
}
