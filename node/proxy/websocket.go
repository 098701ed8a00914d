package proxy

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/drain"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/internal/wsframe"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

// server is the base context of all requests to an http.Server. It is canceled when the server stops.
type server struct {
	context.Context
	open  sync.WaitGroup // open requests, including WebSockets whose handlers have returned
	conns *drain.Server  // nil if this package does not run the server

	hadSession atomic.Bool // a tunnel or a connection to a pod has taken over one of the connections
}

type serverKey struct{}

func (s *server) Value(key any) any {
	if key == (serverKey{}) {
		return s
	}
	return s.Context.Value(key)
}

func serverOf(ctx context.Context) *server {
	if s, ok := ctx.Value(serverKey{}).(*server); ok {
		return s
	}
	return &server{Context: context.WithoutCancel(ctx)} // a server that this package does not run
}

// outlive relays a WebSocket between the client and the application until either disconnects or the permit
// ends. It relays in the background so that the handler can return, because net/http would otherwise keep its
// buffers for each WebSocket.
func (x *exchange) outlive(detach func() bool) {
	accepted, app := x.accepted, x.accepted.Body.(io.ReadWriteCloser)
	user, rw, err := x.w.Hijack()
	if err != nil {
		app.Close()
		x.accepted = nil
		x.refuse(badGateway.after(err))
		return
	}

	detach()
	x.accepted, accepted.Body = nil, nil
	accepted.Request = nil // otherwise the response to a POST would get a Content-Length

	early, _ := rw.Peek(rw.Reader.Buffered()) // sent by a client that did not wait for the response
	x.w.received.Add(int64(len(early)))
	_, err = app.Write(early)
	if err := errors.Join(err, accepted.Write(rw), rw.Flush()); err != nil {
		user.Close()
		app.Close()
		return
	}

	x.w.outlives, x.w.ResponseWriter = true, nil // dropping the ResponseWriter frees the connection's buffers
	stop := x.whenOver(func() { app.Close() })
	var toApp sync.WaitGroup
	user, stopWarnings := x.warnTerminal(user, accepted.Header, early)
	toApp.Go(func() { x.p.join(app, user) })

	serverOf(x.ctx).open.Go(func() {
		defer x.done()
		x.p.join(user, app)
		toApp.Wait()
		stop()
		user.Close()
		app.Close()
		stopWarnings()
	})
}

const (
	// smallBuffer is the buffer size for each direction of a WebSocket with little traffic.
	smallBuffer = 1 << 10
	// transferRate is the number of bytes per second above which a WebSocket carries a transfer.
	transferRate = 1 << 20
)

// join copies in one direction until EOF or until either side is closed. It writes whatever it has read at
// once, and borrows a large buffer from the pool only while traffic is heavy.
func (p *Proxy) join(to, from io.ReadWriteCloser) {
	small := make([]byte, smallBuffer)
	buffer := small
	var recent throughput
	for {
		n, err := from.Read(buffer)
		if n > 0 {
			if _, failed := to.Write(buffer[:n]); failed != nil {
				err = failed
			}
		}

		// TLS returns one record per read, so even a fast transfer does not fill half of the large buffer.
		// Returning the buffer each time would split every record into two writes.
		keepFrom := bufferSize / 2
		if recent.add(n) > transferRate {
			keepFrom = smallBuffer
		}

		half, ok := to.(interface{ CloseWrite() error })
		switch {
		case errors.Is(err, io.EOF) && ok && half.CloseWrite() == nil:
			return
		case err != nil:
			from.Close()
			to.Close()
			return
		case n == smallBuffer && len(buffer) == smallBuffer:
			buffer = p.buffers.Get()
		case n < keepFrom && len(buffer) > smallBuffer:
			p.buffers.Put(buffer)
			buffer = small
		}
	}
}

// throughput counts bytes in windows of one second.
type throughput struct {
	since time.Time
	bytes int
}

// add counts n bytes, and returns the total for the current window.
func (t *throughput) add(n int) int {
	if time.Since(t.since) > time.Second {
		*t = throughput{since: time.Now()}
	}
	t.bytes += n
	return t.bytes
}

// Hijack takes over the connection, for WebSockets. The connection is closed when the exchange's context is
// canceled, because a client that stops reading could otherwise keep it open.
func (w *writer) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	if !w.clear(gate.Outcome{}) {
		return nil, nil, errWithheld
	}
	w.release() // hijacked.end closes the connection instead
	if w.x.permit.IsConnection() {
		serverOf(w.x.ctx).hadSession.Store(true)
	}
	c, rw, err := http.NewResponseController(w.ResponseWriter).Hijack()
	if err != nil {
		return nil, nil, err
	}
	w.status = http.StatusSwitchingProtocols
	w.began.Store(true)
	if u := w.x.upstream; u != nil && !u.IsNode() {
		w.x.permit.Reached(u.Name)
	}
	h := &hijacked{Conn: c, w: w, webSocket: opensWebSocket(w.x.in)}
	h.stop = w.x.whenOver(func() { _ = h.end() })
	return h, rw, nil
}

