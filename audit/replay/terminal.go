package replay

import (
	"cmp"
	"slices"
	"strconv"
	"time"
	"unicode"
	"unicode/utf8"

	"charm.land/cvt"
	uv "github.com/charmbracelet/ultraviolet"
	"github.com/charmbracelet/x/ansi"
	"github.com/charmbracelet/x/ansi/parser"

	"github.com/iapmesh/iapmesh/internal/text/escape"
)

// The emulator never receives the user's raw bytes, because it blocks when answering a query, repeats and
// erases as many times as a parameter specifies, and panics on margins outside the screen. This file parses
// the bytes instead, and forwards only known sequences, with parameters clamped to the screen. Parsing here
// also lets lines.go report text just before it is lost.

const (
	maxColumns = 300
	maxRows    = 100
	minSize    = 2
	maxCell    = 16      // maximum bytes of a character with its combining marks
	maxString  = 1 << 10 // maximum bytes of a control string per transcript line
)

type size struct{ columns, rows int }

// terminal emulates all terminals of a connection as one, because recorded output does not identify its
// channel.
type terminal struct {
	*screen // the active screen
	// main is the primary screen. The alternate screen needs a separate emulator, because the built-in one's
	// scrollback cannot be limited.
	main  *screen
	other *screen // the alternate screen; nil until first used
	size
	each func(Line)
	now  time.Duration

	parser     *ansi.Parser
	held       []byte // an incomplete UTF-8 sequence
	text       []byte // the control string being read
	lastString string

	modes
	lastRune rune
	lastRow  *row          // the row in which the last new character was printed
	shownAt  time.Duration // time of the last showAll
	resized  string        // the line reported as Shown by a resize, until that line ends

	// shortened is the row that became the end of its line in the last erase. Printing resets it to nil.
	shortened *row
}

// modes holds the terminal modes that the emulator lacks, or that would make it lose characters.
type modes struct {
	noWrap, insert, noCursor bool
	drawing                  [2]bool // whether G0 and G1 use the line-drawing character set
	shifted                  int     // the active character set: 0 for G0, 1 for G1
}

// screen is an emulator together with the transcript state of its rows.
type screen struct {
	vt          *cvt.Emulator
	lines       []*row
	top, bottom int  // the scrolling region, rows [top, bottom)
	full        bool // the last column was printed, so the next character wraps
}

func newScreen(s size) *screen {
	e := cvt.NewEmulator(s.columns, s.rows)
	e.SetScrollbackSize(1)
	out := &screen{vt: e, bottom: s.rows}
	out.send(ansi.ResetModeAutoWrap)
	for range s.rows {
		out.lines = append(out.lines, new(row))
	}
	return out
}

func (s *screen) send(text string) {
	_, _ = s.vt.WriteString(text) // fails only after Close
}

// control sends a control sequence with one parameter.
func (s *screen) control(n int, final byte) { s.send("\x1b[" + strconv.Itoa(n) + string(final)) }

func (s *screen) cursor() (x, y int) {
	at := s.vt.CursorPosition()
	return at.X, at.Y
}

func (s *screen) moveTo(x, y int) {
	s.full = false
	s.send(ansi.CursorPosition(x+1, y+1))
}

func newTerminal(s size, now time.Duration, onLine func(Line)) *terminal {
	t := &terminal{main: newScreen(s), size: s, each: onLine, now: now, shownAt: now, parser: ansi.NewParser()}
	t.screen = t.main
	t.parser.SetHandler(ansi.Handler{Print: t.print, Execute: t.execute, HandleCsi: t.csi, HandleEsc: t.escape})
	return t
}

