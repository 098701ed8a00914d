package ssh

import (
	"context"
	"io"
	"sync"
)

// sharedWriter serializes writes to one stream of a channel, because the library does not support concurrent
// writes.
type sharedWriter struct {
	mu sync.Mutex
	to io.Writer
}

func (w *sharedWriter) Write(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.to.Write(b)
}

// warnOn writes the messages from Stream.Warn to a terminal's stderr until stop is called. They are not
// recorded, because they are not output from the server.
func (ch *channel) warnOn(stderr io.Writer) (stop func()) {
	ctx, cancel := context.WithCancel(ch.ctx)
	var warning sync.WaitGroup
	warning.Go(func() {
		ch.Warn(ctx, func(line string) { _, _ = io.WriteString(stderr, "\r\n"+line+"\r\n") })
	})
	return func() {
		cancel()
		warning.Wait()
	}
}
