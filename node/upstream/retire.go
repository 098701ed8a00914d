package upstream

import (
	"context"
	"net"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// A connection to a node may lead through a relay, which says when it is about to stop. net/http cannot take
// one connection out of use. So new requests get new transports, and the old ones close each connection when
// its requests have ended.

const (
	retireFor  = 15 * time.Second // longer than a relay waits
	retireLook = 50 * time.Millisecond
)

// retiring is a connection that can ask for no new requests.
type retiring interface{ OnRetire(func()) }

// nodeTransports have the connections to a node.
type nodeTransports struct{ usual, grpc, upgrade *http.Transport }

func (u *Upstream) newNodeTransports() *nodeTransports {
	var shared, single http.Protocols
	shared.SetUnencryptedHTTP2(true) // the connection itself is encrypted
	single.SetHTTP1(true)
	t := &nodeTransports{usual: newTransport(u.dialer, u.config.Answer, shared),
		grpc: newTransport(u.dialer, 0, shared), upgrade: newTransport(u.dialer, u.config.Answer, single)}
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		c, err := u.dialer.dial(ctx)
		if r, ok := c.(retiring); ok {
			r.OnRetire(func() { u.retire(t) })
		}
		return c, err
	}
	t.usual.DialContext, t.grpc.DialContext, t.upgrade.DialContext = dial, dial, dial
	return t
}

func (u *Upstream) retire(t *nodeTransports) {
	if !u.link.transports.CompareAndSwap(t, u.newNodeTransports()) {
		return // another of its connections was first
	}
	ctx, cancel := context.WithTimeout(context.Background(), retireFor)
	defer cancel()
	for range wait.NowAndTicks(ctx, retireLook) {
		t.closeIdle()
	}
}

func (t *nodeTransports) closeIdle() {
	t.usual.CloseIdleConnections()
	t.grpc.CloseIdleConnections()
	t.upgrade.CloseIdleConnections()
}

type probeMark struct{}

// IsProbe reports whether Nodes.Dial is called for a connection that is closed at once, without a request.
func IsProbe(ctx context.Context) bool { return ctx.Value(probeMark{}) != nil }
