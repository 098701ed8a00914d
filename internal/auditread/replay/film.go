package replay

import (
	"strconv"
	"strings"
	"time"

	uv "github.com/charmbracelet/ultraviolet"
	"github.com/charmbracelet/x/ansi"
)

// frameEvery is the least time between two frames.
const frameEvery = 50 * time.Millisecond

// Film is the screens of a terminal, as a player gets them in JSON. The zero value is empty.
type Film struct {
	// Rows has each row once: texts, each followed by its classes. These are f0 to f7 for the colour of the text
	// or g0 to g7 for that of the ground, b for bold and u for underlined. No style hides text.
	Rows [][]string `json:"rows"`
	// A frame is: milliseconds since the first piece; columns and rows; the column and the row of the cursor,
	// or -1 twice; and for each row that has changed, its number and its index in Rows.
	Frames [][]int64 `json:"frames"`

	size  int
	index map[string]int // of Rows
	shown []int          // by the last frame
	waits bool           // a change is in no frame yet
	first time.Duration  // of these changes
	last  time.Duration
}

// Size is about how many bytes the film has in JSON, and in memory.
func (f *Film) Size() int { return f.size }

// Columns is the width of the widest frame.
func (f *Film) Columns() (most int) {
	for _, frame := range f.Frames {
		most = max(most, int(frame[1]))
	}
	return most
}

func (f *Film) changed(at time.Duration) {
	if f == nil {
		return
	}
	if !f.waits {
		f.waits, f.first = true, at
	}
	f.last = at
}

// before is called before the terminal gets a piece of this time.
func (f *Film) before(at time.Duration, t *terminal) {
	if f != nil && at-f.first >= frameEvery {
		f.shoot(t)
	}
}

func (f *Film) shoot(t *terminal) {
	if f == nil || !f.waits {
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
	f.Frames, f.waits = append(f.Frames, frame), false
	f.size += 8 * len(frame)
}

// add returns the index of a row in Rows.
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

// classOf gives a cell one colour, of its ground or else of its text. So both can never be the same.
func classOf(s *uv.Style) string {
	text, ground := s.Fg, s.Bg
	if s.Attrs&uv.AttrReverse != 0 {
		text, ground = ground, text
		if ground == nil {
			ground = ansi.White
		}
	}
	var class string
	if ground != nil && ansi.Convert16(ground)%8 != ansi.Black {
		class = " g" + strconv.Itoa(int(ansi.Convert16(ground)%8))
	} else if text != nil {
		class = " f" + strconv.Itoa(int(ansi.Convert16(text)%8))
	}
	if s.Attrs&uv.AttrBold != 0 {
		class += " b"
	}
	if s.Underline != uv.UnderlineNone {
		class += " u"
	}
	return strings.TrimSpace(class)
}
