package replay

import (
	"slices"
	"strings"
	"time"
)

// A screen row is written to the transcript as late as possible, so that an edited command appears in the
// form that ran. That happens when the row scrolls away, when the screen is cleared or redrawn, and before a
// note. Text that is lost while its line is still being written becomes an Erased line. The report method
// ensures that a Shown line is not written again until it has a new character or different text.

// redrawEvery is how often the screen of a program that draws in place is copied to the transcript. Text that
// the program draws and replaces in between is reported as Erased.
const redrawEvery = 2 * time.Second

// unreported marks a cell whose character is not in the transcript yet. The mark is stored in the cell's
// hyperlink field, which users cannot set, so that it moves with the cell.
const unreported = "new"

// row is the transcript state of one screen row.
type row struct {
	at      time.Duration // time of the last change
	pending bool          // changed since it was last reported as Shown
	ended   bool          // a line feed has followed the last change
	wraps   bool          // the line continues in the next row
	written string        // the text last reported as Shown

	drawn bool // whether look is up to date
	look  int  // the row's index in Film.Rows
}

// lineOf returns the range of rows [from, to) of the wrapped line that contains row y.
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
		r.ended = y == to-1 // a line editor also sends line feeds within a wrapped line
	}
}

// change saves any unreported text in the cells [from, to) of row y, and marks the row as changed. It must be
// called before those cells are overwritten.
func (t *terminal) change(y, from, to int) {
	t.save(y, from, to)
	t.touch(y)
}

func (t *terminal) touch(y int) {
	r := t.lines[y]
	r.at, r.pending, r.ended, r.drawn = t.now, true, false, false
}

// save reports any text in the cells [from, to) of row y that the transcript would otherwise miss.
func (t *terminal) save(y, from, to int) {
	if r := t.lines[y]; r.pending && r.ended { // the command has already run, so this is not an edit of it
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

// losesText reports whether any cell in [from, to) of row y has a character that is not in the transcript
// yet.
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

// erase must be called before the cells [from, to) of row y are erased.
//
// When an edited command needs fewer rows than before, readline erases from its new end, and then erases each
// leftover row. The line feeds that it sends to reach those rows do not end the command.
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
		for rest := y + 1; rest < end; rest++ { // save these rows while they still belong to this line
			t.save(rest, 0, t.columns)
		}
	}
	t.eraseRows(y, y+1, from, to)
}

// eraseRows prepares for erasing the rows [first, end), starting at column from in the first row. It saves
// all rows before it marks any as changed, because a marked row still has its old text.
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

// beforeResize reports all lines as Shown, except a line that is being typed and will still fit, whose row it
// returns. A typed line that does not fit is remembered in t.resized, because the shell will redraw it.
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

// scroll must be called before the rows between from and the bottom margin scroll up by n, or down if n is
// negative.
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

// cut reports the line that contains row y, then splits it into one line per row, so that no row is reported
// twice.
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

// showEnded reports the changed lines above the cursor's line.
func (t *terminal) showEnded() {
	_, y := t.cursor()
	from, _ := t.lineOf(y)
	t.show(from)
}

// show reports the changed lines that start above row end.
func (t *terminal) show(end int) {
	for y := 0; y < end; {
		from, to := t.lineOf(y)
		if t.isPending(from, to) {
			t.report(from, to, Shown)
		}
		y = to
	}
}

// textOf returns the text of the rows [from, to), without trailing spaces.
func (s *screen) textOf(from, to int) string {
	var text strings.Builder
	for y := from; y < to; y++ {
		for x := range s.vt.Width() {
			text.WriteString(s.vt.CellAt(x, y).Content)
		}
	}
	return strings.TrimRight(text.String(), " ")
}

// report writes the rows [from, to) to the transcript as one line, unless they are blank or were already
// reported.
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

	if line == "~" && t.screen != t.main { // editors such as vi fill the rows past the end of the file with ~
		kind = Erased
	}
	if kind == Shown {
		t.resized = ""
	}

	t.each(Line{At: at, Kind: kind, Text: line})
}
