package upstream_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// probedNodes is a fake dialer that counts probes and other dials separately.
type probedNodes struct {
	frugalHost
	probes, others atomic.Int64
}

func (n *probedNodes) Dial(ctx context.Context, _ string) (net.Conn, error) {
	if upstream.IsProbe(ctx) {
		n.probes.Add(1)
	} else {
		n.others.Add(1)
	}
	return nil, errors.New("no route to host")
}

func (*probedNodes) Send(r *http.Request, over http.RoundTripper) (*http.Response, error) {
	return over.RoundTrip(r)
}

func TestProbeDialsAreMarkedInContext(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		nodes := &probedNodes{}
		pool := upstream.NewPool(slog.New(slog.DiscardHandler), nil, nodes, newWiki())
		region := pool.NewRegion("plant", time.Second)
		region.Set([]upstream.Proxy{{ID: "1", Name: "plant-1"}})
		g := pool.RelayedGroup("eu", nil, upstream.Relay{Route: "app", Weights: map[*upstream.Region]int{region: 1},
			Selects: func(string) bool { return true }})

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		prober := upstream.Prober{Groups: func() ([]*upstream.Group, int) {
			return []*upstream.Group{g}, 1
		}}
		prober.Run(ctx)

		if nodes.probes.Load() == 0 || nodes.others.Load() != 0 {
			t.Errorf("%d dials marked as probes and %d unmarked, want at least 1 and 0",
				nodes.probes.Load(), nodes.others.Load())
		}
	})
}