// write processes terminal output. It passes only ASCII to the parser, which would swallow the bytes that
// follow invalid UTF-8.
func (t *terminal) write(data []byte) {
	data = slices.Concat(t.held, data)
	for len(data) > 0 && utf8.FullRune(data) {
		r, n := utf8.DecodeRune(data)
		switch {
		case t.inString() && !t.endsString(r):
			t.text = append(t.text, data[:n]...)
			if len(t.text) >= maxString {
				t.endString()
			}
		case r > unicode.MaxASCII:
			t.parser.Reset()
			t.print(r)
		default:
			t.endString()
			t.parser.Advance(byte(r))
		}

		data = data[n:]
	}
	t.held = slices.Clone(data)
}

func (t *terminal) inString() bool {
	switch t.parser.State() {
	case parser.OscStringState, parser.DcsStringState, parser.SosStringState, parser.PmStringState,
		parser.ApcStringState:
		return true
	}
	return false
}

func (t *terminal) endsString(r rune) bool {
	return r == ansi.ESC || r == ansi.CAN || r == ansi.SUB ||
		r == ansi.BEL && t.parser.State() == parser.OscStringState
}

// endString reports a completed control string, such as a window title. Terminals do not print control
// strings, but one can carry a whole file to the user's clipboard. Repeats are skipped, because shells send
// the same string with every prompt.
func (t *terminal) endString() {
	if len(t.text) == 0 {
		return
	}
	if text := string(t.text); text != t.lastString {
		t.lastString = text
		t.showEnded()
		t.each(Line{At: t.now, Kind: Erased,
			Text: "control string: " + escape.Line(string(t.text))})
	}
	t.text = t.text[:0]
}

// resync discards a partial sequence whose remainder is missing.
func (t *terminal) resync() {
	t.parser.Reset()
	t.held = nil
}

func (t *terminal) print(r rune) {
	t.shortened = nil
	text, width := string(r), 1
	if r > unicode.MaxASCII {
		width = ansi.StringWidth(text)
		if width == 0 && unicode.IsMark(r) && t.combine(text) {
			return
		}
		// Zero-width joiners in emoji and some scripts.
		if (r == '\u200c' || r == '\u200d') && t.lastRune > unicode.MaxASCII {
			return
		}
		if width < 1 || width > 2 || !unicode.IsGraphic(r) {
			text, width = string(utf8.RuneError), 1
		}
	} else if drawn := cvt.SpecialDrawing[byte(r)]; drawn != "" && t.drawing[t.shifted] {
		text = drawn
	}

	x, y := t.cursor()
	if fits := x+width <= t.columns; t.noWrap && !fits {
		t.moveTo(t.columns-width, y)
	} else if !t.noWrap && (t.full || !fits) {
		t.lines[y].wraps = y+1 < t.rows || y+1 == t.bottom
		t.send("\r")
		t.index()
	}

	if t.insert {
		t.shift(width)
	}

	x, y = t.cursor()
	cell := t.vt.CellAt(x, y)
	if cell.Content != text {
		t.change(y, x, x+width)
		cell.Link.Params, t.lastRow = unreported, t.lines[y]
	}
	state := cell.Link
	t.send(text)
	cell.Link = state
	t.full, t.lastRune, t.lines[y].drawn = x+width >= t.columns, r, false
}

// combine adds a combining mark to the character before the cursor, and reports whether the cell had room for
// it.
func (t *terminal) combine(mark string) bool {
	x, y := t.cursor()
	if !t.full {
		x--
	}
	cell := t.vt.CellAt(x, y)
	if cell == nil || cell.Width == 0 || len(cell.Content)+len(mark) > maxCell {
		return false
	}
	t.change(y, x, x)
	cell.Content, cell.Link.Params = cell.Content+mark, unreported
	return true
}

func (t *terminal) execute(b byte) {
	switch b {
	case ansi.LF, ansi.VT, ansi.FF:
		t.endLine()
		t.index()
	case ansi.CR, ansi.BS:
		t.full = false
		t.send(string(b))
	case ansi.HT:
		t.send("\t")
	case ansi.SO:
		t.shifted = 1
	case ansi.SI:
		t.shifted = 0
	}
}

