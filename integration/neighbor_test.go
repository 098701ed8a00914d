package integration_test

import (
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestBrokenProxyLeavesRelayedRequestsToItsNeighbor(t *testing.T) {
	t.Parallel()
	for name, breakIt := range map[string]func(*nodetest.Region) (repair func()){
		"disk": func(r *nodetest.Region) func() { return r.HangDisk() },
		"clock": func(r *nodetest.Region) func() {
			r.Drift(30 * time.Hour)
			return func() { r.Drift(-30 * time.Hour) }
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.Start(t, "eu-west")
			here, broken := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
			mesh.AddNodeWith("neighbor", nodetest.NodeOptions{Region: "us-east", Roles: []string{"proxy"}})
			pinUpstreamsToRegion(mesh, "us-east")
			ana := here.SignIn("ana@example.com")

			defer breakIt(broken)()
			mesh.Eventually("the proxy is unready, and serves nobody", func() bool {
				return strings.Contains(broken.Unready(), name) &&
					ana.Poll(broken, nodetest.EchoHost, "/") != http.StatusOK
			})

			for range 20 {
				here.Serves(ana, http.StatusOK)
			}
		})
	}
}

var servedEcho = regexp.MustCompile(`iapmesh_requests_total\{code="200",.*route="echo"`)

// Both proxies are behind NAT, and are reached through a relay.
func TestStoppingSiteProxyServesNewSessionsOnlyIfItIsTheLast(t *testing.T) {
	t.Parallel()
	mesh := nodetest.StartPatient(t, "eu-west")
	here := mesh.In("eu-west")
	mesh.AddNode("relay", "proxy")

	var sites []*nodetest.Region
	for _, name := range []string{"first", "last"} {
		site := mesh.AddNodeWith(name, nodetest.NodeOptions{Region: "plant", DialOut: true})
		site.Stop()
		site.Configure(func(c *node.Config) { c.StopDelay = node.Duration(10 * time.Second) })
		site.Start()
		site.AwaitReady()
		sites = append(sites, site)
	}
	pinUpstreamsToRegion(mesh, "plant")
	ana := here.SignIn("ana@example.com")

	here.CutSpares()
	mesh.Eventually("the sites need the relay", func() bool {
		return mesh.Node("first-1").GetReport().GetDialOut().GetConnected() == 1 &&
			mesh.Node("last-1").GetReport().GetDialOut().GetConnected() == 1
	})
	// A stopping proxy does not wait for a neighbor whose last dial has failed, as one may have after the cut.
	for _, site := range sites {
		mesh.Eventually(site.Name+" has served a request", func() bool {
			here.EventuallyServes(ana)
			return servedEcho.MatchString(site.Metrics())
		})
	}

	stop := func(site *nodetest.Region) (await func()) {
		stopped := make(chan error, 1)
		go func() { stopped <- site.TryStop() }()
		mesh.Eventually("the proxy is stopping", func() bool { return strings.Contains(site.Unready(), "stopping") })
		return func() {
			if err := <-stopped; err != nil {
				t.Errorf("stop %s: %v", site.Name, err)
			}
		}
	}

	await := stop(sites[0])
	var streams []<-chan struct{}
	for range 8 {
		began := time.Now()
		stream := here.Stream(ana)
		if time.Since(began) >= 2*time.Second {
			break // the stopping proxy rightly serves requests while its neighbor is this slow to connect
		}
		streams = append(streams, stream)
	}
	await()

	here.Serves(ana, http.StatusOK)
	for i, ended := range streams {
		select {
		case <-ended:
			t.Errorf("stream %d ended with the first proxy, want it served by the neighbor", i)
		default:
		}
	}

	await = stop(sites[1])
	here.Serves(ana, http.StatusOK)
	here.Stream(ana)
	await()
}
