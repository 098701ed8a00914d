package cli

import (
	"context"
	"io"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// watchFrame buffers one refresh of a watch, so that it is shown all at once and only if it has changed.
type watchFrame struct {
	strings.Builder
	under io.Writer
}

// Redraw captures the output of show, and displays it in place of last if the two differ. It returns the new
// output.
func (c *Context) Redraw(last string, show func() error) (string, error) {
	p := &watchFrame{under: c.Stdout}
	c.Stdout, c.Watching = p, true
	err := show()
	c.Stdout = p.under
	text := p.String()
	if err != nil || text == last {
		return text, err
	}
	switch {
	case IsTerminal(c.Stdout):
		ControlTerminal(c.Stdout, "\x1b[H\x1b[2J")
	case last != "" && c.Output == "table":
		text = "\n" + text
	}
	_, err = io.WriteString(c.Stdout, text)
	return p.String(), err
}

// Watch calls show every second and redraws its output, until ctx is canceled.
func (c *Context) Watch(ctx context.Context, show func(context.Context) error) error {
	last := ""
	for range wait.NowAndTicks(ctx, time.Second) {
		var err error
		last, err = c.Redraw(last, func() error { return show(ctx) })
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}
