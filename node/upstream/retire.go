package upstream

import (
	"context"
	"net"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/internal/peerpool"
)

// A connection to a node may lead through a relay, which says when it is about to stop. net/http cannot take
// one connection out of use. So new requests get a new pool, and the old pool closes each connection when
// its requests have ended.

const (
	retireFor  = 15 * time.Second // longer than a relay waits
	retireLook = 50 * time.Millisecond
)

// retiring is a connection that can ask for no new requests.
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

	host, _ := u.nodes.(peerpool.Host) // optional, because the released interface cannot change
	return peerpool.New(peerpool.Config{
		Name: u.URL.Host, Host: host, Dial: watched(u.dialer.dial), DialAhead: watched(u.connectAhead),
		DialTime: func() time.Duration { return time.Duration(u.link.took.Load()) },
		NewTransport: func(protocols http.Protocols) *http.Transport {
			return newTransport(u.dialer, u.config.Answer, protocols)
		},
	})
}

func (u *Upstream) retire(pool *peerpool.Pool) {
	if !u.link.pool.CompareAndSwap(pool, u.newPeerPool()) {
		return // another of its connections was first
	}
	ctx, cancel := context.WithTimeout(context.Background(), retireFor)
	defer cancel()
	for range wait.NowAndTicks(ctx, retireLook) {
		pool.Close()
	}
}

type probeMark struct{}

// IsProbe reports whether Nodes.Dial is called for a connection that is closed at once, without a request.
func IsProbe(ctx context.Context) bool { return ctx.Value(probeMark{}) != nil }
