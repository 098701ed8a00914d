package cli

import (
	"crypto/rand"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/term"

	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// sanitizer filters all output of a command. Parts of that output, such as versions, names and paths, come
// from users and other nodes, which may be compromised, and must not control an administrator's terminal. The
// sanitizer passes through newlines and the CLI's own color codes, and escapes other control sequences.
type sanitizer struct{ w io.Writer }

// escapeToken replaces the ESC character in the CLI's own color codes until they reach the sanitizer. It is
// random, so that untrusted text cannot contain it.
var escapeToken = rand.Text()

var ownColor = lazy.MustCompile(escapeToken + "\\[[0-9]+m")

// Write writes p after escaping it. Callers must write whole lines.
func (s sanitizer) Write(p []byte) (int, error) {
	var out strings.Builder
	for rest := string(p); rest != ""; {
		next := ownColor.Compiled().FindStringIndex(rest)
		if next == nil {
			next = []int{len(rest), len(rest)}
		}
		out.WriteString(escape.Lines(rest[:next[0]]))
		out.WriteString(strings.Replace(rest[next[0]:next[1]], escapeToken, "\x1b", 1))
		rest = rest[next[1]:]
	}
	if _, err := io.WriteString(s.w, out.String()); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Underlying returns the writer that [SafeOutput] has wrapped.
func Underlying(w io.Writer) io.Writer {
	if r, ok := w.(redactor); ok {
		w = r.w
	}
	if p, ok := w.(*watchFrame); ok {
		w = p.under
	}
	if s, ok := w.(sanitizer); ok {
		w = s.w
	}
	return w
}

// IsTerminal reports whether w is a terminal on which color and cursor control may be used.
func IsTerminal(w io.Writer) bool {
	return os.Getenv("NO_COLOR") == "" && os.Getenv("TERM") != "dumb" && IsInteractive(w)
}

// IsInteractive reports whether w is a terminal, with or without color. A command may then use a layout for
// people. In a pipe or a file, it must keep the released layout, which scripts read.
func IsInteractive(w io.Writer) bool {
	f, ok := Underlying(w).(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// ControlTerminal writes control codes, such as cursor movements, directly to a terminal.
func ControlTerminal(terminal io.Writer, codes string, args ...any) {
	fmt.Fprintf(Underlying(terminal), codes, args...)
}
