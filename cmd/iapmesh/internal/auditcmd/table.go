package auditcmd

import (
	"context"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/charmbracelet/x/ansi"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/audit/transcript"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

const (
	tableWidth = 120
	columnGap  = 2

	// maxHeld is how many rows can wait for the other records of their requests. It bounds the memory that
	// --limit 0 and --follow use.
	maxHeld = 5000
	// followDelay is how long a row waits for those records with --follow.
	followDelay = time.Second
	// maxCandidates is how many of the newest rows with a request ID are searched for a record's row.
	maxCandidates = 256
)

// row holds the cells of the console's audit columns: time, who, activity, answer and where.
type row [5]cli.Cell

// defaultWidths returns the column widths for rows that are not known in advance. With the gaps, they add up
// to tableWidth. The answer column fits the longest verdict, "Allowed, then refused".
func defaultWidths() []int { return []int{len(time.DateTime), 27, 33, 21, 12} }

// requestTable prints audit records for a person, in a table with one row for each request.
//
// It holds rows back, because a request's records arrive one by one. If a record arrives after its row was
// printed, the row is printed again only if the request has now been refused or has failed.
type requestTable struct {
	out    io.Writer
	paint  func(cli.Style, string) string
	names  auditsummary.Names // Node is required
	follow bool

	mu        sync.Mutex
	held      []*entry            // rows that are not printed yet, oldest first
	recent    map[string][]*entry // held and printed rows, by request ID
	older     map[string][]*entry // the previous generation of recent
	nRecent   int                 // number of rows added to recent
	widths    []int               // nil until the header is printed
	truncated bool
	err       error // the first write error
}

// add adds the record with the given ID to its request's row, or starts a new row.
func (t *requestTable) add(id string, r *audit.Record) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	if r.IsEvent() && r.Detail[audit.DetailEvent] == transcript.EventFullText {
		return t.err // the masked statement has a row
	}

	if !t.merge(id, r) {
		e := newEntry(id, r)
		t.held = append(t.held, e)
		t.remember(e)
	}

	if len(t.held) > maxHeld {
		t.print(1, defaultWidths())
	}
	return t.err
}

// merge adds a record to an existing row, and reports whether there was one.
func (t *requestTable) merge(id string, r *audit.Record) bool {
	order := slices.Backward[[]*entry]
	if isResult(r) { // the first event with a statement's number is the statement itself
		order = slices.All[[]*entry]
	}

	for _, e := range order(t.candidates(r.RequestID)) {
		if !e.take(id, r) {
			continue
		}

		if style := answerCell(e).Style; e.printed && style != e.printedStyle && style != cli.Green {
			e.printed = false
			e.arrived = time.Now()
			t.held = append(t.held, e)
		}
		return true
	}
	return false
}

func (t *requestTable) candidates(requestID string) []*entry {
	if found := t.recent[requestID]; found != nil {
		return found
	}
	return t.older[requestID]
}

func (t *requestTable) remember(e *entry) {
	id := e.first.RequestID
	if id == "" {
		return
	}

	found := append(t.candidates(id), e)
	if t.nRecent%maxHeld == 0 {
		t.older, t.recent = t.recent, map[string][]*entry{}
	}
	t.nRecent++
	t.recent[id] = found[max(0, len(found)-maxCandidates):]
}

// run prints each row once it has waited for followDelay, until ctx ends.
func (t *requestTable) run(ctx context.Context) {
	ticker := time.NewTicker(followDelay / 4)
	defer ticker.Stop()

	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			t.printDue()
		}
	}
}

func (t *requestTable) printDue() {
	t.mu.Lock()
	defer t.mu.Unlock()

	due := 0
	for due < len(t.held) && time.Since(t.held[due].arrived) >= followDelay {
		due++
	}
	t.print(due, defaultWidths())
}

// flush prints all remaining rows, and reports whether any value in the table was truncated.
func (t *requestTable) flush() (truncated bool, _ error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.print(len(t.held), t.fittedWidths())
	return t.truncated, t.err
}

// fittedWidths returns column widths for the held rows. A column that needs less than its default width
// leaves the rest to the others.
func (t *requestTable) fittedWidths() []int {
	needed := make([]int, len(row{}))
	measure := func(r row) {
		for i, c := range r {
			needed[i] = max(needed[i], ansi.StringWidth(cellText(c)))
		}
	}
	measure(header())
	for _, e := range t.held {
		measure(t.row(e))
	}

	widths, spare := defaultWidths(), 0
	for i := range widths {
		spare += max(0, widths[i]-needed[i])
		widths[i] = min(widths[i], needed[i])
	}

	for spare > 0 && !slices.Equal(widths, needed) {
		for i := range widths {
			if spare > 0 && widths[i] < needed[i] {
				widths[i]++
				spare--
			}
		}
	}
	return widths
}

// print writes the n oldest held rows. The first call with a row writes the header and fixes the widths.
func (t *requestTable) print(n int, widths []int) {
	if n == 0 {
		return
	}

	var out strings.Builder
	if t.widths == nil {
		t.widths = widths
		t.format(&out, header())
	}
	for _, e := range t.held[:n] {
		t.format(&out, t.row(e))
		e.printed = true
		e.printedStyle = answerCell(e).Style
	}
	t.held = t.held[n:]

	if t.err == nil {
		_, t.err = io.WriteString(t.out, out.String())
	}
}

func (t *requestTable) format(out *strings.Builder, r row) {
	for i, c := range r {
		whole := cellText(c)
		text := ansi.Truncate(whole, t.widths[i], "…")
		t.truncated = t.truncated || text != whole

		out.WriteString(t.paint(c.Style, text))
		if i < len(r)-1 {
			out.WriteString(strings.Repeat(" ", t.widths[i]-ansi.StringWidth(text)+columnGap))
		}
	}
	out.WriteByte('\n')
}

// cellText returns a cell's text with visible escapes for tabs, newlines and other unprintable characters.
func cellText(c cli.Cell) string {
	const maxBytes = 4 * tableWidth // a statement can have kilobytes, and combining marks have no width

	if c.Text == "" {
		return "-"
	}
	return escape.Line(phrase.Clip(c.Text, maxBytes))
}

func header() (r row) {
	for i, name := range []string{"TIME (UTC)", "WHO", "ACTIVITY", "ANSWER", "WHERE"} {
		r[i] = cli.Cell{Text: name, Style: cli.Dim}
	}
	return r
}

func (t *requestTable) row(e *entry) row {
	return row{
		{Text: e.first.Time.UTC().Format(time.DateTime)},
		{Text: whoText(e.first, t.names.Node)},
		activityCell(e, t.names),
		answerCell(e),
		{Text: t.names.Node(e.first.Node), Style: cli.Dim},
	}
}
