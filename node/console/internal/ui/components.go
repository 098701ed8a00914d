// Package ui provides the components from which console pages are built, and formats text, times and URLs for
// them. It does no I/O. The components are rendered by templates/components.html in package web.
package ui

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/escape"
)

// Values of Cell.State. Each has a color and a shape, and is always accompanied by text.
const (
	OK   = "ok"
	Warn = "warn"
	Bad  = "bad"
	Off  = "off"
)

// Cell is a short text with an optional state, link and second line. Tables, fact lists and menus use it.
type Cell struct {
	Text, Link, State string
	Small, SmallLink  string
	Code              bool // Text is an ID or an address
	Copy              bool // Text has a copy button
	Wraps             bool // Text may wrap even if it is short
	Action            *Action
	Label             string // the name of its column or fact
	Number            bool   // true if its column is numeric
	Current           bool   // true for the selected menu entry

	Badges []string // labels that follow Text, such as a node's roles

	// Hosts, Rules and Conditions are lists that are shown below Text.
	Hosts      []HostLine
	Rules      []RuleSummary
	Conditions []string

	Fold *Fold
}

// Fold is a collapsed list at the bottom of a Cell.
type Fold struct {
	Summary string
	Items   []Cell
}

// Short reports whether the text should stay on one line, as a name or a time does.
func (c Cell) Short() bool { return !c.Wraps && len(page.Plain(c.Text)) <= 28 }

// Table is a table whose first column identifies each row. Without rows, it shows the Empty text.
type Table struct {
	ID, Caption, Empty string
	Columns            []string // a leading # marks a numeric column
	Rows               []Row
	Pages              *Pager
}

// Row is a row of a Table.
type Row struct {
	Cells []Cell
	Gone  bool // the row is dimmed
}

// Heads returns the column headers.
func (t *Table) Heads() []Cell {
	var out []Cell
	for _, name := range t.Columns {
		label, number := strings.CutPrefix(name, "#")
		out = append(out, Cell{Text: label, Number: number})
	}
	return out
}

// Add appends a row and escapes its text. The row must have a cell for each column.
func (t *Table) Add(cells ...Cell) *Row {
	for i, head := range t.Heads() {
		c := &cells[i]
		c.Label, c.Number, c.Text, c.Small = head.Text, head.Number, escape.Lines(c.Text), escape.Lines(c.Small)
	}
	t.Rows = append(t.Rows, Row{Cells: cells})
	return &t.Rows[len(t.Rows)-1]
}

// Action is a button. If Do is set, it posts a form to URL; otherwise it is a link.
type Action struct {
	Text, URL, Class string
	Do, Value        string // the form's "do" and "value" fields
	Hidden           string // extra text that only screen readers read, after Text
	Note             string // describes what the action will do
}

// CSS classes of destructive buttons. DangerButton is used among other actions, and ConfirmButton on a
// confirmation page.
const (
	DangerButton  = "quiet stop"
	ConfirmButton = "stop"
)

// Problem describes what happened, what it means, and what to do.
type Problem struct {
	Title, Meaning, Do string
	Command            string
	Link               Cell
	Urgent             bool
}

// Confirmation is the data of a page that asks for confirmation before a risky change. See web.Confirmation.
type Confirmation struct {
	URL, Reason string
	Choices     []Choice
	Back        Cell
	Needs       string // explains why there are no buttons
	Done        bool   // the change is complete, so only Back is shown

	Value         string // the form's "value" field, if its handler needs one
	WithoutReason bool   // the change does not record a reason, so the form does not ask for one
}

// Choice is one option of a Confirmation.
type Choice struct {
	Title, Description string
	Effects            []Cell
	Button             *Action // nil if the choice is unavailable
}

// Note is a highlighted message, with Head in bold.
type Note struct{ Head, Text, Class string }

// Pager links to the other pages of a list. Empty links are hidden.
type Pager struct {
	Text           string
	Previous, Next Cell
}

// Option is an option of a select element.
type Option struct {
	Value, Text string
	Chosen      bool
}

// Options builds options from pairs of a value and its label.
func Options(chosen string, pairs ...string) []Option {
	var out []Option
	for pair := range slices.Chunk(pairs, 2) {
		out = append(out, Option{pair[0], pair[1], pair[0] == chosen})
	}
	return out
}

// FilterOptions returns an option for no filter, with the given label, followed by an option for each value.
func FilterOptions(chosen, label string, values []string) []Option {
	out := Options(chosen, "", label)
	for _, value := range values {
		out = append(out, Option{value, escape.Lines(value), value == chosen})
	}
	return out
}

// RuleSummary is a rule as a table shows it: who it applies to, then one line for each condition.
type RuleSummary struct {
	Who        string
	Conditions []string
	Deny       bool
}

// HostLine is an address, split at the places where it may wrap.
type HostLine []string

// MaxUnbrokenWord is the length in bytes of the longest word that may widen its column.
const MaxUnbrokenWord = 32

// WholeWords reports whether the column can be as wide as the cell's longest word, such as a host name or an
// email address. Otherwise the cell may break anywhere, so that a long path cannot widen the page.
func (c Cell) WholeWords() bool {
	for word := range strings.FieldsSeq(page.Plain(c.Text + " " + c.Small)) {
		if len(word) > MaxUnbrokenWord {
			return false
		}
	}
	return true
}

// YesOrNo returns a green "Yes", or a "No" with the given state.
func YesOrNo(ok bool, stateIfNo string) Cell {
	if ok {
		return Cell{State: OK, Text: "Yes"}
	}
	return Cell{State: stateIfNo, Text: "No"}
}
