package replay

import (
	"slices"
	"strings"
	"time"
)

// A row of the screen becomes a line of the transcript as late as possible, so that a corrected command
// reads as it ran: when it scrolls away, when the screen is cleared or drawn anew, and before a note. Text
// that is lost while its line is still being written becomes an Erased line. A line that is Shown is not
// written again before it has a new character or another text: report sees to that, whatever asks for it.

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
	written string        // its text when it was last Shown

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
	if t.resized != "" && y == to-1 {
		if t.textOf(from, to) == t.resized {
			t.report(from, to, Shown)
		}
		t.resized = ""
	}
	for _, r := range t.lines[from:to] {
		r.ended = y == to-1 // a line editor also moves down within its line
	}
}

// change is called before a row changes, and the cells from ≤ x < to are lost.
func (t *terminal) change(y, from, to int) {
	t.save(y, from, to)
	t.touch(y)
}

func (t *terminal) touch(y int) {
	r := t.lines[y]
	r.at, r.pending, r.ended, r.drawn = t.now, true, false, false
}

// save reports what the transcript would lack without the cells from ≤ x < to.
func (t *terminal) save(y, from, to int) {
	if r := t.lines[y]; r.pending && r.ended { // nobody can correct a command that has run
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
//
// When a command needs fewer rows than before, readline erases from its new end, and then each row that is
// left over. The line feeds by which it goes there do not end the command.
func (t *terminal) erase(y, from, to int) {
	if y > 0 && t.lines[y-1] == t.shortened {
		first, _ := t.lineOf(y - 1)
		for _, r := range t.lines[first:y] {
			r.ended = false
		}
	}
	t.shortened = nil
	if r := t.lines[y]; t.screen == t.main && r.wraps && to >= t.columns {
		t.shortened = r
		_, end := t.lineOf(y)
		for rest := y + 1; rest < end; rest++ { // while they are still a part of this line
			t.save(rest, 0, t.columns)
		}
	}
	t.eraseRows(y, y+1, from, to)
}

// eraseRows is erase for row first, and for the whole rows after it and before end. It saves all before it
// touches one: a touched row still has its old text.
func (t *terminal) eraseRows(first, end, from, to int) {
	var changed []int
	for y, x := first, from; y < end; y, x = y+1, 0 {
		if t.hasText(y, x, to) {
			t.save(y, x, to)
			changed = append(changed, y)
		}
	}
	for _, y := range changed {
		t.touch(y)
	}
	for _, r := range t.lines[first:end] {
		r.drawn, r.wraps = false, r.wraps && to < t.columns
	}
	t.full = false
}

func (t *terminal) hasText(y, from, to int) bool {
	for x := from; x < min(to, t.columns); x++ {
		if t.vt.CellAt(x, y).Content != " " {
			return true
		}
	}
	return false
}

// beforeResize shows all lines but one that is being typed and will still fit, whose row it returns. A longer
// one is remembered, because the shell draws it anew.
func (t *terminal) beforeResize(columns int) (typed *row) {
	defer t.showAll()
	x, y := t.cursor()
	from, to := t.lineOf(y)
	switch r := t.lines[y]; {
	case t.screen != t.main, r.ended, !t.isPending(from, to):
	case to-from == 1 && !t.full && x < columns && !t.hasText(y, columns, t.columns):
		r.pending = false
		return r
	default:
		t.show(to)
		t.resized = t.textOf(from, to)
	}
	return nil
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

// textOf is the text of the rows from ≤ y < to, without blanks at its end.
func (s *screen) textOf(from, to int) string {
	var text strings.Builder
	for y := from; y < to; y++ {
		for x := range s.vt.Width() {
			text.WriteString(s.vt.CellAt(x, y).Content)
		}
	}
	return strings.TrimRight(text.String(), " ")
}

// report writes the rows of one line to the transcript, unless they are blank or it has them already.
func (t *terminal) report(from, to int, kind Kind) {
	var at time.Duration
	isNew := kind != Shown
	for y := from; y < to; y++ {
		r := t.lines[y]
		at, r.pending = max(at, r.at), kind != Shown
		if kind == Shown {
			text := t.textOf(y, y+1)
			isNew, r.written = isNew || text != r.written || t.losesText(y, 0, t.columns), text
		} else {
			r.written = ""
		}
		for x := range t.columns {
			t.vt.CellAt(x, y).Link.Params = ""
		}
	}
	line := t.textOf(from, to)
	_, cursor := t.cursor()
	if !isNew || line == "" || line == t.resized && from <= cursor && cursor < to {
		return
	}
	if line == "~" && t.screen != t.main { // an editor fills the rows after the end of its file so
		kind = Erased
	}
	if kind == Shown {
		t.resized = ""
	}
	t.each(Line{At: at, Kind: kind, Text: line})
}
