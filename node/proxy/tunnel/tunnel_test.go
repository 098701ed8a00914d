package tunnel_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

// pipeEnd is one end of an in-memory connection.
type pipeEnd struct {
	*io.PipeReader
	*io.PipeWriter
}

func (e pipeEnd) CloseWrite() error { return e.PipeWriter.Close() }

func (e pipeEnd) Close() error {
	_ = e.PipeReader.Close() // closing a pipe cannot fail
	return e.PipeWriter.Close()
}

func pipe() (a, b pipeEnd) {
	toB, fromA := io.Pipe()
	toA, fromB := io.Pipe()
	return pipeEnd{toA, fromA}, pipeEnd{toB, fromB}
}

// idleTimeoutConn is a connection whose Read fails if no data arrives for a minute.
type idleTimeoutConn struct{ net.Conn }

func (c idleTimeoutConn) Read(p []byte) (int, error) {
	if err := c.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
		return 0, err
	}
	return c.Conn.Read(p)
}

// pipeThroughLoadBalancer returns the two ends of a connection through a simulated load balancer, which
// closes it if one side sends nothing for a minute. It leaves the ends' deadlines to their users, because
// net/http needs them to hijack a connection.
func pipeThroughLoadBalancer() (client, server net.Conn) {
	client, front := net.Pipe()
	back, server := net.Pipe()
	relay := func(to, from net.Conn) {
		_, _ = io.Copy(to, idleTimeoutConn{from}) // on error, both ends see the close
		to.Close()
	}
	go relay(back, front)
	go relay(front, back)
	return client, server
}

// listener accepts one connection.
type listener chan net.Conn

func (l listener) Accept() (net.Conn, error) {
	if c, ok := <-l; ok {
		return c, nil
	}
	return nil, net.ErrClosed
}

func (l listener) Close() error { close(l); return nil }

func (l listener) Addr() net.Addr { return &net.TCPAddr{} }

// webSockets returns both ends of a WebSocket that passes through the simulated load balancer.
func webSockets(t *testing.T) (dialed, accepted *websocket.Conn) {
	t.Helper()
	l, got := make(listener, 1), make(chan *websocket.Conn, 1)
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ws, _ := websocket.Accept(w, r, nil) // on error, Dial fails too
		got <- ws
	})}
	go func() { _ = server.Serve(l) }()
	t.Cleanup(func() { _ = server.Close() })

	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		client, server := pipeThroughLoadBalancer()
		l <- server
		return client, nil
	}}
	dialed, _, err := websocket.Dial(t.Context(), "http://db.example.com/", &websocket.DialOptions{
		HTTPClient: &http.Client{Transport: transport}})
	if err != nil {
		t.Fatal(err)
	}
	return dialed, <-got
}

func TestTunnelDetectsLossWhileApplicationIsNotReading(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, far := pipe()
		ws, accepted := webSockets(t)
		ended := make(chan error, 1)
		go func() { ended <- (&tunnel.Tunnel{WebSocket: accepted, Conn: far, Lost: func() { far.Close() }}).Run() }()

		if err := ws.Write(t.Context(), websocket.MessageBinary, []byte("question")); err != nil {
			t.Fatal(err)
		}
		_ = ws.CloseNow()
		time.Sleep(2 * time.Minute)

		if len(ended) == 0 {
			t.Error("the tunnel is still open two minutes after the WebSocket was lost, want it closed")
			far.Close()
		}
	})
}

// noteWritingConn is a connection that writes each note that it receives into its byte stream, in angle
// brackets.
type noteWritingConn struct{ pipeEnd }

func (c noteWritingConn) TakeNote(line string) { _, _ = io.WriteString(c, "<"+line+">") }

func TestNoteMessagesArriveBeforeLaterDataAndLongOnesAreTruncated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		user, near := pipe()
		application, far := pipe()
		ws, accepted := webSockets(t)
		node := &tunnel.Tunnel{WebSocket: accepted, Conn: far}
		go node.Run()
		go (&tunnel.Tunnel{WebSocket: ws, Conn: noteWritingConn{near}}).Run()

		go func() {
			node.Note("end")
			node.Note(strings.Repeat("x", 5000))
			_, _ = io.WriteString(application, "reply") // a failure shows in the received data
			_ = application.CloseWrite()
		}()

		got, err := io.ReadAll(user)
		if want := "<end><" + strings.Repeat("x", 1018) + ">reply"; string(got) != want || err != nil {
			t.Errorf("the user received %q (error: %v), want %q", got, err, want)
		}
		_ = user.CloseWrite()
	})
}

func TestIdleTunnelStaysOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		user, near := pipe()
		application, far := pipe()
		ended := make(chan error, 2)
		run := func(ws *websocket.Conn, c tunnel.Conn) {
			ended <- (&tunnel.Tunnel{WebSocket: ws, Conn: c}).Run()
		}
		ws, accepted := webSockets(t)
		go run(accepted, far)
		go run(ws, near)

		time.Sleep(24 * time.Hour)
		wantDelivered := func(from, to pipeEnd, text string) {
			t.Helper()
			go func() { _, _ = io.WriteString(from, text) }() // a failure shows in the received data
			got := make([]byte, len(text))
			if _, err := io.ReadFull(to, got); err != nil || string(got) != text {
				t.Fatalf("received %q, want %q (error: %v)", got, text, err)
			}
		}

		wantDelivered(user, application, "question")
		_ = user.CloseWrite()
		if rest, err := io.ReadAll(application); len(rest) > 0 || err != nil {
			t.Errorf("the application read %q (error: %v) after the user's half-close, want a clean EOF", rest, err)
		}

		time.Sleep(24 * time.Hour)
		wantDelivered(application, user, "answer")
		_ = application.CloseWrite()
		if rest, err := io.ReadAll(user); len(rest) > 0 || err != nil {
			t.Errorf("the user read %q (error: %v) after the application's half-close, want a clean EOF", rest, err)
		}

		for range 2 {
			if err := <-ended; err != nil {
				t.Errorf("Run: got error %v, want nil at both ends", err)
			}
		}
	})
}

// resettable is a tunnel.Resetter.
type resettable struct {
	pipeEnd
	wasReset bool
}

func (r *resettable) Reset() { r.wasReset = true }

func TestOnlyServerResetResetsLocalConnection(t *testing.T) {
	t.Parallel()
	for reason, want := range map[string]bool{tunnel.ServerReset: true, "denied": false} {
		synctest.Test(t, func(t *testing.T) {
			_, near := pipe()
			local := &resettable{pipeEnd: near}
			ws, accepted := webSockets(t)
			go accepted.Close(websocket.StatusInternalError, reason)

			err := (&tunnel.Tunnel{WebSocket: ws, Conn: local}).Run()
			if local.wasReset != want || (err == nil) != want {
				t.Errorf("close reason %q: local connection reset = %t, Run error = %v; want a reset and no error only for ServerReset",
					reason, local.wasReset, err)
			}
			time.Sleep(2 * time.Minute) // let the load balancer's goroutines exit
		})
	}
}

type countedActivity struct{ begun, ended atomic.Int64 }

func (a *countedActivity) Begin() { a.begun.Add(1) }
func (a *countedActivity) End()   { a.ended.Add(1) }

func TestActivityCountsDataButNotKeepAlives(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		user, near := pipe()
		application, far := pipe()
		defer user.Close()
		defer application.Close()
		ws, accepted := webSockets(t)
		var activity countedActivity
		go (&tunnel.Tunnel{WebSocket: accepted, Conn: far, Activity: &activity}).Run()
		go (&tunnel.Tunnel{WebSocket: ws, Conn: near}).Run()

		time.Sleep(10*time.Minute + time.Second)
		if err := ws.Ping(t.Context()); err != nil || activity.begun.Load() != 0 {
			t.Errorf("activity reports on an idle tunnel = %d, want 0 (ping error: %v)", activity.begun.Load(), err)
		}

		pending := func() int64 {
			synctest.Wait()
			return activity.begun.Load() - activity.ended.Load()
		}
		for name, ends := range map[string][2]pipeEnd{"upload": {user, application}, "download": {application, user}} {
			const size = 1 << 20
			go ends[0].Write(make([]byte, size))
			waiting := pending()

			_, err := io.CopyN(io.Discard, ends[1], size)
			if after := pending(); err != nil || waiting != 1 || after != 0 {
				t.Errorf("%s: pending operations = %d while the receiver is slow and %d afterward, want 1 and 0 (error: %v)",
					name, waiting, after, err)
			}
		}
	})
}
