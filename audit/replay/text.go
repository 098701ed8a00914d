package replay

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Text formats a transcript for display in a terminal. The marker after the time shows the kind of line:
//
//	0:00 [iapmesh: shell channel=1]
//	0:03 ~ $ echo helo
//	0:05 | $ echo hello
type Text struct {
	To     io.Writer
	Erased bool // whether to write erased lines, instead of a note that counts them

	skipped int
	at      time.Duration // time of the first skipped line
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
	// Escape the note prefix anywhere in the text, because a long line can wrap just before it.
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

// Err returns the first write error.
func (t *Text) Err() error { return t.err }

// Finish writes any pending count of erased lines, followed by the notes with the given time.
func (t *Text) Finish(at time.Duration, notes []string) error {
	t.countSkipped()
	for _, text := range notes {
		t.Add(Line{At: at, Kind: Note, Text: oneLine(text)})
	}
	return t.err
}
