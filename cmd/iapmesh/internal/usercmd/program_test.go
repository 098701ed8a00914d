package usercmd

import (
	"errors"
	"net"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/pgport"
)

func TestLocalPortFailsIfIPv6LocalhostIsTaken(t *testing.T) {
	t.Parallel()
	otherListener, err := net.Listen("tcp", "[::1]:0")
	if err != nil {
		t.Skip("this computer has no IPv6")
	}
	defer otherListener.Close()

	// serveOtherLocalhost only needs the address of the first listener, so a stub is enough.
	at := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: otherListener.Addr().(*net.TCPAddr).Port}
	p := &localPort{listener: listenerAt{at: at}, guard: pgport.New()}
	if _, err := p.serveOtherLocalhost(t.Context()); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("serveOtherLocalhost with [::1] taken by another listener: got error %v, want EADDRINUSE", err)
	}
}

type listenerAt struct {
	net.Listener
	at net.Addr
}

func (l listenerAt) Addr() net.Addr { return l.at }
