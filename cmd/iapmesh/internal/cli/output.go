package cli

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

// Print writes an answer as -o says: a message of the API, or what encodes as JSON. table writes it for
// people.
func (c *Context) Print(answer any, table func(*Table)) error {
	if c.Output == "table" {
		t := c.StdoutTable()
		table(t)
		return t.Flush(c.Stdout)
	}
	data, err := EncodeJSON(answer)
	if err != nil {
		return err
	}
	if c.Watching {
		return c.PrintJSONLine(data)
	}
	return c.printJSON(data)
}

// JSONMessage is a message of the API as scripts see it: names as in the .proto file, what is unset left out.
type JSONMessage struct{ proto.Message }

// MarshalJSON implements json.Marshaler.
func (m JSONMessage) MarshalJSON() ([]byte, error) {
	return protojson.MarshalOptions{UseProtoNames: true}.Marshal(m.Message)
}

// EncodeJSON encodes an answer without white space.
func EncodeJSON(answer any) ([]byte, error) {
	if m, ok := answer.(proto.Message); ok {
		answer = JSONMessage{m}
	}
	var out bytes.Buffer
	encoder := json.NewEncoder(&out)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(answer); err != nil {
		return nil, fault.New(fault.Internal, "encode output: %w", err)
	}
	return bytes.TrimSpace(out.Bytes()), nil
}

// PrintJSONLine writes one of a series: JSON on one line, or a YAML document.
func (c *Context) PrintJSONLine(data []byte) error {
	if c.Output == "yaml" {
		if _, err := fmt.Fprintln(c.Stdout, "---"); err != nil {
			return err
		}
		return c.printJSON(data)
	}
	_, err := c.Stdout.Write(append(data, '\n'))
	return err
}

func (c *Context) printJSON(data []byte) error {
	var out bytes.Buffer
	if c.Output == "yaml" {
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
	_, err := c.Stdout.Write(out.Bytes())
	return err
}

// Style is the colour or weight of text on a terminal.
type Style string

// The styles.
const (
	Plain  Style = ""
	Bold   Style = "1"
	Dim    Style = "2"
	Red    Style = "31"
	Green  Style = "32"
	Yellow Style = "33"
	Cyan   Style = "36"
)

// Painter colours text, which is one line, where colour is on.
func Painter(on bool) func(Style, string) string {
	return func(s Style, text string) string {
		if s == Plain || text == "" {
			return text
		}
		if text = Printable(text); !on {
			return text
		}
		return ours + "[" + string(s) + "m" + text + ours + "[0m"
	}
}

// Table is rows of aligned columns, with lines between them.
type Table struct {
	Paint  func(Style, string) string
	Wide   bool
	hidden []bool   // columns, since the last head
	rows   [][]Cell // a row of one cell and no column is a line
}

// Cell is a text in a table, with its style.
type Cell struct {
	Text  string
	Style Style
	line  bool
}

// StdoutTable returns an empty table for standard output, which follows -o wide.
func (c *Context) StdoutTable() *Table {
	t := NewTable(c.Stdout)
	t.Wide = c.Wide
	return t
}

// NewTable returns an empty table that will be written to w. It uses colours if w is a terminal.
func NewTable(w io.Writer) *Table { return &Table{Paint: Painter(IsTerminal(w))} }

// Line adds a line; it begins a new block of columns.
func (t *Table) Line(format string, args ...any) {
	t.hidden = nil
	t.rows = append(t.rows, []Cell{{Text: LineText(format, args...), line: true}})
}

// Styled adds a line in a colour.
func (t *Table) Styled(s Style, format string, args ...any) {
	t.Line("%s", t.Paint(s, LineText(format, args...)))
}

// LineText is a line for people. No argument, which others may have written, begins another line.
func LineText(format string, args ...any) string {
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

// Note says something beside the output. If nobody can read it, nothing is lost.
func (c *Context) Note(format string, args ...any) {
	c.noting.Lock()
	defer c.noting.Unlock()

	fmt.Fprintln(c.Stderr, LineText(format, args...))
}

// Head begins columns. One that is written +COLUMN is shown with -o wide only.
func (t *Table) Head(columns ...string) {
	t.hidden = nil
	row, hidden := make([]any, len(columns)), make([]bool, len(columns))
	for i, c := range columns {
		name, wide := strings.CutPrefix(c, "+")
		row[i], hidden[i] = Cell{Text: name, Style: Dim}, wide && !t.Wide
	}
	t.hidden = hidden
	t.Row(row...)
}

// Row adds a row: strings, or cells where one is to be coloured.
func (t *Table) Row(columns ...any) {
	var row []Cell
	for i, column := range columns {
		if i < len(t.hidden) && t.hidden[i] {
			continue
		}
		c, ok := column.(Cell)
		if !ok {
			c = Cell{Text: fmt.Sprint(column)}
		}
		c.Text = cmp.Or(Printable(c.Text), "-")
		row = append(row, c)
	}
	t.rows = append(t.rows, row)
}

// Fields adds a row for each name and its value, but not for empty values.
func (t *Table) Fields(pairs ...any) {
	for pair := range slices.Chunk(pairs, 2) {
		if pair[1] != "" && pair[1] != (Cell{}) {
			t.Row(pair...)
		}
	}
}

// Flush writes the table. The columns between two lines are as wide as their longest cell.
func (t *Table) Flush(w io.Writer) error {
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
					widths[i] = max(widths[i], utf8.RuneCountInString(c.Text))
				}
			}
		}
		for i, c := range row {
			out.WriteString(t.Paint(c.Style, c.Text))
			if i < len(row)-1 {
				out.WriteString(strings.Repeat(" ", widths[i]-utf8.RuneCountInString(c.Text)+2))
			}
		}
		out.WriteByte('\n')
	}
	_, err := io.WriteString(w, out.String())
	return err
}
