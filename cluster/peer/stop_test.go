package peer_test

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/keyring"
)

// slowLink buffers everything that a client writes after its ClientHello, until flush is called.
type slowLink struct {
	net.Conn
	hello bool
	held  []byte
}

func (c *slowLink) Write(b []byte) (int, error) {
	if !c.hello {
		c.hello = true
		return c.Conn.Write(b)
	}
	c.held = append(c.held, b...)
	return len(b), nil
}

func (c *slowLink) flush() error {
	_, err := c.Conn.Write(c.held)
	return err
}

// The client has already sent its request while the server still waits for the end of the handshake.
func TestStoppingListenerCompletesPendingHandshakes(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), nil, nil)
	l, err := server.Listen("extra", peer.AnyNode)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	cert, link := m.node("n1", keyring.RoleProxy), &slowLink{}
	d, err := peer.NewDialer(peer.DialConfig{Identity: identity(t, cert), Trust: m, Timeout: patience,
		NetDial: func(ctx context.Context, network, addr string) (_ net.Conn, err error) {
			link.Conn, err = new(net.Dialer).DialContext(ctx, network, addr)
			return link, err
		}})
	if err != nil {
		t.Fatal(err)
	}

	client, err := d.Dial(t.Context(), "extra", "", server.addr)
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if _, err := io.WriteString(client, "an order"); err != nil {
		t.Fatal(err)
	}

	l.(interface{ StopAccepting() }).StopAccepting()
	if late, err := m.dialer(cert).Dial(t.Context(), "extra", "", server.addr); err == nil {
		late.Close()
		t.Error("a client connected after StopAccepting, want it refused before it can send")
	}

	if err := link.flush(); err != nil {
		t.Fatal(err)
	}
	c, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	got := make([]byte, len("an order"))
	if _, err := io.ReadFull(c, got); err != nil || string(got) != "an order" {
		t.Errorf("the server read %q, error %v; want \"an order\"", got, err)
	}
	if _, err := l.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Accept after the last pending connection: got error %v, want net.ErrClosed", err)
	}
}
