package integration_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

func diagnose(t *testing.T, mesh *nodetest.Mesh) (checks []*iapmeshv1.Check) {
	t.Helper()
	if err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewDoctorServiceClient(conn).Diagnose(ctx, &iapmeshv1.DiagnoseRequest{}, o...)
		checks = resp.GetChecks()
		return err
	}); err != nil {
		t.Logf("Diagnose failed: %v", err)
	}
	return checks
}

func TestRequestsReachUpstreamBehindDialOutProxy(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu, us := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true})

	awaitConnections := func(nodes uint32) {
		t.Helper()
		mesh.Eventually(fmt.Sprintf("it is connected to %d nodes", nodes), func() bool {
			return slices.ContainsFunc(mesh.Status().Nodes, func(n *iapmeshv1.NodeStatus) bool {
				return n.Report.GetDialOut().GetWanted() == nodes && n.Report.DialOut.Connected == nodes
			})
		})
	}

	awaitConnections(1) // us-east has no route to the plant yet
	pinUpstreamsToRegion(mesh, "plant")
	awaitConnections(2)

	ana := eu.SignIn("ana@example.com")
	for _, region := range []*nodetest.Region{eu, us} {
		if echo := region.EventuallyServes(ana); echo.ServedBy != "plant" {
			t.Errorf("request through %s reached the application from region %q, want \"plant\"", region.Name, echo.ServedBy)
		}
	}

	mesh.Eventually("the dial-out proxy has recorded its own decision for the forwarded request", func() bool {
		return slices.ContainsFunc(mesh.Records(&iapmeshv1.QueryRequest{User: ana.Subject, Kind: "decision"}),
			func(r *iapmeshv1.QueryResponse) bool {
				d := scenario.Decode(t, r)
				return d.Region == "plant" && d.Detail["from_node"] == "us-east-1"
			})
	})

	awaitWarnings(t, mesh)
	mesh.Eventually("doctor has checked the upstream and the connections from the dial-out proxy", func() bool {
		var ok []string
		for _, c := range diagnose(t, mesh) {
			if slices.Contains(c.Nodes, "plant/plant-1") && c.Result == iapmeshv1.CheckResult_CHECK_RESULT_OK {
				ok = append(ok, c.Object)
			}
		}
		return slices.Contains(ok, "connection to node us-east-1") &&
			slices.ContainsFunc(ok, func(o string) bool { return strings.HasPrefix(o, "upstream http://") })
	})

	us.Stop() // restart us-east with an advertised address at which no node answers
	us.Configure(func(c *node.Config) {
		c.Listen.Mesh, c.Advertise.Mesh = "127.0.0.1:0", mesh.Serve(http.NotFoundHandler()).Listener.Addr().String()
	})
	us.Start()
	us.AwaitReport()
	us.EventuallyServes(ana) // the request is relayed through eu-west

	stream := eu.Stream(ana)
	mesh.RevokeNode("plant-1")
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("the stream stays open after the dial-out proxy was revoked, want it closed")
	}
	_ = plant.AwaitEnd()
	if status := ana.Poll(eu, nodetest.EchoHost, "/"); status != http.StatusBadGateway {
		t.Errorf("status after the dial-out proxy was revoked = %d, want 502", status)
	}
}

// BenchmarkBehindNAT compares requests that pass through an ordinary proxy in another region with requests
// that pass through a dial-out proxy. It reports the CPU time of the whole process, minus the CPU time of
// the client and the application. There is no real NAT. The budget is a ratio of 1.1.
func BenchmarkBehindNAT(b *testing.B) {
	const users, rounds = 32, 10
	mesh := nodetest.Start(b, "eu-west")
	eu := mesh.In("eu-west")
	mesh.AddNode("hop", "proxy")
	mesh.AddNodeWith("nat", nodetest.NodeOptions{DialOut: true})

	app := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "hello") })
	plain, secure := httptest.NewServer(app), mesh.Serve(app)
	defer plain.Close()
	config, urls := mesh.Configuration(), map[string]string{"direct": secure.URL}
	for _, region := range []string{"hop", "nat"} {
		config += fmt.Sprintf("---\nkind: Route\nname: %s\nhosts: [%s]\npath: /%[1]s\nidentity_providers: [dev]\n"+
			"upstreams: [{url: '%[3]s', region: %[1]s}]\nallow: [{authenticated: true}]\n", region, nodetest.EchoHost, plain.URL)
		urls[region] = eu.URL(nodetest.EchoHost, "/"+region)
	}
	mesh.Apply(config)

	ana := eu.SignIn("ana@example.com")
	clients := map[string]*http.Client{}
	for name, address := range map[string]string{"direct": secure.Listener.Addr().String(),
		"hop": eu.Config().Listen.Proxy, "nat": eu.Config().Listen.Proxy} {
		clients[name] = ana.Client(func(ctx context.Context) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		})
	}

	cpu := func() float64 {
		var u syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
		return float64(u.Utime.Nano()+u.Stime.Nano()) / 1000
	}

	each, spent := max(b.N, 2000)/users, map[string][]float64{}
	for range rounds + 1 { // the first round only establishes the connections
		for _, name := range []string{"direct", "hop", "nat"} {
			before := cpu()
			var running sync.WaitGroup
			for range users {
				running.Go(func() {
					for range each {
						res, err := clients[name].Get(urls[name])
						if err != nil || res.StatusCode != http.StatusOK {
							b.Errorf("request on the %s path: got response %v and error %v, want 200", name, res, err)
							return
						}
						_, _ = io.Copy(io.Discard, res.Body)
						res.Body.Close()
					}
				})
			}
			running.Wait()
			spent[name] = append(spent[name], (cpu()-before)/float64(each*users))
		}
	}

	median := func(name string) float64 { return slices.Sorted(slices.Values(spent[name][1:]))[rounds/2] }
	hop, nat := median("hop")-median("direct"), median("nat")-median("direct")
	b.ReportMetric(hop, "hop-cpu-µs")
	b.ReportMetric(nat, "nat-cpu-µs")
	b.ReportMetric(nat/hop, "nat/hop")
}
