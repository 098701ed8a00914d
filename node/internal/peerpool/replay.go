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
	prepaidReplay = 16 << 10 // recorded without a reservation
	replayStep    = 256 << 10
)

var errRewound = errors.New("the request's body was passed to another attempt")

// replayBody records a streamed request body until the request is known to have arrived, so that a retry can
// send the whole body. A nil *replayBody stands for a request without a body.
type replayBody struct {
	source io.Reader
	// host provides memory beyond prepaidReplay, and Read waits for forget or rewind if there is none.
	// Without a host, a longer body is not recorded.
	host    Host
	reading chan struct{} // a lock that is held during a read from source, which can outlast its attempt

	mu        sync.Mutex
	settled   sync.Cond // forgotten or rewound was set
	recorded  net.Buffers
	size      int
	err       error    // from source
	reserved  []func() // releases one replayStep each
	touched   bool     // source was read
	forgotten bool
	rewound   bool
}

// recordBody replaces the body of r, which must be a copy of the caller's request.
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

// beginRead makes room for recording. It returns false if the body was rewound.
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

// forget stops recording and releases the reservations. A retry that has begun still gets the whole body.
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

// rewind takes the body away from the failed attempt, and returns it from its beginning. It returns false if
// the body was not recorded.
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

// sourceError returns why the client's body could not be read, or nil.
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

// retryError returns the error of a retry. It hides a dial error if the first attempt has read from the body,
// because node/upstream would send the remainder to another proxy.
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

// rewoundBody reads the recording, and then the rest of the source.
type rewoundBody struct{ body *replayBody }

func (r rewoundBody) Read(p []byte) (int, error) {
	if n, err := r.readRecorded(p); n > 0 || err != nil {
		return n, err
	}

	// The failed attempt may still be waiting for the client, and records what it gets.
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
