package upstream

import (
	"context"
	"net"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
)

// A connection to a node may go through a relay, which announces when it is about to shut down. net/http
// cannot retire a single connection, so new requests get a new pool, and the old pool closes each connection
// once its requests have finished.

const (
	retireFor  = 15 * time.Second // longer than a relay waits before shutting down
	retireLook = 50 * time.Millisecond
)

// retiring is implemented by connections that can signal that they should not be used for new requests.
type retiring interface{ OnRetire(func()) }

type dialFunc = func(context.Context) (net.Conn, error)

func (u *Upstream) newPeerPool() (pool *peerpool.Pool) {
	watched := func(dial dialFunc) dialFunc {
		return func(ctx context.Context) (net.Conn, error) {
			c, err := dial(ctx)
			if r, ok := c.(retiring); ok {
				r.OnRetire(func() { u.retire(pool) })
			}
			return c, err
		}
	}

	return peerpool.New(peerpool.Config{
		Name: u.URL.Host, Host: u.nodes, Dial: watched(u.dialer.dial), DialAhead: watched(u.connectAhead),
		DialTime: func() time.Duration { return time.Duration(u.link.took.Load()) },
		NewTransport: func(protocols http.Protocols) *http.Transport {
			return newTransport(u.dialer, u.config.Answer, protocols)
		},
	})
}

func (u *Upstream) retire(pool *peerpool.Pool) {
	if !u.link.pool.CompareAndSwap(pool, u.newPeerPool()) {
		return // another connection has already retired the pool
	}
	ctx, cancel := context.WithTimeout(context.Background(), retireFor)
	defer cancel()
	for range wait.NowAndTicks(ctx, retireLook) {
		pool.Close()
	}
}

type probeMark struct{}

// IsProbe reports whether Nodes.Dial is being called for a probe, whose connection is closed immediately
// without a request.
func IsProbe(ctx context.Context) bool { return ctx.Value(probeMark{}) != nil }
