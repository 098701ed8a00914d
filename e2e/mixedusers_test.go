package e2e_test

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// load is continuous traffic from two users through the load balancer. Any failed request fails the test.
type load struct {
	mesh     *harness.MixedMesh
	visitors []*visitor
	asking   sync.RWMutex // each visitor holds a read lock while it sends requests
	stop     func()
}

// visitor is one client connection of a load.
type visitor struct {
	client *http.Client
	rounds atomic.Int64
}

// startLoad opens an HTTP/1.1 and an HTTP/2 connection to each node. On each connection, one user must be
// served and the other refused. The load includes POSTs because a client does not retry them if the
// connection breaks.
func startLoad(m *harness.MixedMesh, served, blocked harness.Member) *load {
	l := &load{mesh: m}
	ctx, cancel := context.WithCancel(m.T.Context())
	var running sync.WaitGroup
	l.stop = func() {
		cancel()
		running.Wait()
		l.reconnect()
	}
	m.T.Cleanup(l.stop)

	for _, n := range m.Nodes {
		for protocol, http1 := range map[string]bool{"HTTP/1.1": true, "HTTP/2": false} {
			config := m.ClientConfig(m.Balanced(n))
			config.NoHTTP2 = http1
			v := &visitor{client: dev.Client(config)}
			l.visitors = append(l.visitors, v)
			running.Go(func() {
				harness.Every(ctx, 200*time.Millisecond, func() {
					if err := l.round(v, served, blocked); err != nil {
						m.T.Errorf("%s: request to %s over %s failed: %v", time.Now().Format(time.RFC3339Nano), n.Name, protocol, err)
						cancel()
					}
				})
			})
		}
	}
	return l
}

func (l *load) round(v *visitor, served, blocked harness.Member) error {
	l.asking.RLock()
	defer l.asking.RUnlock()
	defer v.rounds.Add(1)

	_, page := served.Asks(v.client, http.MethodGet, "/page", http.StatusOK)
	_, slow := served.Asks(v.client, http.MethodPost, "/orders?delay=50ms", http.StatusOK)
	_, relayed := served.Asks(v.client, http.MethodPost, "/far", http.StatusOK)
	_, refused := blocked.Asks(v.client, http.MethodGet, "/page", http.StatusUnauthorized)
	return errors.Join(page, slow, relayed, refused)
}

// reconnect closes the visitors' connections between requests. Each visitor then reconnects to its own
// node, unless that node is not ready.
func (l *load) reconnect() {
	l.asking.Lock()
	defer l.asking.Unlock()
	for _, v := range l.visitors {
		v.client.CloseIdleConnections()
	}
}

// awaitRound waits until each visitor has completed a full round of requests. It stops the test if a
// request has failed.
func (l *load) awaitRound() {
	t := l.mesh.T
	t.Helper()
	before := make([]int64, len(l.visitors))
	for i, v := range l.visitors {
		before[i] = v.rounds.Load()
	}

	harness.Eventually(t, harness.LoadWithin, "every visitor has completed a round of requests", func() error {
		if t.Failed() {
			t.FailNow()
		}
		for i, v := range l.visitors {
			if v.rounds.Load() < before[i]+2 { // the first round may have started before this call
				return errors.New("one is waiting for an answer")
			}
		}
		return nil
	})
}

// rounds returns the total number of request rounds that were sent.
func (l *load) rounds() (sum int64) {
	for _, v := range l.visitors {
		sum += v.rounds.Load()
	}
	return sum
}
