//go:build linux

package hosts_test

import (
	"context"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

func TestHostsConnectAcrossPartitionHealAndMove(t *testing.T) {
	t.Parallel()
	one, two, three := netip.MustParseAddr("10.1.0.1"), netip.MustParseAddr("10.2.0.1"),
		netip.MustParseAddr("10.2.0.3")
	n, err := hosts.New(hosts.Place{Name: "one", Region: "eu", Address: one},
		hosts.Place{Name: "two", Region: "us", Address: two})
	if fault.Is(err, fault.Unavailable) {
		t.Skipf("this machine or user cannot create network namespaces: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}

	n.Delay = func(from, to string) time.Duration {
		if from != to {
			return 5 * time.Millisecond
		}
		return 0
	}
	go func() { _ = n.Run(t.Context()) }()

	l, err := n.Host("two").Listen(80)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			_, _ = io.WriteString(c, "hello")
			_ = c.Close()
		}
	}()

	connect := func(at netip.Addr, within time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), within)
		defer cancel()
		c, err := n.Host("one").Dial(ctx, "tcp", netip.AddrPortFrom(at, 80).String())
		if err != nil {
			return err
		}
		defer c.Close()
		if text, err := io.ReadAll(c); err != nil || string(text) != "hello" {
			t.Errorf("server greeting = %q (error: %v), want \"hello\"", text, err)
		}
		return nil
	}

	const long, short = time.Minute, 300 * time.Millisecond
	if err := connect(two, long); err != nil {
		t.Error(err)
	}

	n.Break(hosts.Cut("eu", "us"))
	if err := connect(two, short); err == nil {
		t.Error("the connection succeeded across a partition, want an error")
	}

	n.Break()
	if err := connect(two, long); err != nil {
		t.Errorf("connection after the partition healed: got error %v, want success", err)
	}

	if err := n.Host("two").Move(three); err != nil {
		t.Fatal(err)
	}
	if err := connect(three, long); err != nil {
		t.Errorf("connection to the host's new address: got error %v, want success", err)
	}

	c := exec.Command("cat", "/proc/net/fib_trie")
	var out strings.Builder
	c.Stdout, c.Stderr = &out, os.Stderr
	if err := n.Host("two").Start(c); err != nil {
		t.Fatal(err)
	}
	if err := c.Wait(); err != nil || !strings.Contains(out.String(), three.String()) ||
		strings.Contains(out.String(), one.String()) {
		t.Errorf("routing table of a process on host two (error: %v), want its own address and not that of host one:\n%s",
			err, out.String())
	}
}
