package doctor_test

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// inBubble runs a test in parallel inside a synctest bubble, where time advances only while all goroutines
// are blocked.
func inBubble(t *testing.T, test func(*testing.T)) {
	t.Parallel()
	synctest.Test(t, test)
}

func TestDNSResolutionIsCheckedFromEachRegion(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test", "slow.test", "*.wild.test"}, "eu/px-1", "us/px-2")
		w.nodes["px-2"].LookupHost = func(ctx context.Context, host string) ([]string, error) {
			if host == "slow.test" {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return nil, &net.DNSError{IsNotFound: true}
		}
		wantChecks(t, w.diagnose(), "OK dns host app.test [eu/px-1] it resolves to 192.0.2.1",
			"FINDING dns host app.test [us/px-2] the name does not resolve", "FINDING dns host slow.test [us/px-2] DNS did not respond",
			"NOT_CHECKED dns host *.wild.test [us/px-2]", "OK dns host auth.localhost [eu/px-1 us/px-2]")
	})
}

func TestFailingAndUnresponsiveNodesAreReportedAsNotChecked(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "us/broken", "ap/silent", "eu/failing", "eu/px")
		w.nodes["broken"], w.nodes["failing"], w.hanging = nil, nil, "silent"
		got := w.diagnose()
		wantChecks(t, got, "NOT_CHECKED certificates node broken [] it is not responding", "NOT_CHECKED upstreams region us",
			"NOT_CHECKED clocks node silent [] its checks timed out", "NOT_CHECKED dns region ap",
			"NOT_CHECKED identity providers region ap", "OK dns host app.test [eu/px]")
		if n := countWithPrefix(got, "NOT_CHECKED dns region eu") + countWithPrefix(got, "OK nodes node broken"); n > 0 {
			t.Errorf("want the DNS of region eu checked, and no OK result for the broken node, got:\n%s", strings.Join(got, "\n"))
		}
	})
}

func TestNodeThatRefusesConnectionsIsFinding(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "us/stopped", "ap/silent")
		w.stopped, w.hanging = "stopped", "silent"
		wantChecks(t, w.diagnose(), "FINDING nodes node stopped", "NOT_CHECKED certificates node stopped",
			"NOT_CHECKED nodes node silent")
	})
}

func TestConsoleHostsAreResolvedByControlNode(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		w.view.Config.Settings.Console.Hosts = []string{"console.test"}
		// The control node is also a proxy, and is not the first node of its region to respond.
		w.nodes["ctl"].Targets = targets(0, 0, nil)
		w.nodes["ctl"].Unready = func() []string {
			<-time.After(time.Second)
			return nil
		}
		wantChecks(t, w.diagnose(), "OK dns host console.test [eu/ctl]")
	})
}

func TestUpstreamCheckIsInconclusiveOnStatus400(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		// An HTTPS server responds to plain HTTP with status 400.
		w.nodes["px"].Targets = targets(1, 1, func(context.Context) (int, error) { return 400, nil })
		wantChecks(t, w.diagnose(), "NOT_CHECKED upstreams upstream http://app-0")
	})
}

func TestNodeChecksReportClockReadinessAndAggregatorProblems(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/early", "us/late", "ap/right")
		w.nodes["early"].Now = func() time.Time { return time.Now().Add(20 * time.Second) }
		w.nodes["late"].Now = func() time.Time { return time.Now().Add(-time.Minute) }
		w.nodes["late"].Unready = func() []string { return []string{"no keys"} }
		w.nodes["ctl"].StoreTrouble = func() string { return "disk full" }
		w.nodes["right"].DialAggregator = func(context.Context, *keyring.Node) error { return net.ErrClosed }

		wantChecks(t, w.diagnose(), "FINDING clocks node early [] its clock differs from the clock on ctl by 20s",
			"FINDING clocks node late", "OK clocks node right", "FINDING nodes node late [us/late] it is not ready: no keys",
			"FINDING aggregators node ctl [eu/ctl] disk full", "FINDING aggregators node ctl [ap/right] cannot connect to it")
	})
}

func TestStateChecksReportExpiryAndMissingComponents(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const day = 24 * time.Hour
		w, now := newTestMesh(t, nil, "eu/px"), time.Now()
		key := func(name string, age, left time.Duration) *keyring.Key {
			return &keyring.Key{Name: name, State: keyring.KeyActive, NotBefore: now.Add(-age), ExpiresAt: now.Add(left)}
		}

		k := w.view.Keyring
		k.Keys = map[string]*keyring.Key{"a": key("old", 85*day, 5*day), "b": key("new", day, 89*day),
			"c": key("bootstrap", 23*time.Hour, time.Hour)}
		k.Admins = map[string]*keyring.Admin{"a": {Name: "ana", ExpiresAt: now.Add(3 * day)},
			"b": {Name: "bob", ExpiresAt: now.Add(30 * day)}}
		k.Nodes["px"].CertExpiresAt, k.Nodes["ctl"].Roles = now.Add(time.Hour), []keyring.Role{keyring.RoleControl}

		wantChecks(t, w.diagnose(), "FINDING keys key old", "OK keys key new", "OK keys key bootstrap",
			"FINDING profiles profile of ana", "OK profiles profile of bob", "FINDING keys certificate of node px",
			"FINDING aggregators the mesh [] it has no aggregator", "FINDING upstreams the mesh [] it has no route")
	})
}

