// Package tunnel carries a TCP connection over a WebSocket. It is used by both ends: the node, which is
// connected to the application, and the CLI, which is connected to the user's program.
//
// Binary messages carry the data. The text message "end" signals a half-close: the sender has finished
// sending, but still receives. An empty text message keeps load balancers and NATs from closing an idle
// connection. Pings are not used, because a slow receiver could not respond to them in time. A text message
// that starts with "note " is a line to show to the user; see NoteTaker.
//
// Package node/proxy decides who may open a tunnel.
package tunnel

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/node/proxy/internal/wsframe"
)

const (
	end        = "end"
	note       = "note "
	maxNote    = idleBuffer - len(note) - 1
	keepAlive  = 30 * time.Second
	bufferSize = 32 << 10
	maxMessage = bufferSize - 8 // with its header, the frame fills two TLS records
	idleBuffer = 1 << 10        // buffer size while there is little traffic
)

// fit grows or shrinks the buffer for the next message, based on the size n of the last one.
func fit(buffer []byte, n int) []byte {
	switch {
	case n >= idleBuffer && len(buffer) == idleBuffer:
		return make([]byte, bufferSize)
	case n < idleBuffer && len(buffer) == bufferSize:
		return make([]byte, idleBuffer)
	}
	return buffer
}

// Conn is the tunneled connection, such as a *net.TCPConn. Close must unblock a pending Read.
type Conn interface {
	io.ReadWriteCloser
	CloseWrite() error
}

// Activity is notified when a Tunnel starts forwarding data, and when the receiver has accepted that data.
// Calls for the two directions may overlap. Keep-alives are not reported.
type Activity interface {
	Begin()
	End()
}

// Tunnel copies data between a WebSocket and a Conn. Its byte counts exclude WebSocket framing.
type Tunnel struct {
	WebSocket *websocket.Conn
	Conn      Conn
	// Lost is called when the WebSocket can no longer send. Run notices this only after Conn has accepted all
	// earlier data, which may never happen. Lost may be nil, and may be called more than once.
	Lost func()
	// Activity, if not nil, is notified of data transfers.
	Activity Activity
	// OnNote, if not nil, receives the notes that Conn does not take itself.
	OnNote func(line string)

	Received atomic.Int64 // bytes from the WebSocket
	Sent     atomic.Int64

	last atomic.Bool // Conn has reached EOF, so nothing more will be sent
}

// ErrLost indicates that the WebSocket closed prematurely. The returned error also wraps a
// websocket.CloseError if the other end gave a reason.
var ErrLost = errors.New("the other end of the tunnel was lost")

// Run copies data until both ends have finished sending, and then closes both connections. Any error other
// than ErrLost comes from Conn. On failure, Conn is reset, so that its peer does not mistake truncated data
// for complete data.
func (t *Tunnel) Run() error {
	t.WebSocket.SetReadLimit(-1) // messages are streamed, so they need no size limit
	var running sync.WaitGroup
	defer running.Wait()
	defer t.Conn.Close()
	defer t.WebSocket.CloseNow()

	stop, ended := make(chan struct{}), make(chan error, 3)
	defer close(stop)
	running.Go(func() { t.keepOpen(stop) })
	running.Go(func() { t.receive(ended) })
	running.Go(func() { t.send(ended) })
	for range 2 { // one result per direction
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
			_ = t.WebSocket.Close(why.Code, why.Reason) // fails if the WebSocket itself broke
			return err
		}
	}
	_ = t.WebSocket.Close(websocket.StatusNormalClosure, "") // the other end may have closed first
	return nil
}

// passOnReset reports whether the other end closed with ServerReset. If so, and Conn is a Resetter, it also
// calls Reset.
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

// Broken is the reason in the Close frame that an end sends when its Conn fails.
const Broken = "broken"

// Ended is an error that a Conn can return to close the tunnel with a specific code and reason instead of
// Broken.
type Ended struct {
	Code   websocket.StatusCode
	Reason string
}

func (e *Ended) Error() string { return e.Reason }

// HeaderGateways is a header in a tunnel request. It lists the gateway schemes for which the client guards
// its local port against other users of the computer. Applications with these schemes require no password.
const HeaderGateways = "X-Iapmesh-Gateways"

// WhichGateway, as the value of HeaderGateways, requests the route's scheme instead of a tunnel. The response
// returns the scheme in the same header, unless it is tcp.
const WhichGateway = "?"

// Ports is the response to a WhichGateway request that names no port and carries the caller's credential. It
// lists the host's ports that the caller may connect to.
type Ports struct {
	Ports []string `json:"ports"`
}

// TakesNotes, as a value in HeaderGateways, indicates that the client's Conn is a NoteTaker. Only proxies of
// release 0.8 read it: they send no notes without it.
const TakesNotes = "notes"

// NoteTaker is a Conn that shows the user the lines that the other end sends with [Tunnel.Note].
type NoteTaker interface{ TakeNote(line string) }

// Note sends an out-of-band line of text for the user.
func (t *Tunnel) Note(line string) {
	_ = t.WebSocket.Write(context.Background(), websocket.MessageText, noteText(line)) // Run detects a failure
}

// NoteFrame returns a note as a server's WebSocket frame, for a node that relays a tunnel.
func NoteFrame(line string) []byte {
	const final, twoBytes = 0x80, 126 // RFC 6455 §5.2
	text := noteText(line)
	frame := []byte{final | wsframe.Text, byte(min(len(text), twoBytes))}
	if len(text) >= twoBytes {
		frame = binary.BigEndian.AppendUint16(frame, uint16(len(text)))
	}
	return append(frame, text...)
}

func noteText(line string) []byte {
	return []byte(note + strings.ToValidUTF8(line[:min(len(line), maxNote)], ""))
}

// receive copies messages from the WebSocket to Conn. It reports the other end's half-close and all WebSocket
// errors on ended, because the close reason can still be read after a write has failed.
func (t *Tunnel) receive(ended chan<- error) {
	buffer := make([]byte, idleBuffer)
	for halfClosed := false; ; {
		kind, message, err := t.WebSocket.Reader(context.Background())
		if halfClosed && t.last.Load() && websocket.CloseStatus(err) == websocket.StatusNormalClosure {
			return
		}
		if err != nil {
			ended <- fmt.Errorf("%w: %w", ErrLost, err)
			return
		}

		if kind == websocket.MessageText {
			// If the message is longer, the next call to Reader fails.
			n, _ := io.ReadFull(message, buffer[:idleBuffer])
			line, isNote := strings.CutPrefix(string(buffer[:n]), note)
			if noteTaker, ok := t.Conn.(NoteTaker); isNote && ok {
				noteTaker.TakeNote(line)
			} else if isNote && t.OnNote != nil {
				t.OnNote(line)
			} else if !isNote && line == end && !halfClosed {
				halfClosed = true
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
		n, err := t.Conn.Read(buffer[:min(len(buffer), maxMessage)])
		if n > 0 {
			if t.writeWebSocket(buffer[:n]) != nil {
				t.notifyLost()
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
			// After Conn has reached EOF, a failure may just mean that the other end has finished while Conn is
			// still receiving the remaining data.
			if err != nil && !t.last.Load() {
				t.notifyLost()
			}
		}
	}
}

func (t *Tunnel) notifyLost() {
	if t.Lost != nil {
		t.Lost()
	}
}
