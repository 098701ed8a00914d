package cli

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/charmbracelet/x/ansi"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
)

// Print writes a result in the format selected by -o. The result is an API message or any value that encodes
// as JSON. For table output, Print calls the table function instead.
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

// JSONMessage wraps an API message for JSON output. It uses the field names of the .proto file and omits
// unset fields.
type JSONMessage struct{ proto.Message }

// MarshalJSON implements json.Marshaler.
func (m JSONMessage) MarshalJSON() ([]byte, error) {
	return protojson.MarshalOptions{UseProtoNames: true}.Marshal(m.Message)
}

// EncodeJSON encodes a result as compact JSON.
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

// PrintJSONLine writes one item of a stream, as a line of JSON or as a YAML document.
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

// Style is the color or weight of text on a terminal.
type Style string

// Text styles, as ANSI SGR codes.
const (
	Plain  Style = ""
	Bold   Style = "1"
	Dim    Style = "2"
	Red    Style = "31"
	Green  Style = "32"
	Yellow Style = "33"
	Cyan   Style = "36"
)

// Painter returns a function that applies a style to a single line of text. If on is false, the function adds
// no color.
func Painter(on bool) func(Style, string) string {
	return func(s Style, text string) string {
		if s == Plain || text == "" {
			return text
		}
		text = strings.ReplaceAll(escape.Lines(text), "\n", `\n`) // keeps the tabs that indent a policy
		if !on {
			return text
		}
		return escapeToken + "[" + string(s) + "m" + text + escapeToken + "[0m"
	}
}

// Table builds output from rows of aligned columns, interspersed with lines of free text.
type Table struct {
	Paint  func(Style, string) string
	Wide   bool
	hidden []bool   // which columns of the current header are hidden
	rows   [][]Cell // a free-text line is a row with one cell that has line set
}

// Cell is the text and style of one table cell.
type Cell struct {
	Text  string
	Style Style
	Wrap  bool // continue on further lines if the table would be too wide, except with -o wide
	line  bool
}

// StdoutTable returns an empty table for standard output that honors -o wide.
func (c *Context) StdoutTable() *Table {
	t := NewTable(c.Stdout)
	t.Wide = c.Wide
	return t
}

// NewTable returns an empty table that will be written to w. It uses colors if w is a terminal.
func NewTable(w io.Writer) *Table { return &Table{Paint: Painter(IsTerminal(w))} }

// Line adds a line of free text. The rows after it are aligned as a new block.
func (t *Table) Line(format string, args ...any) {
	t.hidden = nil
	t.rows = append(t.rows, []Cell{{Text: LineText(format, args...), line: true}})
}

// Styled adds a line of free text in the given style.
func (t *Table) Styled(s Style, format string, args ...any) {
	t.Line("%s", t.Paint(s, LineText(format, args...)))
}

// LineText formats a line of output. It escapes newlines in string and error arguments, so that untrusted
// text cannot start a new line.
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

// Note prints a message to standard error. It ignores write errors.
func (c *Context) Note(format string, args ...any) {
	c.noteMu.Lock()
	defer c.noteMu.Unlock()

	fmt.Fprintln(c.Stderr, LineText(format, args...))
}

// Head adds a header row. A column written as +COLUMN is shown only with -o wide.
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

// Row adds a row. Each column is a plain value, or a Cell if it needs a style.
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
		c.Text = cmp.Or(escape.Line(c.Text), "-")
		row = append(row, c)
	}
	t.rows = append(t.rows, row)
}

// Fields adds a row for each name-value pair, skipping pairs with an empty value.
func (t *Table) Fields(pairs ...any) {
	for pair := range slices.Chunk(pairs, 2) {
		if pair[1] != "" && pair[1] != (Cell{}) {
			t.Row(pair...)
		}
	}
}

// Flush writes the table to w. Within each block of rows, a column is as wide as its longest cell.
func (t *Table) Flush(w io.Writer) error {
	var out strings.Builder
	for rows := t.rows; len(rows) > 0; {
		end := slices.IndexFunc(rows, func(row []Cell) bool { return row[0].line })
		if end < 0 {
			end = len(rows)
		}
		block := rows[:max(end, 1)] // a free-text line is a block of its own
		rows = rows[len(block):]

		if !t.Wide {
			block = wrapRows(block)
		}
		widths := columnWidths(block)
		for _, row := range block {
			for i, c := range row {
				out.WriteString(t.Paint(c.Style, c.Text))
				if i < len(row)-1 {
					out.WriteString(strings.Repeat(" ", widths[i]-ansi.StringWidth(c.Text)+columnGap))
				}
			}
			out.WriteByte('\n')
		}
	}

	_, err := io.WriteString(w, out.String())
	return err
}
