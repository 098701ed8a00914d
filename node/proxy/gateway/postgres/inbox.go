package postgres

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"sync"
)

// maxAhead is how many bytes are read ahead from the user while earlier messages are waiting.
const maxAhead = 256 << 10

// smallInbox is the inbox capacity that every connection gets without using the user's quota.
const smallInbox = 2 * bufferSize

var errCancelled = errors.New("the user has cancelled")

// inbox buffers the user's input and tracks how much of it arrived before the user's last cancel request.
type inbox struct {
	parent    context.Context
	delivered int64 // bytes returned by Read; accessed only by its caller

	mu       sync.Mutex
	changed  sync.Cond
	data     bytes.Buffer
	meter    meter // charges the buffer's capacity beyond smallInbox to the quota
	err      error // returned once data is drained
	received int64
	mark     int64           // value of received at the last cancel request
	ctx      context.Context // canceled by the next cancel request, or when err is set
	stop     context.CancelCauseFunc
}

func newInbox(ctx context.Context, quota quota) *inbox {
	b := &inbox{parent: ctx, meter: meter{quota: quota}}
	b.changed.L = &b.mu
	b.ctx, b.stop = context.WithCancelCause(ctx)
	return b
}

// fill reads from user into the inbox until a read fails or close is called, and returns the error.
func (b *inbox) fill(user io.Reader) error {
	buffer := make([]byte, bufferSize)
	for more := true; more; {
		n, err := user.Read(buffer)
		more = b.put(buffer[:n], err)
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	return b.err
}

// put appends data and blocks until the inbox has room again. It reports whether more input can follow.
func (b *inbox) put(data []byte, err error) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.err != nil {
		return false
	}

	const short = 256
	importEnded := len(data) < short // a short read suggests that a bulk import has ended
	if b.data.Len() == 0 && b.data.Cap() > smallInbox && (importEnded || b.meter.isTight()) {
		b.data = bytes.Buffer{}
	}
	b.data.Write(data)
	if full := b.meter.set(max(0, b.data.Cap()-smallInbox)); full != nil {
		err = full
	}

	b.received += int64(len(data))
	b.err = err
	if err != nil {
		b.stop(err)
	}
	b.changed.Broadcast()

	for b.err == nil && b.isFull() {
		b.changed.Wait()
	}
	return b.err == nil
}

// isFull reports whether the inbox has reached maxAhead or cannot grow within the user's quota. The caller
// must hold mu.
func (b *inbox) isFull() bool {
	return b.data.Len() >= maxAhead || b.data.Len() > 0 && b.meter.quota.MustWait(smallInbox+b.data.Len())
}

func (b *inbox) Read(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for b.err == nil && b.data.Len() == 0 {
		b.changed.Wait()
	}
	if b.data.Len() == 0 {
		return 0, b.err
	}
	n, _ := b.data.Read(p) // cannot fail on a non-empty buffer
	b.delivered += int64(n)
	b.changed.Broadcast()
	return n, nil
}

func (b *inbox) isEmpty() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.data.Len() == 0
}

// close closes the inbox and discards unread data.
func (b *inbox) close() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.data, b.err = bytes.Buffer{}, net.ErrClosed
	b.stop(b.err)
	b.changed.Broadcast()
}

// cancel marks all input received so far as canceled.
func (b *inbox) cancel() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.mark = b.received
	if b.err == nil {
		b.stop(errCancelled)
		b.ctx, b.stop = context.WithCancelCause(b.parent)
	}
}

// cancelled reports whether the byte at offset arrived before a cancel request. The returned context is
// canceled by the next cancel request, or when the user disconnects.
func (b *inbox) cancelled(offset int64) (context.Context, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.ctx, offset < b.mark
}
