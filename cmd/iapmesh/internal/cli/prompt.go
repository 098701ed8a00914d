package cli

import (
	"context"
	"errors"
	"io"
	"os"

	"golang.org/x/term"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
)

// Errors returned when the user aborts a command at a prompt. They have a fault kind, because an error
// without one would be reported as a bug.
var (
	ErrNoAnswer = fault.New(fault.Invalid, "stopped: nothing was created")
	ErrDeclined = fault.New(fault.Invalid, "stopped: nothing was changed")
)

// Prompter returns a function that prompts on the terminal, with line editing. It returns nil if there is no
// terminal.
func (c *Context) Prompter(ctx context.Context) func(prompt string, secret bool) (string, error) {
	in, ok := c.Stdin.(*os.File)
	if !ok || !term.IsTerminal(int(in.Fd())) {
		return nil
	}

	fd := int(in.Fd())
	t := term.NewTerminal(struct {
		io.Reader
		io.Writer
	}{in, Underlying(c.Stderr)}, "")

	return func(prompt string, secret bool) (string, error) {
		before, err := term.MakeRaw(fd)
		if err != nil {
			return "", err
		}
		defer term.Restore(fd, before) //nolint:errcheck // the terminal is gone then
		if width, height, err := term.GetSize(fd); err == nil && width > 0 {
			_ = t.SetSize(width, height) // can fail only when writing to the terminal
		}

		type answer struct {
			line string
			err  error
		}
		done := make(chan answer, 1)
		go func() { // after a signal, this goroutine blocks in the read until the process exits
			var a answer
			t.SetPrompt(escape.Line(prompt))
			if secret {
				a.line, a.err = t.ReadPassword(escape.Line(prompt))
			} else {
				a.line, a.err = t.ReadLine()
			}
			done <- a
		}()

		select {
		case <-ctx.Done():
			return "", ctx.Err()
		case a := <-done:
			if errors.Is(a.err, io.EOF) { // Ctrl-C or Ctrl-D
				ControlTerminal(c.Stderr, "\r\n")
				return "", ErrNoAnswer
			}
			return a.line, a.err
		}
	}
}
