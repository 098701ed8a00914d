package tunnel_test

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/node/proxy/internal/wsframe"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// frameLog is a connection that describes each write as the frame that it contains.
type frameLog struct {
	net.Conn

	mu     sync.Mutex
	writes []string
}

func (l *frameLog) Write(b []byte) (int, error) {
	what := "part of a frame"
	if h, ok := wsframe.Parse(b); ok && h.Size()+int(h.Length) == len(b) {
		what = fmt.Sprintf("%d:%d", h.Op, h.Length)
	}

	l.mu.Lock()
	l.writes = append(l.writes, what)
	l.mu.Unlock()
	return l.Conn.Write(b)
}

// take returns the writes since the last call, as OPCODE:LENGTH.
func (l *frameLog) take() (writes []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	writes, l.writes = l.writes, nil
	return writes
}

// nodeWriter sets up the accepted connection as a node does.
type nodeWriter struct {
	http.ResponseWriter
	log *frameLog
}

func (w nodeWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	c, rw, err := http.NewResponseController(w.ResponseWriter).Hijack()
	if err == nil {
		rw.Writer.Reset(tunnel.WholeFrames(w.log))
	}
	return c, rw, err
}

// loggedWebSockets returns the client's and the node's end of a WebSocket, each with the log of its writes.
func loggedWebSockets(t *testing.T) (ends [2]*websocket.Conn, logs [2]*frameLog) {
	client, node := net.Pipe()
	logs = [2]*frameLog{{Conn: client}, {Conn: node}}

	l, accepted := make(listener, 1), make(chan *websocket.Conn, 1)
	l <- node
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		accepted <- must.Get(websocket.Accept(nodeWriter{w, logs[1]}, r, nil))
	})}
	go server.Serve(l)
	t.Cleanup(func() { server.Close() })

	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return logs[0], nil }}
	dialed, _, err := websocket.Dial(t.Context(), "http://db.example.com/", &websocket.DialOptions{
		HTTPClient: &http.Client{Transport: tunnel.Transport{RoundTripper: transport}}})
	if err != nil {
		t.Fatal(err)
	}

	logs[0].take() // the request
	return [2]*websocket.Conn{dialed, <-accepted}, logs
}

// fromEachEnd runs a test with the client as the sender, and then with the node.
func fromEachEnd(t *testing.T, test func(t *testing.T, sender, receiver *websocket.Conn, sent *frameLog)) {
	for i, name := range []string{"client", "node"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ends, logs := loggedWebSockets(t)
				for _, end := range ends {
					defer end.CloseNow()
					end.SetReadLimit(-1)
				}

				ends[i].CloseRead(t.Context()) // receives the pongs
				test(t, ends[i], ends[1-i], logs[i])
			})
		})
	}
}

func TestEachFrameLeavesAtOnceInOneWriteAndInOrder(t *testing.T) {
	t.Parallel()
	fromEachEnd(t, func(t *testing.T, sender, receiver *websocket.Conn, sent *frameLog) {
		go io.Copy(io.Discard, websocket.NetConn(t.Context(), receiver, websocket.MessageBinary))
		start := time.Now()
		wantSent := func(err error, want string) {
			t.Helper()
			if got := sent.take(); err != nil || !slices.Equal(got, []string{want}) {
				t.Fatalf("writes = %q (error: %v), want only %s", got, err, want)
			}
		}

		// The library's buffer holds 4096 bytes, including a header of up to 8.
		for _, size := range []int{1, 125, 126, 4088, 4089, 4092, 4093, 8184, 32<<10 - 8, 0, 65535, 65536, 1} {
			wantSent(sender.Write(t.Context(), websocket.MessageBinary, make([]byte, size)), fmt.Sprint("2:", size))
		}
		wantSent(sender.Ping(t.Context()), "9:1")
		wantSent(sender.Close(websocket.StatusNormalClosure, ""), "8:2")

		if waited := time.Since(start); waited != 0 {
			t.Errorf("sending took %s, want no time", waited)
		}
	})
}

func TestPingAndCloseNeitherSplitNorOvertakeMessages(t *testing.T) {
	t.Parallel()
	fromEachEnd(t, func(t *testing.T, sender, receiver *websocket.Conn, sent *frameLog) {
		message := func(i int) []byte { return bytes.Repeat([]byte{byte(i)}, 30_000) }
		var running sync.WaitGroup
		written, received := 0, 0
		running.Go(func() {
			for sender.Write(t.Context(), websocket.MessageBinary, message(written)) == nil {
				written++
			}
		})

		var err error
		for ; ; received++ {
			if received == 20 {
				running.Go(func() {
					if err := errors.Join(sender.Ping(t.Context()), sender.Close(websocket.StatusGoingAway, "")); err != nil {
						t.Errorf("ping and close: %v", err)
					}
				})
			}

			var got []byte
			if _, got, err = receiver.Read(t.Context()); err != nil {
				break
			}
			if !bytes.Equal(got, message(received)) {
				t.Fatalf("message %d is out of order or damaged", received)
			}
		}
		running.Wait()

		if received != written || websocket.CloseStatus(err) != websocket.StatusGoingAway {
			t.Errorf("received %d messages and then %v, want all %d and then the Close frame", received, err, written)
		}
		if got, want := slices.Compact(sent.take()), "8:2"; slices.Contains(got, "part of a frame") || got[len(got)-1] != want {
			t.Errorf("writes = %q, want whole frames, and %s last", got, want)
		}
	})
}

func TestFrameThatCannotBeSentFailsItsWrite(t *testing.T) {
	t.Parallel()
	closed, _ := net.Pipe()
	closed.Close()
	w := tunnel.WholeFrames(closed)

	_, first := w.Write([]byte("\x82\x02a"))
	_, last := w.Write([]byte("b"))
	if first != nil || !errors.Is(last, io.ErrClosedPipe) {
		t.Errorf("errors of the two pieces = %v and %v, want nil and the connection's error", first, last)
	}
}
