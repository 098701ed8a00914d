package integration_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// No request may fail while the nodes restart one at a time, as they do in a rolling upgrade.
func TestUsersAreServedWhileNodesRestart(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	mesh.AddNode("edge", "proxy")
	ana := mesh.In("eu-west").SignIn("ana@example.com")

	for _, r := range mesh.Regions() {
		r.Stop()
		r.Configure(func(c *node.Config) { c.StopDelay = node.Duration(time.Second) })
		r.Start()
		r.AwaitReady()
	}

	dial := func(ctx context.Context) (c net.Conn, err error) { // as if DNS had both addresses
		for _, r := range mesh.Regions() {
			if c, err = new(net.Dialer).DialContext(ctx, "tcp", r.Config().Listen.Proxy); err == nil {
				return c, nil
			}
		}
		return nil, err
	}

	var served atomic.Int64
	var over, failed atomic.Bool
	var pages sync.WaitGroup
	for range 3 {
		client := ana.Client(dial)
		pages.Go(func() {
			for !over.Load() && !failed.Load() {
				res, err := client.Get(mesh.In("eu-west").URL(nodetest.EchoHost, "/whoami"))
				if err != nil {
					failed.Store(true)
					t.Errorf("a request failed during the restarts: %v", err)
					return
				}
				if text, err := io.ReadAll(res.Body); err != nil || res.StatusCode != http.StatusOK {
					failed.Store(true)
					t.Errorf("request during the restarts: got %s with body %.200q (read error: %v), want 200",
						res.Status, text, err)
				}
				res.Body.Close()
				served.Add(1)
			}
		})
	}

	for _, r := range mesh.Regions() {
		enough := served.Load() + 20
		mesh.Eventually("pages are served", func() bool { return served.Load() > enough || failed.Load() })
		readiness := watchReadiness(t, mesh, r)
		stopped := make(chan struct{})
		go func() {
			defer close(stopped)
			r.Stop()
		}()
		mesh.Eventually("/readyz reports that the node is stopping", func() bool {
			status, why := r.Health()
			return status == http.StatusServiceUnavailable && strings.Contains(why, "this node is stopping")
		})
		if got, err := readiness.Recv(); got.GetStatus() != healthv1.HealthCheckResponse_NOT_SERVING {
			t.Errorf("gRPC readiness of %s while it drains = %v, %v; want NOT_SERVING", r.Name, got, err)
		}
		<-stopped
		r.Start()
		r.AwaitReady()
	}

	over.Store(true)
	pages.Wait()
}

func TestStoppingNodeStillRedirectsToHTTPS(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	eu.Stop()
	eu.Configure(func(c *node.Config) { c.Listen.HTTP = nodetest.Addresses(t)() })
	eu.Start()
	eu.AwaitReady()

	address := eu.Config().Listen.HTTP
	c, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	var stopping sync.WaitGroup
	defer stopping.Wait()
	stopping.Go(eu.Stop)
	mesh.Eventually("the stopping node refuses new connections", func() bool {
		other, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
		if err == nil {
			other.Close()
		}
		return err != nil
	})

	_, _ = io.WriteString(c, "GET / HTTP/1.1\r\nHost: echo.example.com\r\n\r\n") // a failed write shows in the response check
	if text, err := io.ReadAll(c); !strings.HasPrefix(string(text), "HTTP/1.1 308") {
		t.Errorf("a client that connected before the stop got %q (error: %v), want a 308 redirect", text, err)
	}
}

// watchReadiness returns a stream of a node's gRPC health service, once it has reported the node as ready.
func watchReadiness(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region) (stream healthv1.Health_WatchClient) {
	t.Helper()
	admin := must.Get(mesh.Profile().Dial())
	t.Cleanup(func() { admin.Close() })
	health := healthv1.NewHealthClient(rpc.Conn(func(ctx context.Context, f rpc.Func) error {
		return admin.CallAnyNode(ctx, r.API(), f)
	}))

	mesh.Eventually(r.Name+" reports readiness over gRPC", func() bool {
		var err error
		if stream, err = health.Watch(t.Context(), &healthv1.HealthCheckRequest{Service: "readiness"}); err != nil {
			return false
		}
		got, _ := stream.Recv()
		return got.GetStatus() == healthv1.HealthCheckResponse_SERVING
	})
	return stream
}
