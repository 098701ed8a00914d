package bench_test

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hollow"
)

// TestLargeMeshSites implements `make bench-mesh NODES=3000 SITES=2000`. It adds dial_out proxies (sites)
// and counts the connections between all nodes, with a budget of 50,000. A small machine cannot carry them
// all, so it runs a quarter of the nodes at a time and adds up the counts. It therefore covers neither a
// simultaneous start nor user traffic.
func TestLargeMeshSites(t *testing.T) {
	if os.Getenv("IAPMESH_SITES") == "" {
		t.Skip("make bench-mesh SITES=2000 NODES=3000 runs this test")
	}

	sites, err := strconv.Atoi(os.Getenv("IAPMESH_SITES"))
	proxies, other := strconv.Atoi(os.Getenv("IAPMESH_NODES"))
	if err != nil || other != nil || sites < 1 || proxies < nodesPerRegion || sites+proxies > 50_000 {
		t.Fatalf("SITES must be at least 1, NODES at least %d, and both together at most 50000", nodesPerRegion)
	}
	if !harness.InOwnNetworkFor(t, 2*time.Hour, os.Stdout) {
		return
	}

	b := &largeBench{largeMesh: startLargeMesh(t, largeConfig{size: proxies + sites, quietPeriod: time.Second,
		patience: 20 * time.Minute})}
	b.routesToSites(sites)
	if err := b.joinUntil(proxies); err != nil {
		t.Fatal(err)
	}
	addresses, err := b.joinSites(sites)
	if err != nil {
		t.Fatal(err)
	}

	spare := b.countSpares(addresses)
	b.say("from sites to their relays: %s", spare)
	own := b.countPoolByPool(addresses)
	b.say("to control nodes and the aggregator: %s", own)

	c := own.plus(spare)
	b.say("%d sites beside %d hollow proxies: %s", sites, len(b.poolOf)-sites, c)
	b.atMost("connections between all nodes", float64(c.all), 50_000, "", "")
	b.atMost("the same, if each of a site counts twice, as with the entrance", float64(c.all+c.ofSites), 50_000, "", "")
}

func siteRegion(site int) string { return fmt.Sprintf("site-%03d", site/nodesPerRegion) }

// routesToSites issues a private key for each region of sites, and gives the region a route that all
// proxies serve.
func (m *largeMesh) routesToSites(sites int) {
	m.T.Helper()
	config := strings.Replace(m.Configuration(), "regions: [eu, us, ap]\n", "", 1)
	for i := 0; i < sites; i += nodesPerRegion {
		name := siteRegion(i)
		m.Run("issue", "key", "--name", name, "--private", "--region", name, "--routes", name, "--max-uses", "0",
			"--key-out", filepath.Join(m.Dir, name+".key"))
		config += "---\n" + m.Route(name, "/"+name, name)
	}
	m.Run("apply", "-f", m.Write("mesh.yaml", config), "--wait")
}

// countSpares counts the spare connections of all sites while the hollow nodes are otherwise frozen. If
// they followed the state, nodes that wait for CPU time would be marked as silent. Each mark would make
// sites choose other relays, and those handshakes would delay even more nodes.
func (m *largeMesh) countSpares(sites map[netip.Addr]bool) connections {
	m.T.Helper()
	if err := m.runHollow(); err != nil {
		m.T.Fatal(err)
	}
	if err := m.tellAll("Hollow.Freeze", Nothing(false)); err != nil {
		m.T.Fatal(err)
	}

	c := m.connectSites(sites, 20*time.Second) // long enough for each spare connection to answer four pings
	if err := m.stopHollow(); err != nil {
		m.T.Fatal(err)
	}
	return c
}

// countPoolByPool runs one pool at a time, and adds up the connections over which nodes follow the state,
// report, and ship their audit logs.
func (m *largeMesh) countPoolByPool(sites map[netip.Addr]bool) (sum connections) {
	m.T.Helper()
	all := m.pools
	defer func() { m.pools = all }()
	for _, pool := range all {
		m.pools = []*hollowPool{pool}
		if err := m.startHollow(); err != nil {
			m.T.Fatal(err)
		}

		shipped := m.awaitAll("the aggregator has the audit logs", func(s hollow.Status) bool { return s.Shipped })
		running := len(m.hollowNodes())
		c, err := countConnections(sites)
		if err := errors.Join(shipped, err, m.stopHollow()); err != nil {
			m.T.Fatal(err)
		}

		if c.all < 2*running {
			m.T.Fatalf("%d nodes have only %s, want at least two each: one to a control node and one to the aggregator",
				running, c)
		}
		m.say("  %s, with %d nodes: %s", pool.name, running, c)
		sum = sum.plus(c)
	}
	return sum
}