// hijacked wraps a hijacked connection and counts the bytes that pass through it.
type hijacked struct {
	net.Conn
	w    *writer
	stop func() bool
	said sync.Once // sends the close reason only once
	// webSocket is set for a WebSocket. Only a WebSocket has frames and receives a close reason.
	webSocket bool

	mu     sync.Mutex
	frames frames // frames sent to the client; guarded by mu
	note   []byte // a frame that waits for the end of the current message; guarded by mu
}

func (h *hijacked) Read(b []byte) (int, error) {
	n, err := h.Conn.Read(b)
	h.w.received.Add(int64(n))
	return n, err
}

func (h *hijacked) Write(b []byte) (int, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	n, err := h.Conn.Write(b)
	if h.webSocket {
		h.frames.pass(b[:n])
	}
	h.w.bytes.Add(int64(n))
	h.flushNote()
	return n, err
}

// Say sends a note to the client of a tunnel, between two messages from the other node.
func (h *hijacked) Say(line string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.note = tunnel.NoteFrame(line)
	h.flushNote()
}

func (h *hijacked) flushNote() {
	if h.note != nil && h.frames.between() && !h.frames.unfinished {
		_, _ = h.Conn.Write(h.note) // on error, the next read or write fails too
		h.note = nil
	}
}

func (h *hijacked) Close() error {
	h.stop()
	return h.end()
}

// end closes the connection. If the permit has ended or the node is stopping, it first sends a WebSocket
// client the reason.
func (h *hijacked) end() error {
	h.said.Do(func() {
		if cause := h.w.x.permit.Err(); cause != nil && h.webSocket {
			h.sendClose(closeCode(cause), closeReason(cause))
		}
	})
	return h.Conn.Close()
}

const (
	closeTimeout    = 500 * time.Millisecond
	closeFrame      = 0x88 // FIN bit and opcode 8
	goingAway       = 1001 // RFC 6455 §7.4.1
	policyViolation = 1008
)

func closeCode(cause error) uint16 {
	if errors.Is(cause, errStopping) {
		return goingAway
	}
	return policyViolation
}

// sendClose sends a Close frame with the reason, so that scripts can tell the end of a session from a broken
// connection. It sends nothing if the application is in the middle of a frame.
func (h *hijacked) sendClose(code uint16, reason string) {
	_ = h.SetDeadline(time.Now().Add(closeTimeout)) // also unblocks a stuck write that holds mu
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.frames.between() {
		return
	}
	frame := binary.BigEndian.AppendUint16([]byte{closeFrame, byte(2 + len(reason))}, code)
	if _, err := h.Conn.Write(append(frame, reason...)); err != nil || h.CloseWrite() != nil {
		return
	}
	_, _ = io.Copy(io.Discard, h.Conn) // closing with unread data sends a reset, which could discard the frame
}

// CloseWrite shuts down the writing side of the connection if that is supported, and otherwise closes the
// connection.
func (h *hijacked) CloseWrite() error {
	if c, ok := h.Conn.(interface{ CloseWrite() error }); ok {
		return c.CloseWrite()
	}
	return h.Conn.Close()
}

// frames tracks the frame boundaries in the data that a WebSocket server sends (RFC 6455 §5.2). It parses
// only frame headers.
type frames struct {
	left   uint64 // bytes of the payload that have not been sent
	header []byte // the part of a header that has been sent
	closed bool   // the application has sent a Close frame

	unfinished bool // more frames of the current message follow
}

func (f *frames) between() bool { return f.left == 0 && len(f.header) == 0 && !f.closed }

func (f *frames) pass(b []byte) {
	for len(b) > 0 {
		if f.left > 0 {
			n := min(f.left, uint64(len(b)))
			f.left, b = f.left-n, b[n:]
			continue
		}
		f.header, b = append(f.header, b[0]), b[1:]
		if h, complete := wsframe.Parse(f.header); complete {
			f.left, f.header = h.Length, f.header[:0]
			f.closed = f.closed || h.Op == wsframe.Close
			if h.Op < wsframe.Close { // control frames may interrupt a message
				f.unfinished = !h.Final
			}
		}
	}
}
