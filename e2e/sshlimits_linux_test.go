package e2e_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestSSHInteropUnderAMemoryCapClosesStalledConnection has ana stall four connections in both directions. Their SSH windows add up
// to 960 MiB, while the kernel lets the node grow by only 600 MiB.
func TestSSHInteropUnderAMemoryCapClosesStalledConnection(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	const connections, forwardings, room = 4, 60, 600 << 20
	t.Setenv("GOGC", "") // the nodes inherit this variable

	s := startSSHStory(t, "")
	s.applies(strings.Replace(s.route(), "root]}", "root], forward: true}", 1))
	node, bob := s.In("us-east"), s.Person("bob")
	bob.SignsIn(node, s.Hosts.Echo)
	defer capMemory(t, node.PID, room)()

	listener, dialer := net.ListenConfig{Control: smallBuffers}, net.Dialer{Control: smallBuffers}
	target, err := listener.Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer target.Close()

	var ends []net.Conn
	keep := func(c net.Conn, err error) {
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		ends = append(ends, c)
	}

	var terminals []*sshTerminal
	for range connections {
		here := "127.0.0.1:" + harness.FreePort(t)
		term := s.opensTerminal(fmt.Sprintf("ssh -L %s:%s %s", here, target.Addr(), deploy))
		term.shows("$ ")
		terminals = append(terminals, term)
		for range forwardings {
			keep(dialer.DialContext(t.Context(), "tcp", here))
			keep(target.Accept())
		}
	}

	data := make([]byte, 16<<20)
	for _, c := range ends {
		go func() { _, _ = c.Write(data) }() // the other end never reads
	}

	harness.Eventually(t, 3*time.Minute, "a stalled connection is closed with an explanation", func() error {
		bob.IsServed(node)
		shown := ""
		for _, term := range terminals {
			shown += term.shown.String()
		}
		return harness.Contains(shown, "iapmesh: Too much of your data waits in this proxy")
	})
	s.prints("ssh "+deploy+" echo hello", "hello")
}

// smallBuffers limits the kernel's buffers at both ends of a connection. Linux sizes the peer's buffers by the
// segment size, which is 64 KiB on loopback. Hundreds of such stalled connections exceed net.ipv4.tcp_mem,
// and the kernel then drops packets on all connections.
func smallBuffers(_, _ string, c syscall.RawConn) error {
	var err error
	controlErr := c.Control(func(fd uintptr) {
		err = errors.Join(
			unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_MAXSEG, 1400),
			unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_SNDBUF, 16<<10),
			unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUF, 16<<10))
	})
	return errors.Join(controlErr, err)
}

// capMemory sets a kernel limit that lets a process grow by at most room bytes. The returned function
// checks that the process stayed within that limit.
func capMemory(t *testing.T, pid int, room uint64) (check func()) {
	t.Helper()
	before, most := peakMemory(t, pid), uint64(harness.ProcessStatus(t, pid, "VmData"))<<10+room
	if err := unix.Prlimit(pid, unix.RLIMIT_DATA, &unix.Rlimit{Cur: most, Max: most}, nil); err != nil {
		t.Fatal(err)
	}
	return func() {
		after := peakMemory(t, pid)
		t.Logf("the node grew from %d to %d MiB", before>>20, after>>20)
		if uint64(after-before) > room {
			t.Errorf("peak memory grew from %v to %v bytes, want at most %v more", before, after, room)
		}
	}
}

// TestStalledWatchesUnderAMemoryCapAreLimitedWhileOthersAreServed has ana open endless Kubernetes watches without reading them, until she
// is refused. Their HTTP/2 windows add up to 4 GiB, while the kernel lets the node grow by only 1.5 GiB.
func TestStalledWatchesUnderAMemoryCapAreLimitedWhileOthersAreServed(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	const room = 1536 << 20
	t.Setenv("GOGC", "")

	data := make([]byte, 32<<10)
	cluster := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for err := error(nil); err == nil && r.URL.Query().Has("watch"); {
			_, err = w.Write(data)
		}
	}))
	cluster.Config.Protocols = new(http.Protocols)
	cluster.Config.Protocols.SetUnencryptedHTTP2(true)
	cluster.Start()
	t.Cleanup(cluster.Close)

	m, file := harness.StartMesh(t), filepath.Join(t.TempDir(), "route.yaml")
	node, host, ana, bob := m.In("us-east"), m.Hosts.Billing, m.Person("ana"), m.Person("bob")
	bob.SignsIn(node, m.Hosts.Echo)
	ana.SignsIn(node, host) // sign in before the route becomes a Kubernetes route
	token, _ := ana.Browser.Cookie(node.URL(host, "/"), "__Host-iapmesh_session")

	route := fmt.Sprintf(`{kind: Route, name: billing, hosts: [%s], kubernetes: {}, identity_providers: [dev],
  allow: [{groups: [dev/engineering]}], upstreams: [{url: "h2c://%s"}]}`, host, cluster.Listener.Addr())
	if err := os.WriteFile(file, []byte(route), 0o600); err != nil {
		t.Fatal(err)
	}
	m.Run("apply", "-f", file, "--wait")

	client := http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, node.Proxy)
		},
		TLSClientConfig: &tls.Config{RootCAs: m.Roots}, ForceAttemptHTTP2: true,
		HTTP2: &http.HTTP2Config{MaxReceiveBufferPerStream: 16 << 10},
	}}
	defer capMemory(t, node.PID, room)()

	for open := 0; ; open++ {
		r, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, node.URL(host, "/api/v1/pods?watch=1"), nil)
		r.Header.Set("Authorization", "Bearer "+token.Value)
		res, err := client.Do(r)
		if err != nil {
			t.Fatalf("open another watch after %d: %v", open, err)
		}
		defer res.Body.Close()
		if res.StatusCode == http.StatusOK {
			continue
		}
		body, _ := io.ReadAll(res.Body) // a partial body is enough for the check below
		if err := harness.Contains(string(body), "too many open connections"); err != nil || open < 500 {
			t.Fatalf("refused after %d watches with %s (%v); want \"too many open connections\" after at least 500",
				open, res.Status, err)
		}
		t.Logf("ana is refused after %d watches", open)
		break
	}
	bob.IsServed(node)
}
