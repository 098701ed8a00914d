package integration_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/loopback"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// joinConns copies data in both directions until one side closes.
func joinConns(a, b net.Conn) {
	go func() {
		_, _ = io.Copy(a, b)
		a.Close()
	}()
	_, _ = io.Copy(b, a)
	b.Close()
}

// behindBalancer restarts a proxy so that it accepts PROXY headers from a load balancer at 127.0.0.9. The
// returned function connects to the proxy as that load balancer, on behalf of a client address.
func behindBalancer(r *nodetest.Region) func(client string) (net.Conn, error) {
	r.Stop()
	r.Configure(func(c *node.Config) { c.Listen.ProxyProtocol = []string{"127.0.0.9/32"} })
	r.Start()
	r.AwaitReady()
	balancer, backend := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 9)}}, r.Config().Listen.Proxy
	return func(client string) (net.Conn, error) {
		c, err := balancer.Dial("tcp", backend)
		if err == nil {
			fmt.Fprintf(c, "PROXY TCP4 %s 192.0.2.1 50000 443\r\n", client)
		}
		return c, err
	}
}

// startEgressProxy starts an HTTP proxy for sites.test:443 that also acts as the load balancer in front of
// the mesh. It reports 203.0.113.7 as the client address, and uses the first mesh proxy that accepts the
// connection.
func startEgressProxy(t *testing.T, proxies ...*nodetest.Region) (url string) {
	loopback.Require(t, "127.0.0.9")
	var backends []func(string) (net.Conn, error)
	for _, r := range proxies {
		backends = append(backends, behindBalancer(r))
	}

	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodConnect || r.Host != "sites.test:443" {
			t.Errorf("the HTTP proxy got the request %s %s, want CONNECT sites.test:443", r.Method, r.Host)
			return
		}
		for _, backend := range backends {
			to, err := backend("203.0.113.7")
			if err != nil {
				continue
			}
			from, _, _ := http.NewResponseController(w).Hijack()
			fmt.Fprint(from, "HTTP/1.1 200 OK\r\n\r\n")
			joinConns(from, to)
			return
		}
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	t.Cleanup(s.Close)
	return s.URL
}

func TestSiteWorksThroughEntranceBehindHTTPProxy(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu, first, second := mesh.In("eu-west"), mesh.AddNode("first", "proxy"), mesh.AddNode("second", "proxy")
	egressProxy := startEgressProxy(t, first, second)
	env := node.Env{Getenv: func(name string) string { return map[string]string{"HTTPS_PROXY": egressProxy}[name] }}

	check := func(pin [32]byte) error { return node.CheckEntrance(t.Context(), "sites.test", pin, env) }
	if err := check(mesh.BootstrapPin()); err == nil || !strings.Contains(err.Error(), "it is disabled") {
		t.Errorf("CheckEntrance before Settings enable the entrance: got error %v, want \"it is disabled\"", err)
	}

	key := mesh.IssueKey("plant", func(r *iapmeshv1.IssueKeyRequest) {
		r.Private, r.Grants, r.Regions, r.RouteSelector = true, nil, []string{"plant"}, "echo"
		r.SourceCidrs = []string{"203.0.113.0/24"}
	})
	// A site may reach the entrance under a different name than Settings have.
	config := scenario.WithEntrance(mesh, eu.Config().Listen.Proxy)
	mesh.Apply(config)

	if right, other := check(mesh.BootstrapPin()), check([32]byte{1}); right != nil || other == nil {
		t.Errorf("CheckEntrance with this mesh's pin = %v, with another pin = %v; want success and an error", right, other)
	}

	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: key, DialOut: true, Entrance: "sites.test",
		HTTPSProxy: egressProxy})
	ana := eu.SignIn("ana@example.com")
	for _, region := range []*nodetest.Region{eu, first, second} {
		if echo := region.EventuallyServes(ana); echo.ServedBy != "plant" {
			t.Errorf("request through %s reached the application from region %q, want \"plant\"", region.Name, echo.ServedBy)
		}
	}

	mesh.Eventually("the aggregator has the site's decision, and its join with its address", func() bool {
		var decision, join bool
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{}) {
			d := scenario.Decode(t, r)
			decision = decision || d.Region == "plant" && d.Detail["from_node"] != ""
			join = join || d.Detail["name"] == "plant-1" && d.Detail["source"] == "203.0.113.7"
		}
		return decision && join
	})

	if got := mesh.Node("plant-1").Report.GetDialOut().GetEntrance(); got != "sites.test:443" {
		t.Errorf("entrance that the site reports = %q, want sites.test:443", got)
	}
	if got := first.Metrics(); !regexp.MustCompile(`iapmesh_entrance_connections\{caller="site"\} [1-9]`).MatchString(got) {
		t.Error("the metric iapmesh_entrance_connections of the first proxy counts no site connection, want at least one")
	}

	mesh.Eventually("doctor has checked the entrance from the site", func() bool {
		return slices.ContainsFunc(diagnose(t, mesh), func(c *iapmeshv1.Check) bool {
			return c.Object == "entrance sites.test:443" && c.Result == iapmeshv1.CheckResult_CHECK_RESULT_OK
		})
	})

	// Stop the first proxy while a request is in flight through it. The request completes after the site has
	// moved to the second proxy.
	arrived, release := make(chan struct{}), make(chan struct{})
	var calls atomic.Int32
	slow := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost && calls.Add(1) == 1 {
			close(arrived)
			<-release
		}
	}))
	defer slow.Close()
	free := sync.OnceFunc(func() { close(release) })
	defer free()
	mesh.Apply(regexp.MustCompile(`url: http[^}]*`).ReplaceAllString(config, "url: "+slow.URL))

	var running sync.WaitGroup
	running.Go(func() {
		req, _ := http.NewRequest(http.MethodPost, eu.URL(nodetest.EchoHost, "/"), nil)
		resp, err := ana.Client(func(context.Context) (net.Conn, error) {
			return net.Dial("tcp", eu.Config().Listen.Proxy)
		}).Do(req)
		if err != nil || resp.StatusCode != http.StatusOK {
			t.Errorf("the in-flight request through the stopping proxy: got response %v and error %v, want 200", resp, err)
		}
	})

	<-arrived
	running.Go(first.Stop)
	mesh.Eventually("the site has connected to the second proxy", func() bool {
		return strings.Contains(second.Metrics(), `iapmesh_entrance_connections{caller="site"}`)
	})
	free()
	running.Wait()

	if calls.Load() != 1 {
		t.Errorf("the application got the request %d times, want 1", calls.Load())
	}
	mesh.ApplyWithoutWaiting(config) // do not wait, because the first proxy is stopped

	mesh.RotateAuthority()
	plant.Stop()
	plant.Start()
	plant.AwaitReport()
	eu.EventuallyServes(ana)

	plant.Stop()
	if err := plant.Leave(t.Context()); err != nil {
		t.Errorf("the site leaves the mesh through the entrance: %v", err)
	}
}

