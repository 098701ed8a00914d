package ssh

import (
	"context"
	"io"
	"sync"
)

// sharedWriter lets two goroutines write to one stream of a channel, which the library does not.
type sharedWriter struct {
	mu sync.Mutex
	to io.Writer
}

func (w *sharedWriter) Write(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.to.Write(b)
}

// warnOn writes the lines of Stream.Warn to the standard error of a terminal, until stop is called. They are
// not recorded, because the server has not printed them.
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
