// Package tunnel carries a TCP connection over a WebSocket. Both ends use it: the node that has a connection
// to the application, and the user's command line that has one to the user's program.
//
// Binary messages carry the bytes. The text message "end" says that this end has sent everything; it still
// receives. An empty text message keeps load balancers and NAT from closing an idle connection. We send no
// pings, because a slow receiver could not answer them in time. A text message that begins with "note " is a
// line for the user: see TakesNotes.
//
// It leaves to others who may open a tunnel (node/proxy).
package tunnel

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coder/websocket"
)

const (
	end        = "end"
	note       = "note "
	maxNote    = idleBuffer - len(note) - 1
	keepAlive  = 30 * time.Second
	bufferSize = 32 << 10
	idleBuffer = 1 << 10 // while little is sent
)

// fit returns the buffer for what comes after a message of n bytes.
func fit(buffer []byte, n int) []byte {
	switch {
	case n >= idleBuffer && len(buffer) == idleBuffer:
		return make([]byte, bufferSize)
	case n < idleBuffer && len(buffer) == bufferSize:
		return make([]byte, idleBuffer)
	}
	return buffer
}

// Conn is the connection that is carried; *net.TCPConn is one. Close must end a Read that waits.
type Conn interface {
	io.ReadWriteCloser
	CloseWrite() error
}

// Activity is told when a Tunnel begins to pass on data, and when the receiver has taken it. The calls of the
// two directions overlap. Keep-alives are not reported.
type Activity interface {
	Begin()
	End()
}

// Tunnel is one. The counts do not contain what the WebSocket itself adds.
type Tunnel struct {
	WebSocket *websocket.Conn
	Conn      Conn
	// Lost is called when nothing more can be sent. Run notices that only after Conn has taken all that came
	// before, which it may never do. It may be nil, and may be called more than once.
	Lost func()
	// Activity may be nil.
	Activity Activity

	Received atomic.Int64 // bytes from the WebSocket
	Sent     atomic.Int64

	last atomic.Bool // all has been sent, or is on its way
}

// ErrLost says that the WebSocket ended too early. It comes with a websocket.CloseError if the other end said
// why.
var ErrLost = errors.New("the other end of the tunnel was lost")

// Run copies until both ends have sent everything, and closes both. An error that is not ErrLost is Conn's. A
// broken connection is reset, so that nobody takes a part for the whole.
func (t *Tunnel) Run() error {
	t.WebSocket.SetReadLimit(-1) // messages are passed on while they arrive
	var running sync.WaitGroup
	defer running.Wait()
	defer t.Conn.Close()
	defer t.WebSocket.CloseNow()

	stop, ended := make(chan struct{}), make(chan error, 3)
	defer close(stop)
	running.Go(func() { t.keepOpen(stop) })
	running.Go(func() { t.receive(ended) })
	running.Go(func() { t.send(ended) })
	for range 2 { // directions
		if err := <-ended; err != nil {
			if c, ok := t.Conn.(interface{ SetLinger(seconds int) error }); ok {
				_ = c.SetLinger(0)
			}
			t.Conn.Close()
			if t.passOnReset(err) {
				return nil
			}

			why := &Ended{websocket.StatusInternalError, Broken}
			_ = errors.As(err, &why)
			_ = t.WebSocket.Close(why.Code, why.Reason) // unless that is what broke
			return err
		}
	}
	_ = t.WebSocket.Close(websocket.StatusNormalClosure, "") // the other end may have been faster
	return nil
}

// passOnReset reports whether the other end has closed with ServerReset, and if so tells a Resetter.
func (t *Tunnel) passOnReset(err error) bool {
	closed, _ := errors.AsType[websocket.CloseError](err)
	if closed.Reason != ServerReset {
		return false
	}

	if c, ok := t.Conn.(Resetter); ok {
		c.Reset()
	}
	return true
}

// Broken is the reason in the Close frame of an end whose connection broke.
const Broken = "broken"

// Ended is an error of Conn that has the tunnel close with another reason than Broken.
type Ended struct {
	Code   websocket.StatusCode
	Reason string
}

func (e *Ended) Error() string { return e.Reason }

