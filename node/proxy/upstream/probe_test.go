package upstream_test

import (
	"context"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// startProber runs a Prober until the test ends, and returns a count of its rounds.
func startProber(t *testing.T, p upstream.Prober, nodes int, groups ...*upstream.Group) (rounds *atomic.Int64) {
	rounds = new(atomic.Int64)
	p.Groups = func() ([]*upstream.Group, int) {
		rounds.Add(1)
		return groups, nodes
	}

	var running sync.WaitGroup
	running.Go(func() { p.Run(t.Context()) })
	t.Cleanup(running.Wait)
	return rounds
}

var fastProber = upstream.Prober{Every: 2 * time.Millisecond}

func awaitFailure(t *testing.T, u *upstream.Upstream, want string) {
	t.Helper()
	waittest.Eventually(t, fmt.Sprintf("the failure %q", want), func() bool {
		err := u.Failure().Err
		return err == nil && want == "" || err != nil && want != "" && strings.Contains(err.Error(), want)
	})
}

func TestProbesDetectFailureAndRecoveryWithoutRequests(t *testing.T) {
	t.Parallel()
	for _, health := range []string{"", upstream.HealthTCP} {
		url, open := closedPort(t)
		m := member(url, "")
		m.Health = health
		g := newPool(t).Group("", []upstream.Member{m})
		u := g.Upstreams()[0]

		startProber(t, fastProber, 1, g)
		awaitFailure(t, u, "connection refused")

		l := open()
		t.Cleanup(func() { l.Close() })
		awaitFailure(t, u, "")
		if u.Answering() {
			t.Error("Answering = true after only a TCP handshake, want false")
		}
	}
}

func TestProbeVerifiesCertificateWithoutSendingRequest(t *testing.T) {
	t.Parallel()
	var handshakes atomic.Int64
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		t.Error("the probe sent an HTTP request, want only a TLS handshake")
	}))
	s.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelInfo)
	s.Config.ConnState = func(c net.Conn, state http.ConnState) {
		if state == http.StateClosed && c.(*tls.Conn).ConnectionState().HandshakeComplete {
			handshakes.Add(1)
		}
	}
	s.StartTLS()
	t.Cleanup(s.Close)

	right := member(s.URL, "")
	right.CA = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw}))
	wrong := right
	wrong.ServerName = "other.test"
	g := newPool(t).Group("", []upstream.Member{right, wrong})

	startProber(t, upstream.Prober{Every: 10 * time.Millisecond}, 1, g)
	awaitFailure(t, g.Upstreams()[1], "not other.test")
	waittest.Eventually(t, "the upstream with the right name has been probed twice", func() bool { return handshakes.Load() > 1 })
	if !g.Upstreams()[0].Healthy() {
		t.Errorf("the upstream with the right name failed with %v, want it healthy", g.Upstreams()[0].Failure())
	}
}

func TestUpstreamThatAbortedRequestsRecoversOnlyByResponding(t *testing.T) {
	t.Parallel()
	var repaired atomic.Bool
	var asked atomic.Int64
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPost && r.Host == "wiki.example.com" {
			asked.Add(1)
		}
		if !repaired.Load() {
			panic(http.ErrAbortHandler)
		}
		w.WriteHeader(http.StatusForbidden)
	}))
	t.Cleanup(s.Close)

	g := newPool(t).Group("", []upstream.Member{member(s.URL, "")})
	u := g.Upstreams()[0]
	if _, _, err := send(t, g, http.MethodPost, "once"); err == nil {
		t.Fatal("the request to the broken upstream succeeded, want an error")
	}

	startProber(t, fastProber, 1, g)
	waittest.Eventually(t, "the node has sent three checks", func() bool { return asked.Load() >= 3 })
	if u.Healthy() {
		t.Error("the upstream is healthy although it only accepts connections, want it unhealthy")
	}

	repaired.Store(true)
	awaitFailure(t, u, "")
}

func TestPassiveUpstreamIsProbedOnlyAfterFailedRequest(t *testing.T) {
	t.Parallel()
	url, open := closedPort(t)
	m := member(url, "")
	m.Passive = true
	g := newPool(t).Group("", []upstream.Member{m})
	u := g.Upstreams()[0]

	rounds := startProber(t, fastProber, 1, g)
	waittest.Eventually(t, "20 probe rounds have passed", func() bool { return rounds.Load() > 20 })
	if !u.Healthy() {
		t.Fatal("the passive upstream is unhealthy before any request, want it not probed")
	}

	if _, _, err := send(t, g, http.MethodGet, ""); err == nil || u.Healthy() {
		t.Fatalf("request to the closed port: got error %v, want an error and the upstream unhealthy", err)
	}

	defer open().Close()
	awaitFailure(t, u, "")
}

// farNodes is a fake dialer for other nodes. It counts dials, and fails those to the node named in down.
type farNodes struct {
	probedNodes
	dials atomic.Int64
	down  atomic.Pointer[string]
}

func (f *farNodes) Dial(_ context.Context, id string) (net.Conn, error) {
	f.dials.Add(1)
	if down := f.down.Load(); down != nil && *down == id {
		return nil, errors.New("no route to host")
	}
	c, _ := net.Pipe()
	return c, nil
}

// routesOver creates one group for each route, spread over the given number of nodes.
func (f *farNodes) routesOver(routes, nodes int) (groups []*upstream.Group) {
	pool := upstream.NewPool(slog.New(slog.DiscardHandler), nil, f, newWiki())
	for i := range routes {
		name := fmt.Sprint("n", i%nodes)
		groups = append(groups, pool.Group("", []upstream.Member{{Config: upstream.Config{
			URL: upstream.NodeURL + name, Node: name, Route: fmt.Sprint("r", i), Connect: time.Second}}}))
	}
	return groups
}

func TestProbesDetectFailureIn25SecondsAndRecoveryIn10(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		far := &farNodes{}
		groups := far.routesOver(2, 1)
		startProber(t, upstream.Prober{}, 1, groups...)

		for range 10 {
			far.down.Store(new("n0"))
			time.Sleep(25 * time.Second)
			for _, g := range groups {
				if u := g.Upstreams()[0]; u.Healthy() || u.Failure().Err == nil {
					t.Fatal("the upstream is still healthy 25s after its node failed")
				}
			}

			far.down.Store(nil)
			time.Sleep(10 * time.Second)
			if u := groups[0].Upstreams()[0]; !u.Healthy() || u.Failure().Err != nil {
				t.Fatalf("10s after the node recovered: failure = %v, want none", u.Failure())
			}
		}
	})
}

func TestProbeCountDoesNotGrowWithMeshSize(t *testing.T) {
	t.Parallel()
	const rounds = 16
	for name, tc := range map[string]struct{ routes, targets, nodes, want int }{
		"one address of many routes": {100, 1, 1, rounds / 4},
		"many nodes with this route": {1, 1, 128, rounds / 16},
		"many distant proxies":       {400, 400, 1, rounds},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				far := &farNodes{}
				startProber(t, upstream.Prober{}, tc.nodes, far.routesOver(tc.routes, tc.targets)...)
				time.Sleep((rounds+1)*5*time.Second - 1)
				synctest.Wait()
				if got := far.dials.Load(); got != int64(tc.want) {
					t.Errorf("%d probes in %d rounds, want %d", got, rounds, tc.want)
				}
			})
		})
	}
}
