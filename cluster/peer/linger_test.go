package peer_test

import (
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// A lingering connection stays open so that the peer can be told that it was revoked. It no longer
// authorizes any request.
func TestRevokedPeersConnectionLingersButAuthorizesNothing(t *testing.T) {
	t.Parallel()
	m, server, d, c := lingeringConn(t, time.Hour)

	m.setState("n1", keyring.NodeRevoked)
	server.Recheck()
	server.Recheck()
	if err := checkEcho(c); err != nil {
		t.Errorf("the connection failed after the revocation, want it to linger: %v", err)
	}
	if _, err := (<-server.accepted).Peer(); !fault.Is(err, fault.Denied) {
		t.Errorf("Peer() of the lingering connection: got error %v, want Denied", err)
	}
	if err := dialAndEcho(t, d, peer.ProtoMesh, "c1", server.addr); err == nil {
		t.Error("a revoked node opened a new connection, want it refused")
	}
}

// Every new view triggers a recheck. The rechecks must not extend the linger period.
func TestRechecksDoNotExtendConnectionLingerPeriod(t *testing.T) {
	t.Parallel()
	m, server, _, c := lingeringConn(t, 50*time.Millisecond)
	m.setState("n1", keyring.NodeRevoked)

	over := make(chan struct{})
	var rechecking sync.WaitGroup
	rechecking.Go(func() {
		often := time.NewTicker(time.Millisecond)
		defer often.Stop()
		for {
			server.Recheck()
			select {
			case <-often.C:
			case <-over:
				return
			}
		}
	})
	defer rechecking.Wait()
	defer close(over)

	waitForClose(t, c)
}

// lingeringConn opens a connection from n1 to a server that lets it linger for d after a revocation.
func lingeringConn(t *testing.T, d time.Duration) (*mesh, *port, *peer.Dialer, *peer.Conn) {
	t.Helper()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), func(c *peer.Config) {
		c.Linger = map[string]time.Duration{peer.ProtoMesh: d}
	}, map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode})
	dialer := m.dialer(m.node("n1", keyring.RoleProxy))
	return m, server, dialer, open(t, dialer, peer.ProtoMesh, server)
}
