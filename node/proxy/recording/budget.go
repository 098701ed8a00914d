package recording

import (
	"context"
	"encoding/base64"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

// recordSize is the approximate size of a record, excluding its details and content.
const recordSize = 640

// spend waits until the user's budget allows the events. If ctx is canceled first, the charge is refunded.
func (r *Recorder) spend(ctx context.Context, events []gate.Event) error {
	size := sizeOf(events...)
	err := sleep(ctx, r.permit.Spend(size))
	if err != nil {
		r.permit.Spend(-size)
	}
	return err
}

// sizeOf estimates the size of events in the spool, in bytes.
func sizeOf(events ...gate.Event) (size int) {
	for _, e := range events {
		size += recordSize + base64.StdEncoding.EncodedLen(len(e.Content))
		for _, value := range e.Detail {
			size += jsonSize(value)
		}
	}
	return size
}

func jsonSize(text string) int {
	size := len(text)
	for i := range len(text) {
		switch c := text[i]; {
		case c == '"', c == '\\', c == '\n':
			size++
		case c < ' ', c == 0x7f:
			size += len(`u0000`)
		}
	}
	return size
}

func sleep(ctx context.Context, d time.Duration) error {
	if d == 0 {
		return nil
	}
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