// index moves the cursor down one row, scrolling at the bottom margin.
func (t *terminal) index() {
	if _, y := t.cursor(); y == t.bottom-1 {
		t.scroll(t.top, 1)
	}
	t.full = false
	t.send("\n")
}

func (t *terminal) escape(cmd ansi.Cmd) {
	if set := cmd.Intermediate(); set != 0 {
		if set == '(' || set == ')' {
			t.drawing[set-'('] = cmd.Final() == '0'
		}
		return
	}

	switch cmd.Final() {
	case 'E':
		t.execute(ansi.CR)
		t.execute(ansi.LF)
	case 'D':
		t.execute(ansi.LF)
	case 'M':
		if _, y := t.cursor(); y == t.top {
			t.scroll(t.top, -1)
		}
		t.full = false
		t.send("\x1bM")
	case '7', 'H':
		t.send("\x1b" + string(cmd.Final()))
	case '8':
		t.send("\x1b8")
		t.moveTo(t.cursor()) // clamp the restored cursor, in case the screen has shrunk
	case 'c':
		t.switchTo(t.main)
		t.reset()
		t.modes = modes{}
	}
}

func (t *terminal) reset() {
	t.showAll()
	t.send(ansi.ResetStyle)
	t.setMargins(0, t.rows)
	t.eraseScreen(2)
}

func (t *terminal) setMargins(top, bottom int) {
	if bottom-top >= minSize {
		t.top, t.bottom, t.full = top, bottom, false
		t.send(ansi.SetTopBottomMargins(top+1, bottom))
	}
}

// csi handles an ECMA-48 or xterm control sequence.
func (t *terminal) csi(cmd ansi.Cmd, params ansi.Params) {
	param := func(i, lo, hi int) int {
		n, _, _ := params.Param(i, lo)
		return min(max(n, lo), hi)
	}

	final := cmd.Final()
	if cmd.Intermediate() == 0 && (final == 'h' || final == 'l') {
		params.ForEach(0, func(_, mode int, _ bool) { t.setMode(cmd.Prefix(), mode, final == 'h') })
	}
	if cmd.Prefix() != 0 || cmd.Intermediate() != 0 {
		return
	}

	n := param(0, 1, maxColumns)
	x, y := t.cursor()
	switch final {
	case 'A', 'B', 'C', 'D', 'E', 'F', 'G', 'I', 'Z', '`', 'a', 'd', 'e':
		t.full = false
		t.control(n, final)
	case 'H', 'f':
		t.moveTo(param(1, 1, t.columns)-1, n-1)
	case 'J':
		t.eraseScreen(param(0, 0, 3))
	case 'K':
		if part := param(0, 0, 3); part < 3 {
			t.erase(y, [...]int{x, 0, 0}[part], [...]int{t.columns, x + 1, t.columns}[part])
			t.control(part, final)
		}
	case 'X':
		t.erase(y, x, x+n)
		t.control(n, final)
	case '@':
		t.shift(n)
	case 'P':
		t.shift(-n)
	case 'L', 'M', 'S', 'T':
		t.scrollBy(final, n)
	case 'b':
		for i := 0; i < min(n, t.columns) && t.lastRune != 0; i++ {
			t.print(t.lastRune)
		}
	case 'g':
		t.control(param(0, 0, 4), final)
	case 'm':
		t.style(params)
	case 'r':
		bottom := cmp.Or(param(1, 0, t.rows), t.rows)
		t.setMargins(n-1, bottom)
	case 's':
		t.escape('7')
	case 'u':
		t.escape('8')
	}
}

func (t *terminal) style(params ansi.Params) {
	text := []byte("\x1b[")
	params.ForEach(0, func(i, n int, more bool) {
		text = strconv.AppendInt(text, int64(min(max(n, 0), 255)), 10)
		if i < len(params)-1 && more {
			text = append(text, ':')
		} else if i < len(params)-1 {
			text = append(text, ';')
		}
	})
	t.send(string(append(text, 'm')))
}