// connectSites lets the sites connect to their relays, and counts the connections after the given delay.
func (m *largeMesh) connectSites(addresses map[netip.Addr]bool, after time.Duration) (c connections) {
	m.T.Helper()
	progress := func() string {
		c, err := countConnections(addresses)
		return fmt.Sprint("sites are connecting: ", c, err)
	}
	for _, method := range []string{"Hollow.HoldSpares", "Hollow.KeepSpares"} {
		if err := m.inAllPools(method, func(*hollowPool) any { return Nothing(false) }, progress); err != nil {
			m.T.Fatal(err)
		}
	}

	<-time.After(after)
	if err := m.await("all sites have all their connections", func() (err error) {
		if err := m.tellAll("Hollow.Unconnected", Nothing(false)); err != nil {
			return err
		}
		c, err = countConnections(addresses)
		return err
	}); err != nil {
		m.T.Fatalf("count the sites' connections: %v", err)
	}
	return c
}

// joinSites joins the sites, plus one proxy per pool that receives the whole state. It returns the sites'
// addresses.
func (m *largeMesh) joinSites(sites int) (map[netip.Addr]bool, error) {
	addresses, specs := map[netip.Addr]bool{}, map[*hollowPool][]hollow.Spec{}
	add := func(pool *hollowPool, change func(*hollow.Spec)) {
		s, _ := m.newHollow(0, fleetKey)
		change(&s)
		m.poolOf[s.Name], specs[pool] = pool, append(specs[pool], s)
	}

	for _, pool := range m.pools {
		add(pool, func(s *hollow.Spec) { s.WholeView = true })
	}

	for i := range sites {
		key, err := os.ReadFile(filepath.Join(m.Dir, siteRegion(i)+".key"))
		if err != nil {
			return nil, err
		}
		add(m.pools[i/nodesPerRegion%len(m.pools)], func(s *hollow.Spec) {
			s.DialOut, s.Region, s.Key = true, siteRegion(i), strings.TrimSpace(string(key))
			addresses[s.Address] = true
		})
	}
	return addresses, m.inAllPools("Hollow.Join", func(p *hollowPool) any { return m.joining(specs[p]) },
		func() string { return "sites are joining" })
}

// connections counts established connections to mesh ports.
type connections struct{ all, ofSites int }

func (c connections) plus(other connections) connections {
	return connections{c.all + other.all, c.ofSites + other.ofSites}
}

func (c connections) String() string {
	return fmt.Sprintf("%d connections, %d of them from sites", c.all, c.ofSites)
}

// countConnections reads the kernel's TCP table. The table lists both ends of each connection, so only the
// dialing end is counted.
func countConnections(sites map[netip.Addr]bool) (c connections, err error) {
	table, err := os.ReadFile("/proc/self/net/tcp")
	if err != nil {
		return c, err
	}

	const established, meshPort = "01", ":1D13"
	for line := range strings.Lines(string(table)) {
		fields := strings.Fields(line)
		if fields[3] != established || !strings.HasSuffix(fields[2], meshPort) {
			continue
		}

		from, err := hex.DecodeString(fields[1][:8])
		if err != nil {
			return c, err
		}
		slices.Reverse(from) // amd64 and arm64 are little-endian
		c.all++
		if sites[netip.AddrFrom4([4]byte(from))] {
			c.ofSites++
		}
	}
	return c, nil
}

// hasFewConnectionsToSites is the short form of TestLargeMeshSites that TestLargeMeshStaysWithinTrafficAndCommitBudgets runs.
func (m *largeMesh) hasFewConnectionsToSites() {
	m.T.Helper()
	const sites = 4
	m.routesToSites(sites)
	addresses, err := m.joinSites(sites)
	if err != nil {
		m.T.Fatal(err)
	}
	if err := m.startHollow(); err != nil {
		m.T.Fatal(err)
	}
	if err := m.settle(m.quietPeriod); err != nil {
		m.T.Fatal(err)
	}

	c := m.connectSites(addresses, 0)
	for i, n := range m.proxies {
		client := dev.Client(m.ClientConfig(n.Dial))
		defer client.CloseIdleConnections()
		if err := m.await(n.Name+" reaches a site", func() error {
			_, err := m.visitors.signedIn[i].Asks(client, http.MethodPost, "/"+siteRegion(0), http.StatusNoContent)
			return err
		}); err != nil {
			m.T.Errorf("request through a site: %v", err)
		}
	}

	m.say("%d sites: %s", sites, c)
	// Each site has two connections to each of 16 relays, and a few of its own. Two connections to every proxy
	// would be 400.
	if c.ofSites < sites*16 || c.ofSites > sites*60 {
		m.T.Errorf("%d sites have %d connections, want 16 to 60 per site", sites, c.ofSites)
	}
}

func (h *Hollow) Freeze(Nothing, *Nothing) error { return h.pool.Freeze(context.Background()) }

func (h *Hollow) HoldSpares(Nothing, *Nothing) error { return h.pool.HoldSpares(context.Background()) }

func (h *Hollow) KeepSpares(Nothing, *Nothing) error { return h.pool.KeepSpares(context.Background()) }

func (h *Hollow) Unconnected(Nothing, *Nothing) error { return h.pool.Unconnected() }
