package upstream_test

import (
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/waittest"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// MySQL blocks a host after 100 connections without a login, and sshd penalizes it.
func TestAServerSeesNoConnectionOfAProbe(t *testing.T) {
	t.Parallel()
	if _, err := os.Stat("/proc/sys/net/ipv4/tcp_synack_retries"); err != nil {
		t.Skip("this is a sandbox with a network stack of its own")
	}
	waittest.Eventually(t, "that the system can hide a handshake", func() bool {
		return upstream.HalfOpenWorks(t.Context())
	})
	url, open := closed(t)
	m := member(strings.Replace(url, "http:", "tcp:", 1), "")
	g := newPool(t).Group("", []upstream.Member{m})
	u := g.Upstreams()[0]
	if _, _, err := g.Dial(t.Context(), u); err == nil {
		t.Fatal("it takes connections")
	}
	l := open()
	defer l.Close()
	var accepted atomic.Int64
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			accepted.Add(1)
			c.Close()
		}
	}()
	rounds := probing(t, quickly, 1, g)
	awaitFailure(t, u, "")
	// If the machine stops for 200 ms in the middle of a probe, the server sees that one.
	waittest.Eventually(t, "that the server has seen at most every tenth probe", func() bool {
		probes := rounds.Load() / 4
		return probes >= 20 && accepted.Load() <= probes/10
	})
}
