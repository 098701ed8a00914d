package bench_test

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	idleRegions = 3
	idleRTT     = 80 * time.Millisecond
	idleSettle  = 45 * time.Second // long enough for every proxy to probe every distant proxy once
	idleWindow  = 60 * time.Second
)

// TestIdleTraffic counts the bytes that an idle mesh of real nodes sends between regions. Each of the three
// regions has a control node, an application that nobody uses, and the number of proxies in IAPMESH_PROXIES.
// docs/performance.md has the results.
func TestIdleTraffic(t *testing.T) {
	sizes := strings.Fields(os.Getenv("IAPMESH_PROXIES"))
	if len(sizes) == 0 {
		t.Skip("make bench-idle runs this test")
	}

	for _, size := range sizes {
		proxies, err := strconv.Atoi(size)
		if err != nil || proxies < 1 || proxies > 200 {
			t.Fatalf("invalid size %q in PROXIES: want a number from 1 to 200", size)
		}

		t.Run(size, func(t *testing.T) {
			lab := startIdleLab(t, proxies)
			<-time.After(idleSettle)
			toProxies, all := lab.betweenProxies.Load(), lab.all.Load()
			<-time.After(idleWindow)
			toProxies, all = lab.betweenProxies.Load()-toProxies, lab.all.Load()-all

			lab.checkStatus()
			seconds := idleWindow.Seconds()
			t.Logf("%d proxies: %.1f KB/s between regions, of which %.1f KB/s (%.2f per proxy) between proxies",
				idleRegions*proxies, float64(all)/seconds/1000, float64(toProxies)/seconds/1000,
				float64(toProxies)/seconds/1000/float64(idleRegions*proxies))
		})
	}
}

// idleLab is a mesh with one host for each node. It counts the IP bytes that cross between regions.
type idleLab struct {
	*harness.MixedMesh
	network             *hosts.Network
	all, betweenProxies atomic.Int64
}

func startIdleLab(t *testing.T, proxies int) *idleLab {
	t.Helper()
	l := &idleLab{MixedMesh: &harness.MixedMesh{CommandLine: harness.NewCommandLine(t, t.TempDir(), t.TempDir())}}
	l.Env, l.Profile = harness.WithProxy(l.Env, ""), filepath.Join(l.Dir, "profile.json")
	l.CA = must.Get(ca.Open(filepath.Join(l.Dir, "ca"), distanceDomain))

	l.startNetwork(proxies)
	l.startMesh()
	return l
}

func (l *idleLab) startNetwork(proxies int) {
	var places []hosts.Place
	for host := range 1 + proxies {
		for region := 1; region <= idleRegions; region++ {
			name := fmt.Sprintf("px-%d-%d", region, host)
			if host == 0 {
				name = fmt.Sprint("ctl-", region)
			}
			places = append(places, hosts.Place{Name: name, Region: fmt.Sprint("r", region),
				Address: netip.MustParseAddr(fmt.Sprintf("10.%d.0.%d", region, host+1))})
		}
	}

	var err error
	if l.network, err = hosts.New(places...); err != nil {
		l.T.Fatalf("this benchmark needs root and /dev/net/tun: %v", err)
	}
	l.network.Delay = func(from, to string) time.Duration {
		if from == to {
			return 0
		}
		return idleRTT / 2
	}
	l.network.Observe = l.count

	ctx, stop := context.WithCancel(context.Background())
	l.T.Cleanup(stop)
	go l.network.Run(ctx)

	for i, p := range places {
		roles := "proxy"
		if i < idleRegions {
			roles = "control, aggregator"
		}
		l.Nodes = append(l.Nodes, &harness.MixedNode{Name: p.Name, Region: p.Region, Roles: roles,
			Mesh: l.MixedMesh, Out: &harness.Output{}, Launch: l.network.Host(p.Name).Start})
	}
}

func (l *idleLab) count(from, to hosts.Place, bytes int) {
	if from.Region == to.Region {
		return
	}

	l.all.Add(int64(bytes))
	if strings.HasPrefix(from.Name, "px-") && strings.HasPrefix(to.Name, "px-") {
		l.betweenProxies.Add(int64(bytes))
	}
}

func (l *idleLab) startMesh() {
	cert, key, err := l.CA.WriteLeaf(filepath.Join(l.Dir, "ca"), "all", "*."+distanceDomain)
	must.Do(l.T, err)

	first := l.Nodes[0]
	for _, n := range l.Nodes {
		text := fmt.Sprintf("name: %s\nregion: %s\ndata_dir: %[1]s\nroles: [%[3]s]\n"+
			"listen:\n  ops: 127.0.0.1:9464\n  mesh: %[4]s:7443\n  gossip: %[4]s:7946\n",
			n.Name, n.Region, n.Roles, l.network.Host(n.Name).Address())
		if !n.IsControl() {
			text += fmt.Sprintf("  proxy: 127.0.0.1:443\ntls: {certificates: [{cert_file: %s, key_file: %s}]}\n",
				cert, key)
		}
		if n != first {
			text += "join: {addresses: ['10.1.0.1:7443'], key: {file: fleet.key}}\n"
		}
		n.Config = l.Write(n.Name+".yaml", text)
	}

	l.Start = first.Launch
	l.Run("init", "--config", first.Config, "--trust-domain", distanceDomain,
		"--bootstrap-key-file", "bootstrap.key", "--profile-out", l.Profile)
	l.T.Cleanup(l.End)
	for _, n := range l.Nodes {
		n.Start(harness.Binary(l.T))
		awaitReady(l.T, l.network, n)
		if n == first {
			l.Run("issue", "key", "--name", "fleet", "--grant", "control,proxy,aggregator", "--max-uses", "0",
				"--key-out", "fleet.key")
		}
	}

	resources := fmt.Sprintf("{kind: Settings, name: mesh, issuer: 'https://%s', sign_in_host: %[1]s}\n",
		"auth."+distanceDomain)
	for _, n := range l.Nodes[:idleRegions] {
		resources += fmt.Sprintf("---\n{kind: Route, name: %s, hosts: [%[1]s.%s], allow: [{anyone: true}],\n"+
			"  upstreams: [{url: 'http://127.0.0.1:9464', region: %[1]s}]}\n", n.Region, distanceDomain)
	}
	l.Run("apply", "-f", l.Write("mesh.yaml", resources), "--wait")
}

// checkStatus fails the test if a node is down, or if the mesh reports a round-trip time that differs from
// the simulated network's.
func (l *idleLab) checkStatus() {
	status := must.Get(l.Status())
	if slices.ContainsFunc(status.Nodes, func(n *iapmeshv1.NodeStatus) bool { return !n.Live }) {
		l.T.Errorf("a node is not live, want all nodes live; warnings: %v", status.Warnings)
	}

	for _, link := range status.GetLinks().GetLinks() {
		if rtt := link.RoundTrip.AsDuration(); rtt < idleRTT || rtt > idleRTT*3/2 {
			l.T.Errorf("link = %v, want a round trip of about %v", link, idleRTT)
		}
	}
	l.T.Log(l.Run("status"))
}
