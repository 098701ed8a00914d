package main

import (
	"context"
	"io"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// page is what a watch shows at once, if it differs from what it showed before.
type page struct {
	strings.Builder
	under io.Writer
}

// turn shows a page, in place of the last one where that is possible, and returns it.
func (c *cli) turn(last string, show func() error) (string, error) {
	p := &page{under: c.stdout}
	c.stdout, c.watching = p, true
	err := show()
	c.stdout = p.under
	text := p.String()
	if err != nil || text == last {
		return text, err
	}
	switch {
	case terminal(c.stdout):
		steer(c.stdout, "\x1b[H\x1b[2J")
	case last != "" && c.output == "table":
		text = "\n" + text
	}
	_, err = io.WriteString(c.stdout, text)
	return p.String(), err
}

// watch asks again each second, until it is interrupted.
func (c *cli) watch(ctx context.Context, show func(context.Context) error) error {
	last := ""
	for range wait.NowAndTicks(ctx, time.Second) {
		var err error
		last, err = c.turn(last, func() error { return show(ctx) })
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}
