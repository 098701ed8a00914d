package bench_test

import (
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"os/exec"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// startTunnels opens a tunnel across regions in each node's mesh. Each returned peer stands for the near proxy,
// the far proxy and `iapmesh connect` together, which all run the same binary.
func startTunnels(t *testing.T, peers []*peer, upload bool) (all []*measured) {
	t.Helper()
	for _, p := range peers {
		if !p.node {
			continue
		}

		both := *p
		from, to := both.openTunnel(t)
		if !upload {
			from, to = to, from
		}
		m := &measured{peer: &both, load: transfers(t, from, to)}
		m.load.run(warmUp)
		all = append(all, m)
	}
	return all
}

// openTunnel returns both ends of a TCP connection through the mesh, and makes the other processes on its path
// the peer's helpers.
func (p *peer) openTunnel(t *testing.T) (user, application net.Conn) {
	t.Helper()
	m := p.mesh
	near, far := m.Regions[2], m.Regions[1] // the first node is also the aggregator
	l := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	defer l.Close()

	file := t.TempDir() + "/tunnel.yaml"
	harness.WriteFile(t, file, fmt.Sprintf("{kind: Route, name: bench-tunnel, hosts: [%s], identity_providers: [dev], "+
		"upstreams: [{url: 'tcp://%s', region: %s}], allow: [{authenticated: true}]}", m.Hosts.Echo, l.Addr(), far.Name))
	m.Run("apply", "-f", file, "--wait")
	env := append(slices.Clone(m.Env), "SSL_CERT_FILE="+m.CAFile, "XDG_CONFIG_HOME="+t.TempDir())
	m.Person("ana").SignsInWith(p.program, m.In(near.Name), m.Hosts.Echo, env)

	local, out := harness.FreeAddress(t), &harness.Output{}
	cmd := exec.CommandContext(t.Context(), p.program, "connect",
		fmt.Sprint(m.Hosts.Echo, ":", l.Addr().(*net.TCPAddr).Port), "--listen", local)
	cmd.Env, cmd.Stdout, cmd.Stderr = env, out, out
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // the error only reports the kill signal
	p.helpers = []int{far.PID, cmd.Process.Pid}

	harness.Eventually(t, harness.ReadyWithin, "iapmesh connect listens", func() (err error) {
		if user, err = net.Dial("tcp", local); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
	t.Cleanup(func() { user.Close() })

	// The proxy's health checks connect too, but send nothing.
	defer time.AfterFunc(harness.RequestWithin, func() { l.Close() }).Stop()
	must.Get(user.Write([]byte{0}))
	for {
		c, err := l.Accept()
		if err != nil {
			t.Fatalf("%s: the tunnel did not reach the application: %v: %s", p.name, err, out)
		}
		t.Cleanup(func() { c.Close() })
		if _, err := c.Read(make([]byte, 1)); err == nil {
			return user, c
		}
	}
}

// transfers returns a load that sends largeBody bytes at a time over a connection, and verifies them.
func transfers(t *testing.T, from, to net.Conn) peerLoad {
	block := make([]byte, patternSize)
	rand.Read(block)

	var all []answered
	run := func(d time.Duration) {
		for end := time.Now().Add(d); time.Now().Before(end); {
			start := time.Now()
			go func() { // on error, the receiver fails too
				_, _ = io.CopyBuffer(struct{ io.Writer }{from}, io.LimitReader(&pattern{block: block}, largeBody),
					make([]byte, 128<<10))
			}()
			if _, err := io.CopyN(&pattern{block: block}, to, largeBody); err != nil {
				t.Fatalf("receive through the tunnel: %v", err)
			}
			all = append(all, answered{time.Now(), time.Since(start)})
		}
	}
	return peerLoad{run: run, end: func() []answered { return all }}
}
