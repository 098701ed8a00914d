package main

import (
	"context"
	"errors"
	"io"
	"os"

	"golang.org/x/term"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// The user has stopped a command at a question. Without a kind, that would be reported as a bug.
var (
	errNoAnswer = fault.New(fault.Invalid, "stopped: nothing was created")
	errDeclined = fault.New(fault.Invalid, "stopped: nothing was changed")
)

// prompter returns a function that asks at the terminal, with line editing; nil if there is no terminal.
func (c *cli) prompter(ctx context.Context) func(prompt string, secret bool) (string, error) {
	in, ok := c.stdin.(*os.File)
	if !ok || !term.IsTerminal(int(in.Fd())) {
		return nil
	}
	fd := int(in.Fd())
	t := term.NewTerminal(struct {
		io.Reader
		io.Writer
	}{in, beneath(c.stderr)}, "")
	return func(prompt string, secret bool) (string, error) {
		before, err := term.MakeRaw(fd)
		if err != nil {
			return "", err
		}
		defer term.Restore(fd, before) //nolint:errcheck // the terminal is gone then
		if width, height, err := term.GetSize(fd); err == nil && width > 0 {
			_ = t.SetSize(width, height) // it only writes to the terminal
		}
		type answer struct {
			line string
			err  error
		}
		done := make(chan answer, 1)
		go func() { // after a signal it stays in the read, until the process ends
			var a answer
			if t.SetPrompt(printable(prompt)); secret {
				a.line, a.err = t.ReadPassword(printable(prompt))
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
				steer(c.stderr, "\r\n")
				return "", errNoAnswer
			}
			return a.line, a.err
		}
	}
}
