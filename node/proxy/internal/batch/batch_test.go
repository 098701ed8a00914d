package batch_test

import (
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"io"
	mathrand "math/rand/v2"
	"net"
	"net/http/httptest"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/internal/batch"
)

// singleConnListener returns the same connection from every Accept.
type singleConnListener struct {
	net.Listener
	conn net.Conn
}

func (o singleConnListener) Accept() (net.Conn, error) { return o.conn, nil }

func wrap(t *testing.T, c net.Conn) *batch.Conn {
	t.Helper()
	wrapped, err := (&batch.Listener{Listener: singleConnListener{conn: c}}).Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { wrapped.Close() })
	return wrapped.(*batch.Conn)
}

// pipe returns both ends of an unbuffered connection, so a write completes only when the test reads it.
func pipe(t *testing.T) (*batch.Conn, net.Conn) {
	t.Helper()
	ours, theirs := net.Pipe()
	t.Cleanup(func() { theirs.Close() })
	return wrap(t, ours), theirs
}

func TestAllBytesArriveInOrderWithoutFlush(t *testing.T) {
	t.Parallel()
	c, theirs := pipe(t)
	want := make([]byte, 4<<20)
	rand.Read(want)

	go func() {
		for rest := bytes.Clone(want); len(rest) > 0; {
			if mathrand.N(20) == 0 {
				_ = c.SetWriteDeadline(time.Time{})
			} else {
				c.Begin()
			}
			part := rest[:min(len(rest), mathrand.N(1<<mathrand.N(18)))]
			if n, err := c.Write(part); n != len(part) || err != nil {
				theirs.Close()
			}
			clear(part) // the caller may reuse the buffer after Write returns
			rest = rest[len(part):]
		}
	}()

	got := make([]byte, len(want))
	if _, err := io.ReadFull(theirs, got); err != nil || !bytes.Equal(got, want) {
		t.Errorf("the received bytes differ from the written bytes (read error %v)", err)
	}
}

// countingConn discards all writes and counts the Write calls.
type countingConn struct {
	net.Conn
	calls atomic.Int64
}

func (c *countingConn) Write(b []byte) (int, error) {
	c.calls.Add(1)
	return len(b), nil
}

func (*countingConn) Close() error { return nil }

func TestWritesAreBatchedOnlyAfterBegin(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		to := &countingConn{}
		c := wrap(t, to)
		const writes = 10_000
		calls := func() int64 {
			for range writes {
				_, _ = c.Write([]byte("x"))
			}
			synctest.Wait()
			return to.calls.Swap(0)
		}

		if n := calls(); n != writes {
			t.Errorf("writes to the underlying connection before Begin = %d, want %d", n, writes)
		}

		c.Begin()
		if n := calls(); n == 0 || n > writes/2 {
			t.Errorf("writes to the underlying connection after Begin = %d, want at least 1 and at most half of %d", n, writes)
		}
	})
}

func TestBufferIsBoundedWhenClientDoesNotRead(t *testing.T) {
	t.Parallel()
	c, theirs := pipe(t)
	c.Begin()

	taken := make(chan int)
	go func() {
		total := 0
		for err := error(nil); err == nil && total < 1<<20; {
			var n int
			n, err = c.Write(make([]byte, 1000))
			total += n
		}
		taken <- total
	}()

	if _, err := theirs.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	c.Close() // must unblock the pending write
	if total := <-taken; total > 64<<10 {
		t.Errorf("Write accepted %d bytes for a client that does not read, want at most 64 KiB", total)
	}
}

// If a write succeeded after earlier bytes were lost, the peer would receive a stream with a gap.
func TestWritesKeepFailingAfterBytesWereLost(t *testing.T) {
	t.Parallel()
	c, theirs := pipe(t)
	c.Begin()
	if _, err := c.Write([]byte("lost")); err != nil {
		t.Fatal(err)
	}

	_ = c.SetDeadline(time.Now())
	if _, err := c.Write([]byte("late")); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("Write after the deadline: got error %v, want ErrDeadlineExceeded", err)
	}

	_ = c.SetDeadline(time.Time{})
	go func() { _, _ = io.Copy(io.Discard, theirs) }()
	for range 2 {
		if _, err := c.Write([]byte("next")); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("Write after clearing the deadline: got error %v, want it to keep failing with ErrDeadlineExceeded", err)
		}
		c.Begin()
	}
}

// Delivering the buffered data on Close depends on how crypto/tls closes a connection.
func TestTLSCloseDeliversBufferedData(t *testing.T) {
	t.Parallel()
	example := httptest.NewTLSServer(nil) // only its certificate is used
	example.Close()

	synctest.Test(t, func(t *testing.T) {
		c, theirs := pipe(t)
		go func() {
			server := tls.Server(c, &tls.Config{Certificates: example.TLS.Certificates, SessionTicketsDisabled: true})
			defer server.Close()
			if server.HandshakeContext(t.Context()) == nil {
				c.Begin()
				_, _ = io.WriteString(server, "the last words")
			}
		}()

		got, err := io.ReadAll(tls.Client(theirs, &tls.Config{InsecureSkipVerify: true}))
		if string(got) != "the last words" || err != nil {
			t.Errorf("the client read %q, %v; want \"the last words\" and no error", got, err)
		}
	})
}

func TestCorkedWritesAreSentTogetherAndInOrder(t *testing.T) {
	t.Parallel()
	c, theirs := pipe(t)
	go func() {
		defer c.Close()
		write := func(parts ...string) {
			for _, part := range parts {
				_, _ = io.WriteString(c, part)
			}
		}

		c.Cork(make([]byte, 8), 4)
		write("ab", "cd", "after enough")
		c.Cork(make([]byte, 4), 100)
		write("ef", "too long for the room")
		c.Cork(make([]byte, 8), 100)
		write("g", "h")
		_ = c.Uncork()
	}()

	var got []string
	buf := make([]byte, 100)
	for n, err := theirs.Read(buf); err == nil; n, err = theirs.Read(buf) {
		got = append(got, string(buf[:n]))
	}

	if want := []string{"abcd", "after enough", "ef", "too long for the room", "gh"}; !slices.Equal(got, want) {
		t.Errorf("writes = %q, want %q", got, want)
	}
}
