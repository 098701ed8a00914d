package replay

import (
	"slices"
	"strings"
	"time"
)

// A row of the screen becomes a line of the transcript as late as possible, so that a corrected command
// reads as it ran: when it scrolls away, when the screen is cleared or drawn anew, and before a note. Text
// that is lost while its line is still being written becomes an Erased line.

// redrawEvery is how often a program that draws in place gets its screen into the transcript. What it draws
// and replaces in between is Erased.
const redrawEvery = 2 * time.Second

// unreported marks a cell whose character is in no line yet. It stands in the cell's hyperlink, which no user
// can set, so that it moves with the cell.
const unreported = "new"

// row is what is known of a row of the screen.
type row struct {
	at      time.Duration // of its last change
	pending bool          // it has changed since it was Shown
	ended   bool          // a line feed has followed that change
	wraps   bool          // its line continues in the next row

	drawn bool // look is valid
	look  int  // its index in Film.Rows
}

// lineOf returns the rows of the line that has row y: from ≤ y < to.
func (t *terminal) lineOf(y int) (from, to int) {
	from, to = y, y+1
	for from > 0 && t.lines[from-1].wraps {
		from--
	}
	for to < t.rows && t.lines[to-1].wraps {
		to++
	}
	return from, to
}

func (t *terminal) endLine() {
	_, y := t.cursor()
	from, to := t.lineOf(y)
	for _, r := range t.lines[from:to] {
		r.ended = y == to-1 // a line editor also moves down within its line
	}
}

// change is called before a row changes, and the cells from ≤ x < to are lost.
func (t *terminal) change(y, from, to int) {
	r := t.lines[y]
	if r.pending && r.ended { // nobody can correct a command that has run
		t.showAll()
	}
	if t.losesText(y, from, to) {
		first, end := t.lineOf(y)
		corrects := slices.Contains(t.lines[first:end], t.lastRow)
		if corrects && t.screen == t.main {
			t.show(first)
		}
		if corrects || t.now-t.shownAt < redrawEvery {
			t.report(first, end, Erased)
		} else {
			t.showAll()
		}
	}
	r.at, r.pending, r.ended, r.drawn = t.now, true, false, false
}

// losesText reports whether one of the cells has a character that is in no line yet.
func (t *terminal) losesText(y, from, to int) bool {
	if from < to && from > 0 && t.vt.CellAt(from, y).Width == 0 { // the right half of a wide character
		from--
	}
	for x := from; x < min(to, t.columns); x++ {
		if cell := t.vt.CellAt(x, y); cell.Link.Params == unreported && cell.Content != " " {
			return true
		}
	}
	return false
}

// erase is called before the cells from ≤ x < to are erased.
func (t *terminal) erase(y, from, to int) {
	for x := from; x < min(to, t.columns); x++ {
		if t.vt.CellAt(x, y).Content != " " {
			t.change(y, from, to)
			break
		}
	}
	r := t.lines[y]
	r.drawn, r.wraps, t.full = false, r.wraps && to < t.columns, false
}

// scroll is called before the rows between from and the lower margin move up by n, or down by -n.
func (t *terminal) scroll(from, n int) {
	rows := t.lines[from:t.bottom]
	lost, end := from, from+n
	if n < 0 {
		lost, end = t.bottom+n, t.bottom
	}
	if t.isPending(lost, end) {
		t.show(end)
	}
	t.cut(lost)
	t.cut(end - 1)
	if n < 0 {
		t.cutAbove(from)
		copy(rows[-n:], rows)
		rows = rows[:-n]
	} else {
		copy(rows, rows[n:])
		rows = rows[len(rows)-n:]
	}
	for i := range rows {
		rows[i] = new(row)
	}
}

// cut shows the line that has row y, and makes each of its rows a line, so that none is shown twice.
func (t *terminal) cut(y int) {
	from, to := t.lineOf(y)
	if t.isPending(from, to) {
		t.show(to)
	}
	for _, r := range t.lines[from:to] {
		r.wraps = false
	}
}

func (t *terminal) cutAbove(y int) {
	if y > 0 && t.lines[y-1].wraps {
		t.cut(y)
	}
}

func (t *terminal) isPending(from, to int) bool {
	return slices.ContainsFunc(t.lines[from:to], func(r *row) bool { return r.pending })
}

func (t *terminal) showAll() {
	t.show(t.rows)
	t.shownAt = t.now
}

// showEnded shows the lines above that of the cursor.
func (t *terminal) showEnded() {
	_, y := t.cursor()
	from, _ := t.lineOf(y)
	t.show(from)
}

// show reports the lines that have changed and begin above row end.
func (t *terminal) show(end int) {
	for y := 0; y < end; {
		from, to := t.lineOf(y)
		if t.isPending(from, to) {
			t.report(from, to, Shown)
		}
		y = to
	}
}

// report writes the rows of one line to the transcript, unless they are blank.
func (t *terminal) report(from, to int, kind Kind) {
	var text strings.Builder
	var at time.Duration
	for y := from; y < to; y++ {
		r := t.lines[y]
		at, r.pending = max(at, r.at), kind != Shown
		for x := range t.columns {
			cell := t.vt.CellAt(x, y)
			text.WriteString(cell.Content)
			cell.Link.Params = ""
		}
	}
	if line := strings.TrimRight(text.String(), " "); line != "" {
		t.each(Line{At: at, Kind: kind, Text: line})
	}
}
