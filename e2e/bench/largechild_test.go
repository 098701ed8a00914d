package bench_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/rpc"
	"os"
	"runtime/pprof"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/hollow"
)

// childAddress names the environment variable that makes this test binary run as a child process of a
// largeMesh. Its value is the address on which the child serves RPCs.
const childAddress = "IAPMESH_E2E_CHILD"

// runChild is the main function of a child process. With the arguments `hollow DIR`, it hosts a pool of
// hollow (simulated) nodes. With `run --config FILE`, it runs a real node that the benchmark can profile
// over RPC. It returns only on failure.
func runChild(address string, args []string) error {
	l, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}

	server := rpc.NewServer()
	if err := server.Register(&Profiler{}); err != nil {
		return err
	}

	if args[0] == "run" {
		go server.Accept(l)
		return runRealNode(args[2])
	}

	logger := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))
	if err := server.Register(&Hollow{hollow.NewPool(args[1], logger)}); err != nil {
		return err
	}
	server.Accept(l)
	return errors.New("the listener has ended")
}

func runRealNode(file string) error {
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer f.Close()

	config, err := node.ReadConfig(file, f)
	if err != nil {
		return err
	}

	n, err := node.New(context.Background(), config, slog.New(slog.NewTextHandler(os.Stderr, nil)))
	if err != nil {
		return err
	}
	return fmt.Errorf("the node has ended: %w", n.Run(context.Background()))
}

// Nothing is the argument or the result of a call that has none.
type Nothing bool

// Profiler is the child's RPC service for writing CPU profiles.
type Profiler struct{ file *os.File }

func (p *Profiler) Start(path string, _ *Nothing) (err error) {
	if p.file, err = os.Create(path); err != nil {
		return err
	}
	return pprof.StartCPUProfile(p.file)
}

func (p *Profiler) Stop(Nothing, *Nothing) error {
	pprof.StopCPUProfile()
	return p.file.Close()
}

// Hollow is the child's RPC service that exposes the methods of its pool of hollow nodes.
type Hollow struct{ pool *hollow.Pool }

// Joining holds the arguments of Hollow.Join.
type Joining struct {
	Mesh   hollow.Mesh
	Specs  []hollow.Spec
	AtOnce int // how many nodes join concurrently
}

func (h *Hollow) Join(j Joining, _ *Nothing) error { return h.JoinAndCount(j, new(int)) }

func (h *Hollow) JoinAndCount(j Joining, attempts *int) (err error) {
	*attempts, err = h.pool.Join(context.Background(), j.Mesh, j.Specs, j.AtOnce)
	return err
}

func (h *Hollow) Start(meshSize int, _ *Nothing) error {
	return h.pool.Start(context.Background(), meshSize)
}

func (h *Hollow) Leave(name string, _ *Nothing) error {
	return h.pool.Leave(context.Background(), name)
}

func (h *Hollow) Follow(Nothing, *Nothing) error { return h.pool.Follow(context.Background()) }

func (h *Hollow) LetAsk(may bool, _ *Nothing) error {
	h.pool.LetAsk(may)
	return nil
}

func (h *Hollow) PingAlways(always bool, _ *Nothing) error {
	h.pool.PingAlways(always)
	return nil
}

func (h *Hollow) Forget(name string, _ *Nothing) error { return h.pool.Forget(name) }

func (h *Hollow) Stop(Nothing, *Nothing) error {
	h.pool.Stop()
	return nil
}

func (h *Hollow) Statuses(_ Nothing, all *[]hollow.Status) error {
	*all = h.pool.Statuses()
	return nil
}
