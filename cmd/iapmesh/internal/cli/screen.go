package cli

import (
	"crypto/rand"
	"fmt"
	"io"
	"os"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/term"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// screen is where all output of a command goes. Users and other nodes, also a stolen one, choose a part of
// that text: their versions, names and paths must not steer the terminal of an administrator. Lines and our own
// colours are let through, and nothing else that is no text.
type screen struct{ w io.Writer }

// ours begins our own colours on their way to the screen. It is random, so that no text of others can hold it.
var ours = rand.Text()

var lineOrColour = lazy.MustCompile("\n|" + ours + "\\[[0-9]+m")

// Write writes p as printable shows it. Whoever writes, writes whole lines.
func (s screen) Write(p []byte) (int, error) {
	var out strings.Builder
	for rest := string(p); rest != ""; {
		next := lineOrColour.Compiled().FindStringIndex(rest)
		if next == nil {
			next = []int{len(rest), len(rest)}
		}
		out.WriteString(Printable(rest[:next[0]]))
		out.WriteString(strings.Replace(rest[next[0]:next[1]], ours, "\x1b", 1))
		rest = rest[next[1]:]
	}
	if _, err := io.WriteString(s.w, out.String()); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Printable replaces what steers a terminal by \u and four digits: control characters, also those from 0x80
// to 0x9f, and marks that turn the direction of text. In JSON, that means the same character.
func Printable(text string) string {
	steers := func(r rune) bool {
		return r != '\t' && unicode.IsControl(r) || unicode.Is(unicode.Bidi_Control, r) || r == '\u2028' ||
			r == '\u2029'
	}
	if utf8.ValidString(text) && strings.IndexFunc(text, steers) < 0 {
		return text
	}
	var out strings.Builder
	for _, r := range text { // what is not UTF-8 becomes U+FFFD
		if steers(r) {
			fmt.Fprintf(&out, `\u%04x`, r)
		} else {
			out.WriteRune(r)
		}
	}
	return out.String()
}

// Underlying returns the writer that [SafeOutput] has wrapped.
func Underlying(w io.Writer) io.Writer {
	if r, ok := w.(redactor); ok {
		w = r.w
	}
	if p, ok := w.(*page); ok {
		w = p.under
	}
	if s, ok := w.(screen); ok {
		w = s.w
	}
	return w
}

// IsTerminal reports whether w is a terminal that may be coloured and overwritten.
func IsTerminal(w io.Writer) bool {
	f, ok := Underlying(w).(*os.File)
	return ok && os.Getenv("NO_COLOR") == "" && os.Getenv("TERM") != "dumb" && term.IsTerminal(int(f.Fd()))
}

// ControlTerminal moves the cursor of a terminal, or clears a part of it.
func ControlTerminal(terminal io.Writer, codes string, args ...any) {
	fmt.Fprintf(Underlying(terminal), codes, args...)
}
