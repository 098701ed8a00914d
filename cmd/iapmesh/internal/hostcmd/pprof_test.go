package hostcmd

import (
	"context"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// joiningNode returns the configuration of a node that has yet to join through the control node at address.
func joiningNode(t *testing.T, address string) node.Config {
	t.Helper()
	dir, next := t.TempDir(), nodetest.Addresses(t)
	key := must.Get(keyring.GenerateKey([32]byte{1}, nil))
	must.Do(t, os.WriteFile(filepath.Join(dir, "join.key"), []byte(key.String()), 0o600))

	return node.Config{
		Name: "agg-1", Region: "eu-west", Roles: []string{"aggregator"}, DataDir: filepath.Join(dir, "data"),
		Listen: node.Listen{Mesh: next(), Pprof: next()},
		Join:   node.Join{Addresses: []string{address}, Key: node.Credential{File: filepath.Join(dir, "join.key")}},
	}
}

func goroutinesAt(address string) (string, error) {
	resp, err := http.Get("http://" + address + "/debug/pprof/goroutine?debug=1")
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	stacks, err := io.ReadAll(resp.Body)
	return string(stacks), err
}

func TestRunServesPprofWhileNodeCannotJoin(t *testing.T) {
	t.Parallel()
	silent := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	c := joiningNode(t, silent.Addr().String())

	cmd := NewRunCommand(cli.New(strings.NewReader(""), io.Discard, io.Discard))
	cmd.SilenceErrors, cmd.SilenceUsage = true, true
	cmd.SetArgs([]string{"--name", c.Name, "--region", c.Region, "--roles", "aggregator", "--data-dir", c.DataDir,
		"--listen-mesh", c.Listen.Mesh, "--listen-pprof", c.Listen.Pprof,
		"--join", c.Join.Addresses[0], "--join-key-file", c.Join.Key.File})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	exited := make(chan error, 1)
	go func() {
		exited <- cmd.ExecuteContext(ctx)
		silent.Close()
	}()

	conn, err := silent.Accept()
	if err != nil {
		t.Fatalf("the node exited before it tried to join: %v", <-exited)
	}
	defer conn.Close()
	if stacks, err := goroutinesAt(c.Listen.Pprof); !strings.Contains(stacks, "iapmesh/node.(*Node).serve") {
		t.Errorf("goroutine profile does not contain Node.serve (error %v):\n%s", err, stacks)
	}

	cancel()
	<-exited
	if _, err := goroutinesAt(c.Listen.Pprof); err == nil {
		t.Error("the pprof listener is still open after the command returned, want it closed")
	}
}

func TestPprofKeepsServingAfterShutdownSignal(t *testing.T) {
	t.Parallel()
	c, logger := joiningNode(t, "127.0.0.1:1"), slog.New(slog.DiscardHandler)
	signaled, cancel := context.WithCancel(t.Context())
	cancel()

	stop := must.Get(startPprof(signaled, &c, logger))
	defer stop()
	if _, err := goroutinesAt(c.Listen.Pprof); err != nil {
		t.Errorf("fetch a profile after the shutdown signal: %v", err)
	}

	if _, err := startPprof(signaled, &c, logger); err == nil || !strings.Contains(err.Error(), "listen.pprof: ") {
		t.Errorf("startPprof on a port in use: got error %v, want one that names listen.pprof", err)
	}
}