func (t *terminal) setMode(prefix byte, mode int, on bool) {
	switch {
	case prefix == 0 && mode == 4:
		t.insert = on
	case prefix != '?':
	case mode == 7:
		t.noWrap = !on
	case mode == 25:
		t.noCursor = !on
	case mode != 47 && mode != 1047 && mode != 1049:
	case !on:
		t.switchTo(t.main)
	case t.screen == t.main:
		if t.other == nil {
			t.other = newScreen(t.size)
		}
		t.switchTo(t.other)
		t.reset()
	}
}

func (t *terminal) switchTo(s *screen) {
	t.showAll()
	t.screen = s
}

// eraseScreen erases below the cursor (0), above it (1), or all (2).
func (t *terminal) eraseScreen(part int) {
	x, y := t.cursor()
	switch {
	// Erasing from the top left corner also clears the whole screen, unless the first row has unreported
	// changes, in which case a shell may just be editing that row.
	case part == 2, part == 0 && x+y == 0 && !t.lines[0].pending:
		t.showAll()
		t.eraseRows(0, t.rows, 0, t.columns)
	case part == 0:
		t.eraseRows(y, t.rows, x, t.columns)
	case part == 1:
		t.eraseRows(0, y+1, 0, t.columns) // the emulator erases the cursor's entire row
	default:
		return
	}
	t.control(part, 'J')
}

// scrollBy inserts lines (L), deletes them (M), or scrolls up (S) or down (T).
func (t *terminal) scrollBy(final byte, n int) {
	from := t.top
	if final == 'L' || final == 'M' {
		_, from = t.cursor()
	}
	if from < t.top || from >= t.bottom {
		return
	}
	n = min(n, t.bottom-from)
	if final == 'L' || final == 'T' {
		t.scroll(from, -n)
	} else {
		t.scroll(from, n)
	}
	t.full = false
	t.control(n, final)
}

// shift inserts n blanks at the cursor, or deletes -n characters if n is negative. It moves the cells itself,
// because the emulator would erase the wide characters that it moves.
func (t *terminal) shift(n int) {
	x, y := t.cursor()
	count := min(max(n, -n), t.columns-x)
	if t.vt.CellAt(x, y).Width == 0 { // the right half of a wide character
		t.change(y, x, x+1)
		t.vt.SetCell(x, y, nil)
	}

	if n > 0 {
		t.change(y, t.columns-count, t.columns)
	} else {
		t.change(y, x, x+count)
	}

	for i := range t.columns - x {
		to, from := x+i, x+i+count
		if n > 0 {
			to, from = t.columns-1-i, t.columns-1-i-count
		}
		cell := uv.EmptyCell
		if from >= x && from < t.columns {
			cell = *t.vt.CellAt(from, y)
		}
		// A wide character that lost its other half.
		if cell.Width == 0 && from == x+count && n < 0 || to+cell.Width > t.columns {
			cell = uv.EmptyCell
		}
		*t.vt.CellAt(to, y) = cell
	}
	t.full = false
}

// resize changes the terminal size, keeping the cursor's row on the screen. It does not rewrap lines.
func (t *terminal) resize(to size) {
	if to == t.size {
		return
	}

	typed := t.beforeResize(to.columns)
	for _, s := range []*screen{t.main, t.other} {
		if s == nil {
			continue
		}
		if x, y := s.cursor(); y >= to.rows {
			s.send(ansi.SetTopBottomMargins(1, t.rows))
			s.control(y+1-to.rows, 'S')
			s.moveTo(x, to.rows-1)
		}
		s.vt.Resize(to.columns, to.rows)
		s.lines, s.top, s.bottom, s.full = nil, 0, to.rows, false
		for y := range to.rows {
			s.lines = append(s.lines, &row{written: s.textOf(y, y+1)})
		}
	}

	if _, y := t.cursor(); typed != nil {
		t.lines[y], typed.pending, typed.drawn = typed, true, false
	}
	t.size = to
}
