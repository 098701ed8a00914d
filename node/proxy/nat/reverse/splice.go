package reverse

import (
	"encoding/binary"
	"io"
	"net"
	"sync"
	"time"
)

const (
	// lingerFor is how long one side may keep reading after the other side has closed.
	lingerFor = 30 * time.Second
	// firstBuffer is the initial buffer size. The buffer grows when a read fills it, but most connections are
	// idle or carry small messages.
	firstBuffer = 2 << 10
)

// splice joins a caller's connection to a site's connection at a relay.
type splice struct {
	caller, site net.Conn
	count        func(bytes float64)
	linger       sync.Once
}

// run copies data until both directions have finished. It closes neither connection earlier, because TCP
// would reset a closed connection that still receives data, and discard its undelivered data.
func (j *splice) run() {
	var other sync.WaitGroup
	other.Go(func() { j.pass(j.site, j.caller, 0) })
	j.pass(j.caller, j.site, frameHead)
	other.Wait()
}

// pass copies data in one direction. head is frameHead to wrap the data in frames, or 0 to copy it unframed.
func (j *splice) pass(to, from net.Conn, head int) {
	buffer := make([]byte, firstBuffer)
	for {
		n, err := from.Read(buffer[head:])
		if n > 0 {
			if head > 0 {
				binary.BigEndian.PutUint16(buffer, uint16(n))
			}
			j.count(float64(n))
			if _, err := to.Write(buffer[:head+n]); err != nil {
				j.end()
				_, _ = io.Copy(io.Discard, from) // drain until EOF or any error
				return
			}
		}

		if err != nil {
			break
		}
		if head+n == firstBuffer && len(buffer) == firstBuffer {
			buffer = make([]byte, frameHead+maxFrame)
		}
	}

	j.end()
	if half, ok := to.(interface{ CloseWrite() error }); ok {
		_ = half.CloseWrite() // if this fails, the deadline closes the connection
	} else {
		abort(to)
	}
}

func (j *splice) end() {
	j.linger.Do(func() {
		at := time.Now().Add(lingerFor)
		_ = j.caller.SetDeadline(at) // these fail only if the connection is closed
		_ = j.site.SetDeadline(at)
	})
}

func (j *splice) abort() {
	abort(j.caller)
	abort(j.site)
}
