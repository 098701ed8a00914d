package reverse

import (
	"encoding/binary"
	"io"
	"net"
	"sync"
	"time"
)

const (
	// lingerFor is how long one side may still read after the other has ended.
	lingerFor = 30 * time.Second
	// firstBuffer grows when it is filled. Most connections are idle, or carry small messages.
	firstBuffer = 2 << 10
)

// joined is a caller's connection and a site's, at their relay.
type joined struct {
	caller, site net.Conn
	count        func(bytes float64)
	linger       sync.Once
}

// run passes bytes until both sides have ended. It closes neither before that: TCP would reset a connection
// that still gets bytes, and lose what it has not delivered yet.
func (j *joined) run() {
	var other sync.WaitGroup
	other.Go(func() { j.pass(j.site, j.caller, 0) })
	j.pass(j.caller, j.site, frameHead)
	other.Wait()
}

// pass is one direction. head is frameHead, or 0 for bytes without frames.
func (j *joined) pass(to, from net.Conn, head int) {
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
				_, _ = io.Copy(io.Discard, from) // however it ends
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
		_ = half.CloseWrite() // else the deadline ends it
	} else {
		abort(to)
	}
}

func (j *joined) end() {
	j.linger.Do(func() {
		at := time.Now().Add(lingerFor)
		_ = j.caller.SetDeadline(at) // these fail only if it is closed
		_ = j.site.SetDeadline(at)
	})
}

func (j *joined) abort() {
	abort(j.caller)
	abort(j.site)
}
