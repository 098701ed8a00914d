package replay

import (
	"strconv"
	"strings"
	"time"

	uv "github.com/charmbracelet/ultraviolet"
	"github.com/charmbracelet/x/ansi"
)

// frameEvery is the minimum interval between frames.
const frameEvery = 50 * time.Millisecond

// Film is a sequence of terminal screens, which is sent to the player as JSON. The zero value is an empty
// film.
type Film struct {
	// Rows holds each distinct row once, as alternating text spans and their style classes. The classes are f0
	// to f7 for the foreground color or g0 to g7 for the background color, b for bold and u for underlined. No
	// style can hide text.
	Rows [][]string `json:"rows"`
	// Frames holds one list of numbers per frame: the milliseconds since the first piece, the width and height,
	// and the cursor's column and row (both -1 if hidden). Then, for each changed row, come its number and its
	// index in Rows.
	Frames [][]int64 `json:"frames"`

	size  int
	index map[string]int // maps a row's content to its index in Rows
	shown []int          // indexes of the rows in the last frame
	dirty bool           // there are changes that no frame has captured yet
	first time.Duration  // time of the first uncaptured change
	last  time.Duration
}

// Size returns the approximate size of the film in bytes, both as JSON and in memory.
func (f *Film) Size() int { return f.size }

// Columns returns the width of the widest frame.
func (f *Film) Columns() (width int) {
	for _, frame := range f.Frames {
		width = max(width, int(frame[1]))
	}
	return width
}

func (f *Film) changed(at time.Duration) {
	if f == nil {
		return
	}
	if !f.dirty {
		f.dirty, f.first = true, at
	}
	f.last = at
}

// before captures a frame if one is due. It is called before the terminal receives a piece with the given
// time.
func (f *Film) before(at time.Duration, t *terminal) {
	if f != nil && at-f.first >= frameEvery {
		f.capture(t)
	}
}

func (f *Film) capture(t *terminal) {
	if f == nil || !f.dirty {
		return
	}

	x, y := t.cursor()
	if t.noCursor {
		x, y = -1, -1
	}

	frame := []int64{f.last.Milliseconds(), int64(t.columns), int64(t.rows), int64(x), int64(y)}
	f.shown = f.shown[:min(len(f.shown), t.rows)]
	for y, r := range t.lines {
		if !r.drawn {
			r.drawn, r.look = true, f.add(t, y)
		}
		if y == len(f.shown) {
			f.shown = append(f.shown, -1)
		}
		if f.shown[y] != r.look {
			f.shown[y], frame = r.look, append(frame, int64(y), int64(r.look))
		}
	}

	f.Frames, f.dirty = append(f.Frames, frame), false
	f.size += 8 * len(frame)
}

// add adds screen row y to Rows, unless it is already there, and returns its index.
func (f *Film) add(t *terminal, y int) int {
	end := t.columns
	for end > 0 && t.vt.CellAt(end-1, y).Content == " " && classOf(&t.vt.CellAt(end-1, y).Style) == "" {
		end--
	}

	spans := []string{}
	for x := 0; x < end; {
		var text strings.Builder
		class := classOf(&t.vt.CellAt(x, y).Style)
		for ; x < end && (t.vt.CellAt(x, y).Width == 0 || classOf(&t.vt.CellAt(x, y).Style) == class); x++ {
			text.WriteString(t.vt.CellAt(x, y).Content)
		}
		spans = append(spans, text.String(), class)
	}

	key := strings.Join(spans, "\n")
	if i, known := f.index[key]; known {
		return i
	}

	if f.index == nil {
		f.index = map[string]int{}
	}
	f.index[key], f.Rows = len(f.Rows), append(f.Rows, spans)
	f.size += 2*len(key) + 16*len(spans)
	return len(f.Rows) - 1
}

// classOf returns the style classes of a cell. It sets only the background color or else the foreground
// color, so that text cannot be hidden by making both the same.
func classOf(s *uv.Style) string {
	fg, bg := s.Fg, s.Bg
	if s.Attrs&uv.AttrReverse != 0 {
		fg, bg = bg, fg
		if bg == nil {
			bg = ansi.White
		}
	}

	var class string
	if bg != nil && ansi.Convert16(bg)%8 != ansi.Black {
		class = " g" + strconv.Itoa(int(ansi.Convert16(bg)%8))
	} else if fg != nil {
		class = " f" + strconv.Itoa(int(ansi.Convert16(fg)%8))
	}

	if s.Attrs&uv.AttrBold != 0 {
		class += " b"
	}
	if s.Underline != uv.UnderlineNone {
		class += " u"
	}
	return strings.TrimSpace(class)
}