// warningsOf returns the warnings from a dry-run apply of the YAML resources.
func warningsOf(t *testing.T, mesh *nodetest.Mesh, yaml string) (warnings string) {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	req := &iapmeshv1.ApplyRequest{DryRun: true}
	for _, d := range docs {
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON})
	}
	err = errors.Join(err, mesh.Try(func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewConfigServiceClient(c).Apply(ctx, req, o...)
		warnings = strings.Join(resp.GetWarnings(), "\n")
		return err
	}))
	if err != nil {
		t.Fatal(err)
	}
	return warnings
}

func TestDisablingEntranceClosesItsConnections(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	name := eu.Config().Listen.Proxy
	config := scenario.WithEntrance(mesh, name)
	for address, want := range map[string]iapmeshv1.CheckResult{name: iapmeshv1.CheckResult_CHECK_RESULT_OK,
		mesh.Serve(nil).Listener.Addr().String(): iapmeshv1.CheckResult_CHECK_RESULT_FINDING,
		nodetest.Addresses(t)():                  iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED} {
		mesh.Apply(scenario.WithEntrance(mesh, address))
		mesh.Eventually(fmt.Sprintf("doctor says %s before there is a site", want), func() bool {
			return slices.ContainsFunc(diagnose(t, mesh), func(c *iapmeshv1.Check) bool {
				return c.Object == "entrance "+address && c.Result == want
			})
		})
	}

	mesh.Apply(config)
	mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Entrance: name})
	ana := eu.SignIn("ana@example.com")
	eu.EventuallyServes(ana)
	stream := eu.Stream(ana)

	without := strings.Replace(config, "entrance: "+name+"\n", "", 1)
	for yaml, warns := range map[string]bool{config: false, without: true} {
		if got := warningsOf(t, mesh, yaml); strings.Contains(got, "These proxies dial out: plant") != warns {
			t.Errorf("warnings of the dry run = %q, want a warning about the dial-out site = %v", got, warns)
		}
	}

	mesh.ApplyWithoutWaiting(without)
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("the stream stays open after the entrance was disabled, want it closed")
	}

	mesh.Eventually("the mesh's status warns that the site's tunnel endpoint is disabled", func() bool {
		mesh.Drift(time.Second)
		status, _ := mesh.TryStatus()
		return slices.ContainsFunc(status.GetWarnings(), func(w *iapmeshv1.Warning) bool {
			return strings.Contains(w.Text, "node plant") && strings.Contains(w.Text, "the tunnel endpoint, which is disabled")
		})
	})
}

func TestEntranceRateLimitsEachCallerSeparately(t *testing.T) {
	t.Parallel()
	loopback.Require(t, "127.0.0.9")
	mesh := nodetest.Start(t, "eu-west")
	front := mesh.AddNode("front", "proxy")
	balance, name := behindBalancer(front), front.Config().Listen.Proxy
	mesh.Apply(scenario.WithEntrance(mesh, name))

	from := func(address string) (locate func() error) {
		client, err := entrance.NewClient(entrance.ClientConfig{Address: name,
			NetDial: func(context.Context, string, string) (net.Conn, error) { return balance(address) }})
		if err != nil {
			t.Fatal(err)
		}
		c, err := peer.Pinned{Pin: mesh.BootstrapPin(), Via: client.Dial}.Dial(t.Context(), name)
		if err != nil {
			t.Fatal(err)
		}
		conn, _ := grpc.NewClient("passthrough:///x", c.DialOptions()...)
		t.Cleanup(func() { conn.Close() })
		return func() error {
			_, err := iapmeshv1.NewEnrollServiceClient(conn).Locate(t.Context(), &iapmeshv1.LocateRequest{})
			return err
		}
	}

	flooder := from("203.0.113.7")
	var err error
	for i := 0; i < 1000 && err == nil; i++ {
		err = flooder()
	}
	if err == nil || !strings.Contains(err.Error(), "too many attempts") {
		t.Fatalf("after up to 1000 calls from one address: got error %v, want \"too many attempts\"", err)
	}

	other := from("198.51.100.7")
	for i := range 20 { // another caller still has its whole burst allowance
		if err := other(); err != nil {
			t.Fatalf("call %d from another address at the same proxy: got error %v, want success", i+1, err)
		}
	}
}
