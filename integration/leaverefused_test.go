package integration_test

import (
	"context"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// admittedConn calls admitted once the server has accepted the client's certificate, before gRPC sends a
// call.
type admittedConn struct {
	net.Conn
	admitted func()
	writes   atomic.Int32
}

func (c *admittedConn) Write(p []byte) (int, error) {
	c.writes.Add(1)
	return c.Conn.Write(p)
}

func (c *admittedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.writes.Load() > 1 { // the first write is the ClientHello
		c.admitted()
	}
	return n, err
}

// leaveAfter makes a stopped node leave the mesh, and calls meanwhile between the TLS handshake and the
// request.
func leaveAfter(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region, meanwhile func()) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
	defer cancel()

	connected := make(chan struct{})
	paused, resume := context.WithCancel(ctx)
	defer resume()
	admitted := sync.OnceFunc(func() {
		close(connected)
		<-paused.Done()
	})

	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return &admittedConn{Conn: conn, admitted: admitted}, nil
	}

	done := make(chan error, 1)
	go func() {
		_, err := node.Leave(ctx, r.Config(), node.Env{Now: mesh.Now, NetDial: dial}, false)
		done <- err
	}()
	select {
	case <-connected:
	case err := <-done:
		t.Fatalf("Leave returned before it had connected to the leader: %v", err)
	}

	meanwhile()
	resume()
	return <-done
}

// The leader refuses requests from a node that has already left, which also happens if the response to the
// node's first Leave request is lost. Leave must tell that case from a revocation.
func TestLeaveSucceedsIfAlreadyRemovedButFailsIfRevoked(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	gone := mesh.AddNode("gone", "proxy")
	gone.Stop()
	if err := leaveAfter(t, mesh, gone, gone.Remove); err != nil {
		t.Errorf("Leave of a node that was just removed: got error %v, want success", err)
	}

	revoked := mesh.AddNode("revoked", "proxy")
	revoked.Stop()
	err := leaveAfter(t, mesh, revoked, func() { mesh.RevokeNodeWithoutWaiting(revoked.Config().Name) })
	if !fault.Is(err, fault.Denied) || !strings.Contains(err.Error(), "was revoked at") {
		t.Errorf("Leave of a revoked node: got error %v, want Denied with \"was revoked at\"", err)
	}
}