// HeaderGateways is a header of the request for a tunnel. It lists the schemes with a gateway for
// which the client keeps other users of its computer out. These applications need no password.
const HeaderGateways = "X-Iapmesh-Gateways"

// WhichGateway in HeaderGateways asks for the route's scheme instead of a tunnel. The answer has it in the
// same header, unless it is tcp.
const WhichGateway = "?"

// TakesNotes in HeaderGateways says that the client's Conn is a NoteTaker. An older client would take a note
// for a fault. It is in this header, because older nodes on the way pass no other on.
const TakesNotes = "notes"

// NoteTaker is a Conn that shows the user what the other end says by Note.
type NoteTaker interface{ TakeNote(line string) }

// Note sends a line for the user, outside the connection that is carried.
func (t *Tunnel) Note(line string) {
	text := note + strings.ToValidUTF8(line[:min(len(line), maxNote)], "")
	_ = t.WebSocket.Write(context.Background(), websocket.MessageText, []byte(text)) // Run notices a loss
}

// receive reports the end of what the other end sends, and whatever happens to the WebSocket: if writing to
// it fails, the reason can still be read.
func (t *Tunnel) receive(ended chan<- error) {
	buffer := make([]byte, idleBuffer)
	for all := false; ; {
		kind, message, err := t.WebSocket.Reader(context.Background())
		if all && t.last.Load() && websocket.CloseStatus(err) == websocket.StatusNormalClosure {
			return
		}
		if err != nil {
			ended <- fmt.Errorf("%w: %w", ErrLost, err)
			return
		}
		if kind == websocket.MessageText {
			n, _ := io.ReadFull(message, buffer[:idleBuffer]) // after a longer one, Reader fails
			line, isNote := strings.CutPrefix(string(buffer[:n]), note)
			if taker, takes := t.Conn.(NoteTaker); isNote && takes {
				taker.TakeNote(line)
			} else if !isNote && line == end && !all {
				all = true
				ended <- t.Conn.CloseWrite()
			}
			continue
		}
		size := 0
		for err == nil {
			var n int
			if n, err = message.Read(buffer); n > 0 {
				size += n
				if writeErr := t.writeConn(buffer[:n]); writeErr != nil {
					ended <- fmt.Errorf("write: %w", writeErr)
					return
				}
				t.Received.Add(int64(n))
			}
		}
		buffer = fit(buffer, size)
	}
}

func (t *Tunnel) send(ended chan<- error) {
	buffer := make([]byte, idleBuffer)
	for {
		n, err := t.Conn.Read(buffer)
		if n > 0 {
			if t.writeWebSocket(buffer[:n]) != nil {
				t.lose()
				return
			}
			t.Sent.Add(int64(n))
			buffer = fit(buffer, n)
		}
		switch {
		case errors.Is(err, io.EOF):
			t.last.Store(true)
			if t.WebSocket.Write(context.Background(), websocket.MessageText, []byte(end)) == nil {
				ended <- nil
			}
			return
		case err != nil:
			ended <- fmt.Errorf("read: %w", err)
			return
		}
	}
}

func (t *Tunnel) writeConn(data []byte) error {
	if t.Activity != nil {
		t.Activity.Begin()
		defer t.Activity.End()
	}

	_, err := t.Conn.Write(data)
	return err
}

func (t *Tunnel) writeWebSocket(data []byte) error {
	if t.Activity != nil {
		t.Activity.Begin()
		defer t.Activity.End()
	}

	return t.WebSocket.Write(context.Background(), websocket.MessageBinary, data)
}

func (t *Tunnel) keepOpen(stop <-chan struct{}) {
	tick := time.NewTicker(keepAlive)
	defer tick.Stop()
	for {
		select {
		case <-stop:
			return
		case <-tick.C:
			err := t.WebSocket.Write(context.Background(), websocket.MessageText, nil)
			if err != nil && !t.last.Load() { // otherwise the other end may have finished, and Conn gets the rest
				t.lose()
			}
		}
	}
}

func (t *Tunnel) lose() {
	if t.Lost != nil {
		t.Lost()
	}
}
