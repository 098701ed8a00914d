package replay

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Text writes a transcript for a terminal. What follows the time says whose line it is:
//
//	0:00 [iapmesh: shell channel=1]
//	0:03 ~ $ echo helo
//	0:05 | $ echo hello
type Text struct {
	To     io.Writer
	Erased bool // erased lines are written; otherwise a note counts them

	skipped int
	at      time.Duration // of the first of them
	err     error
}

// Add writes a line.
func (t *Text) Add(l Line) {
	if l.Kind == Erased && !t.Erased {
		if t.skipped == 0 {
			t.at = l.At
		}
		t.skipped++
		return
	}
	t.countSkipped()
	// A long line can wrap just before what looks like a note.
	text := strings.ReplaceAll(l.Text, "[iapmesh:", `[iapmesh\:`)
	switch l.Kind {
	case Note:
		t.write(l.At, "[iapmesh: "+text+"]")
	case Erased:
		t.write(l.At, "~ "+text)
	case Command:
		t.write(l.At, "> "+text)
	case Shown:
		t.write(l.At, "| "+text)
	}
}

func (t *Text) countSkipped() {
	if t.skipped > 0 {
		t.write(t.at, fmt.Sprintf("[iapmesh: %d %s]", t.skipped, phrase.Noun(t.skipped, "erased line")))
		t.skipped = 0
	}
}

func (t *Text) write(at time.Duration, text string) {
	if t.err == nil {
		_, t.err = fmt.Fprintf(t.To, "%7s %s\n", Clock(at), text)
	}
}

// Err is the first error of the writer.
func (t *Text) Err() error { return t.err }

// Finish writes what was held back, and notes at this time.
func (t *Text) Finish(at time.Duration, notes []string) error {
	t.countSkipped()
	for _, text := range notes {
		t.Add(Line{At: at, Kind: Note, Text: oneLine(text)})
	}
	return t.err
}