// targets returns upstream targets for the given number of routes, spread over the given number of URLs.
func targets(routes, urls int, try func(context.Context) (int, error)) func() []*proxy.Target {
	var out []*proxy.Target
	for i := range routes {
		out = append(out, &proxy.Target{Config: upstream.Config{URL: fmt.Sprintf("http://app-%d", i%urls)},
			Routes: []string{fmt.Sprint("r", i)}, Try: try})
	}
	return func() []*proxy.Target { return out }
}

func TestDiagnoseFinishesDespiteThousandHangingServers(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var hosts []string
		for i := range 1000 {
			hosts = append(hosts, fmt.Sprintf("app-%d.test", i))
		}

		w := newTestMesh(t, hosts, "eu/px", "us/silent")
		w.hanging = "silent"
		hang := func(ctx context.Context) (int, error) {
			<-ctx.Done()
			return 0, ctx.Err()
		}
		w.nodes["px"].Targets = targets(1000, 1000, hang)
		w.nodes["px"].LookupHost = func(ctx context.Context, _ string) ([]string, error) {
			_, err := hang(ctx)
			return nil, err
		}

		began := time.Now()
		got := w.diagnose()
		if took := time.Since(began); took > 13*time.Second {
			t.Errorf("Diagnose took %s, want at most 13s", took)
		}

		for _, area := range []string{" upstreams upstream", " dns host app"} {
			if found, left := countWithPrefix(got, "FINDING"+area), countWithPrefix(got, "NOT_CHECKED"+area); found == 0 || left == 0 ||
				found+left != 1000 {
				t.Errorf("%s: %d findings and %d not checked, want some of each and 1000 in total", area, found, left)
			}
		}
	})
}

func TestRepeatedChecksCannotFloodUpstream(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		var tries, open, most atomic.Int64
		w.nodes["px"].Targets = targets(10, 1, func(context.Context) (int, error) {
			tries.Add(1)
			if n := open.Add(1); n > 4 {
				most.Store(n)
			}
			<-time.After(10 * time.Millisecond)
			open.Add(-1)
			return 200, nil
		})

		began := time.Now()
		var callers sync.WaitGroup
		for range 20 {
			callers.Go(func() { // call in a loop, as a compromised control node could
				for time.Since(began) < 10*time.Second {
					if resp, err := w.nodes["px"].CheckNetwork(t.Context(), nil); err != nil ||
						countWithPrefix(formatChecks(t, resp.Checks), "OK upstreams") != 10 {
						t.Errorf("CheckNetwork = %v, %v; want 10 OK upstream checks", resp, err)
						return
					}
				}
			})
		}
		callers.Wait()

		if tries.Load() != 6*10 || most.Load() > 0 {
			t.Errorf("the upstream got %d requests in 10s, want 60; peak concurrency above the limit of 4 = %d, want 0",
				tries.Load(), most.Load())
		}
	})
}

func TestOnlyControlNodesMayRequestChecks(t *testing.T) {
	t.Parallel()
	n := newTestMesh(t, nil, "eu/px", "eu/stolen").nodes["px"]
	n.Caller = func(context.Context) (string, error) { return "stolen", nil }
	_, own := n.CheckNode(t.Context(), nil)
	_, network := n.CheckNetwork(t.Context(), nil)
	if !fault.Is(own, fault.Denied) || !fault.Is(network, fault.Denied) {
		t.Errorf("calls by a proxy: CheckNode error = %v, CheckNetwork error = %v; want Denied for both", own, network)
	}
}

func TestPrivateNodeSkipsCertificateAndProviderChecks(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "plant/plant-1")
		w.view.Keyring.Nodes["plant-1"].Private = true
		// No node has a client for this provider, so a node that checked it would panic.
		w.view.Config.Providers = map[string]*resource.IdentityProvider{"okta": {}}

		n := w.nodes["plant-1"]
		own, err := n.CheckNode(t.Context(), nil)
		must.Do(t, err)
		network, err := n.CheckNetwork(t.Context(), nil)
		must.Do(t, err)

		for _, line := range formatChecks(t, append(own.Checks, network.Checks...)) {
			if !strings.HasPrefix(line, "OK") || strings.Contains(line, "app.test") {
				t.Errorf("check %q, want only OK results that do not involve app.test", line)
			}
		}
	})
}

func TestCheckResultsListEveryAffectedRouteHostAndNode(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"a.test", "b.test", "c.test", "d.test", "e.test"}, "eu/px", "us/far")
		for _, name := range []string{"px", "far"} {
			w.nodes[name].Targets = func() []*proxy.Target {
				return []*proxy.Target{{Config: upstream.Config{URL: "tcp://x:1/"}, Routes: []string{"a", "b", "c", name},
					Try: func(context.Context) (int, error) { return 0, nil }}}
			}
		}

		resp, _ := w.mesh.Diagnose(t.Context(), nil)

		var got []string
		for _, c := range resp.GetChecks() {
			got = append(got, fmt.Sprintln(c.Code, c.Objects, c.Incomplete))
		}
		wantChecks(t, got, "upstream_health [route/a route/b route/c route/far route/px upstream/tcp://x:1] false",
			"host_certificate [host/a.test host/auth.localhost host/b.test host/c.test host/d.test host/e.test] false",
			"dns [host/e.test]", "node_ready [node/far]")
	})
}
