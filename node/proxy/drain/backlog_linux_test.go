package drain_test

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/drain"
)

// backlogOfOne returns a listener, and a client whose connection waits in its backlog.
func backlogOfOne(t *testing.T) (*drain.Listener, net.Conn) {
	t.Helper()
	tcp, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	l := drain.NewListener(tcp)
	t.Cleanup(func() { l.Close() })

	client, err := new(net.Dialer).DialContext(t.Context(), "tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	if _, err := io.WriteString(client, "an order"); err != nil {
		t.Fatal(err)
	}
	return l, client
}

func TestBacklogIsStillAcceptedAfterStopAccepting(t *testing.T) {
	t.Parallel()
	l, client := backlogOfOne(t)
	drain.StopAccepting(l)

	c, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	client.Close()
	if got, err := io.ReadAll(c); string(got) != "an order" || err != nil {
		t.Errorf("read %q, %v from the accepted connection; want \"an order\"", got, err)
	}

	if _, err := l.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Accept after the backlog is empty: got error %v, want ErrClosed", err)
	}
}

func TestCloseDropsConnectionsInBacklog(t *testing.T) {
	t.Parallel()
	l, client := backlogOfOne(t)
	drain.StopAccepting(l)
	l.Close()
	_ = client.SetReadDeadline(time.Now().Add(time.Minute))
	if _, err := client.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("Read after Close: got error %v, want the connection closed", err)
	}
}
