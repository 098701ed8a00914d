package mesh

import (
	"bytes"
	"fmt"
	"io"
	"sync"
)

const maxLine = 16 << 10

// lines is a writer that prefixes each line and writes only complete lines, so that the output of several
// processes does not interleave.
type lines struct {
	out    io.Writer
	prefix string

	mu      sync.Mutex // guards pending
	pending []byte
}

// Write buffers an incomplete last line until its newline arrives or it reaches maxLine bytes.
func (l *lines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.pending = append(l.pending, p...)

	var out bytes.Buffer
	for {
		line, rest, found := bytes.Cut(l.pending, []byte{'\n'})
		if !found && len(l.pending) < maxLine {
			break
		}
		fmt.Fprintf(&out, "%s%s\n", l.prefix, line)
		l.pending = rest
	}

	l.pending = bytes.Clone(l.pending)
	if out.Len() > 0 {
		if _, err := l.out.Write(out.Bytes()); err != nil {
			return 0, err
		}
	}
	return len(p), nil
}

// label returns the prefix for a process's output lines.
func label(name string) string { return fmt.Sprintf("%-8s │ ", name) }
