package upstream_test

import (
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// MySQL blocks a host after 100 connections without a login, and sshd penalizes it.
func TestHalfOpenProbesAreNotVisibleToServer(t *testing.T) {
	t.Parallel()
	if _, err := os.Stat("/proc/sys/net/ipv4/tcp_synack_retries"); err != nil {
		t.Skip("this sandbox has its own network stack")
	}
	waittest.Eventually(t, "the system supports half-open probes", func() bool {
		return upstream.HalfOpenWorks(t.Context())
	})

	url, open := closedPort(t)
	m := member(strings.Replace(url, "http:", "tcp:", 1), "")
	g := newPool(t).Group("", []upstream.Member{m})
	u := g.Upstreams()[0]
	if _, _, err := g.Dial(t.Context(), u); err == nil {
		t.Fatal("Dial to a closed port succeeded, want an error")
	}

	accepted := countConnections(t, open())
	rounds := startProber(t, fastProber, 1, g)
	awaitFailure(t, u, "")
	// If the machine pauses for 200 ms during a probe, the server sees that probe.
	waittest.Eventually(t, "20 probes have run and the server has seen at most a tenth of them", func() bool {
		probes := rounds.Load() / 4
		return probes >= 20 && accepted.Load() <= probes/10
	})
}

func TestHealthDoctorAndIPFamilyChecksAreNotVisibleToServer(t *testing.T) {
	t.Parallel()
	if _, err := os.Stat("/proc/sys/net/ipv4/tcp_synack_retries"); err != nil {
		t.Skip("this sandbox has its own network stack")
	}

	for name, check := range map[string]func(*upstream.Pool, upstream.Member) bool{
		"health: tcp": func(p *upstream.Pool, m upstream.Member) bool {
			g := p.Group("", []upstream.Member{m})
			p.Check(t.Context(), []*upstream.Group{g})
			return g.Fixed()[0].Answering()
		},
		"doctor": func(p *upstream.Pool, m upstream.Member) bool {
			_, err := p.Try(t.Context(), m.Config, "")
			return err == nil
		},
		"choosing IPv4 or IPv6": func(p *upstream.Pool, m upstream.Member) bool {
			address := strings.TrimPrefix(m.URL, "mysql://")
			m.URL = strings.Replace(m.URL, "127.0.0.1", "db.example.com", 1)
			defer p.Keep() // so that the next call looks the name up again
			return p.Group("", []upstream.Member{m}).Find(t.Context(), " "+m.URL+" "+address) != nil
		},
	} {
		url, open := closedPort(t)
		m := member(strings.Replace(url, "http:", "mysql:", 1), "")
		m.Health = upstream.HealthTCP
		dns, pool := startDNS(t)
		dns.Set("127.0.0.1")
		pool.AssumeHalfOpen(true)
		if check(pool, m) {
			t.Errorf("check %q passed for a closed port, want it to fail", name)
		}

		accepted := countConnections(t, open())
		// If the machine pauses for 200 ms during a check, the server sees that check.
		checks := int64(0)
		waittest.Eventually(t, "that the server sees at most every tenth check of "+name, func() bool {
			if !check(pool, m) {
				t.Fatalf("check %q failed for an open port, want it to pass", name)
			}
			checks++
			return checks >= 20 && accepted.Load() <= checks/10
		})
	}
}

func TestDatabaseHealthCheckIsSkippedWithoutHalfOpenProbes(t *testing.T) {
	t.Parallel()
	url, _ := closedPort(t)
	m := member(strings.Replace(url, "http:", "mysql:", 1), "")
	m.Health = upstream.HealthTCP
	pool := newPool(t)
	pool.Every = time.Millisecond
	pool.AssumeHalfOpen(false)
	g := pool.Group("", []upstream.Member{m})

	pool.Check(t.Context(), []*upstream.Group{g})

	if !g.Fixed()[0].Healthy() {
		t.Error("the database on a closed port is unhealthy, want it unchecked without half-open probes")
	}
}

func TestFailedAddressRecoversEvenIfHalfOpenProbesAreUnavailable(t *testing.T) {
	t.Parallel()
	addresses := []string{"127.0.0.1", "127.0.0.2"}
	port, servers := instances(t, "http", addresses...)
	dns, pool := startDNS(t)
	dns.Set(addresses...)
	m := member("tcp://db.example.com:"+port, "")
	m.Health = upstream.HealthTCP
	g := pool.Group("", []upstream.Member{m})
	awaitHealth := func(address string, healthy bool) {
		t.Helper()
		waittest.Eventually(t, "the health of "+address, func() bool {
			pool.Check(t.Context(), []*upstream.Group{g})
			return healthy == (g.Find(t.Context(), " "+m.URL+" "+address+":"+port) != nil)
		})
	}

	pool.AssumeHalfOpen(true)
	awaitHealth(addresses[1], true)
	servers[1].Close()
	awaitHealth(addresses[1], false)

	pool.AssumeHalfOpen(false)
	l, err := net.Listen("tcp", addresses[1]+":"+port)
	if err != nil {
		t.Fatal(err)
	}
	countConnections(t, l)
	awaitHealth(addresses[1], true)
}

func countConnections(t *testing.T, l net.Listener) *atomic.Int64 {
	t.Cleanup(func() { l.Close() })
	accepted := new(atomic.Int64)
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			accepted.Add(1)
			c.Close()
		}
	}()
	return accepted
}
