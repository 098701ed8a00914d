package peerpool

import (
	"bytes"
	"errors"
	"io"
	"net"
	"net/http"
	"sync"
)

const (
	prepaidReplay = 16 << 10 // bytes that are buffered without a memory reservation
	replayStep    = 256 << 10
)

var errRewound = errors.New("the request's body was passed to another attempt")

// replayBody buffers a streamed request body until the request is known to have arrived, so that a retry can
// resend the whole body. A nil *replayBody represents a request without a body.
type replayBody struct {
	source io.Reader
	// host provides memory beyond prepaidReplay. If none is available, Read blocks until forget or rewind is
	// called. If host is nil, a longer body is not buffered.
	host    Host
	reading chan struct{} // a lock held during a read from source, which can outlast its attempt

	mu        sync.Mutex
	settled   sync.Cond // signaled when forgotten or rewound is set
	recorded  net.Buffers
	size      int
	err       error    // from source
	reserved  []func() // each function releases one replayStep
	touched   bool     // source has been read from
	forgotten bool
	rewound   bool
}

// recordBody replaces the body of r with a replayBody. r must be a copy of the caller's request.
func recordBody(r *http.Request, host Host) *replayBody {
	if r.Body == nil {
		return nil
	}

	b := &replayBody{source: r.Body, host: host, reading: make(chan struct{}, 1)}
	b.settled.L = &b.mu
	r.Body, r.GetBody = io.NopCloser(b), nil
	return b
}

func (b *replayBody) Read(p []byte) (int, error) {
	b.reading <- struct{}{}
	defer func() { <-b.reading }()
	if !b.beginRead() {
		return 0, errRewound
	}

	n, err := b.source.Read(p)

	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.forgotten {
		b.size, b.err = b.size+n, err
		b.recorded = append(b.recorded, bytes.Clone(p[:n]))
	}
	return n, err
}

// beginRead makes room to buffer the next read. It returns false if the body was rewound.
func (b *replayBody) beginRead() bool {
	b.mu.Lock()
	defer b.mu.Unlock()

	for !b.forgotten && !b.rewound && b.size >= prepaidReplay+len(b.reserved)*replayStep {
		if b.host == nil {
			b.forgotten, b.recorded = true, nil
		} else if release := b.host.Reserve(replayStep); release != nil {
			b.reserved = append(b.reserved, release)
		} else {
			b.settled.Wait()
		}
	}

	b.touched = b.touched || !b.rewound
	return !b.rewound
}

// forget stops buffering and releases the reservations. A retry that has already started still gets the whole
// body.
func (b *replayBody) forget() {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()

	if !b.rewound {
		b.forgotten, b.recorded = true, nil
		b.settled.Broadcast()
	}

	for _, release := range b.reserved {
		release()
	}
	b.reserved = nil
}

// rewind detaches the body from the failed attempt and returns a reader that starts from the beginning. It
// returns false if the body was not buffered.
func (b *replayBody) rewind() (io.ReadCloser, bool) {
	if b == nil {
		return nil, true
	}
	b.mu.Lock()
	defer b.mu.Unlock()

	b.rewound = true
	b.settled.Broadcast()
	return io.NopCloser(rewoundBody{b}), !b.forgotten
}

// sourceError returns the error from reading the client's body, or nil.
func (b *replayBody) sourceError() error {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()

	if errors.Is(b.err, io.EOF) {
		return nil
	}
	return b.err
}

// retryError returns the error to report for a retry. If the first attempt has read from the body, retryError
// hides the error's type, so that node/proxy/upstream does not react to a dial error by sending only the rest
// of the body to another proxy.
func (b *replayBody) retryError(err error) error {
	if b == nil || err == nil {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()

	if b.touched {
		return errors.New("retry on a new connection: " + err.Error())
	}
	return err
}

// rewoundBody reads the buffered data, followed by the rest of the source.
type rewoundBody struct{ body *replayBody }

func (r rewoundBody) Read(p []byte) (int, error) {
	if n, err := r.readRecorded(p); n > 0 || err != nil {
		return n, err
	}

	// The failed attempt may still be blocked reading from the client, and will buffer whatever it receives.
	r.body.reading <- struct{}{}
	defer func() { <-r.body.reading }()
	if n, err := r.readRecorded(p); n > 0 || err != nil {
		return n, err
	}
	return r.body.source.Read(p)
}

func (r rewoundBody) readRecorded(p []byte) (int, error) {
	b := r.body
	b.mu.Lock()
	n, _ := b.recorded.Read(p)
	err := b.err
	b.mu.Unlock()

	if n > 0 {
		return n, nil
	}
	b.forget()
	return 0, err
}
