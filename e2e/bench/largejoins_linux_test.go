package bench_test

import (
	"fmt"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hollow"
)

// behindGateway is how many nodes join from one address.
const behindGateway = 80

// TestMassJoins implements `make bench-joins`; see docs/performance.md. It runs the same joins on a mesh of
// the release in IAPMESH_OLD, if that is set, and then on a mesh of this build. The budget for the ratio of
// CPU times applies to release 0.8 and 2,000 nodes.
func TestMassJoins(t *testing.T) {
	if os.Getenv("IAPMESH_NODES") == "" {
		t.Skip("make bench-joins runs this test")
	}
	size := meshSize(t)
	if !harness.InOwnNetworkFor(t, 2*time.Hour, os.Stdout) {
		return
	}

	var results []string
	var oldCPU float64
	defer func() { fmt.Printf("\nWith %d hollow nodes:\n%s\n\n", size, strings.Join(results, "\n")) }()

	if old := os.Getenv("IAPMESH_OLD"); old != "" {
		t.Run("old", func(t *testing.T) {
			t.Setenv(harness.BinaryVariable, old)
			b := startLargeBench(t, size, "")
			oldCPU = b.measureJoins().cpu.controls
			results = append([]string{"The old release:"}, b.results...)
		})
	}

	t.Run("new", func(t *testing.T) {
		b := startLargeBench(t, size, os.Getenv("IAPMESH_PROFILES"))
		c := b.measureJoins()
		if oldCPU > 0 {
			b.atMost("mass-join: control plane CPU, × the old release", c.cpu.controls/oldCPU, 0.25, "×", c.whyInvalid())
		}
		results = append(append(results, "This build:"), b.results...)
	})
}

// measureJoins measures joins from one address, and then a mass join at the full size, whose cost it returns.
func (b *largeBench) measureJoins() meshCost {
	must := func(err error) {
		b.T.Helper()
		if err != nil {
			b.T.Fatal(err)
		}
	}

	must(b.measureJoinsFromOneAddress())
	must(b.growTo(b.size))

	var err error
	b.baseline, err = b.idle("baseline", baselineFor)
	must(err)
	must(b.measureMassJoin())
	return b.fleet["mass-join"]
}

// measureJoinsFromOneAddress counts the attempts of nodes that share a NAT gateway and join at once, through
// one control node.
func (b *largeBench) measureJoinsFromOneAddress() error {
	pool, j := b.pools[0], b.newcomers(b.pools[0], behindGateway)
	j.Mesh.ControlNodes = j.Mesh.ControlNodes[:1]
	for i := range j.Specs {
		j.Specs[i].Gateway = netip.MustParseAddr("127.0.3.1")
	}

	attempts := 0
	if err := pool.Call("Hollow.JoinAndCount", j, &attempts); err != nil {
		return err
	}
	b.atMost(fmt.Sprintf("%d joins from one address: attempts per join", behindGateway),
		float64(attempts)/behindGateway, 1.1, "", "")
	return nil
}

// newcomers returns the joins of nodes in new regions, which all join at once from the given pool.
func (m *largeMesh) newcomers(pool *hollowPool, count int) Joining {
	var specs []hollow.Spec
	for range count {
		s, _ := m.newHollow(m.made/nodesPerRegion, fleetKey)
		m.poolOf[s.Name] = pool
		specs = append(specs, s)
	}

	j := m.joining(specs)
	j.AtOnce = count
	return j
}

// measureMassJoin adds a tenth more nodes while all other nodes are following the state, until the new nodes
// can sign sessions.
func (b *largeBench) measureMassJoin() error {
	// In a pool of running nodes, the newcomers would wait for CPU time and arrive one by one.
	pool, count := b.startPool(len(b.pools)), b.size/10
	b.pools = append(b.pools, pool)

	return b.measureFleet("mass-join", count, 1500, func() error {
		if err := pool.Call("Hollow.Join", b.newcomers(pool, count), new(Nothing)); err != nil {
			return err
		}
		if err := b.startHollow(); err != nil {
			return err
		}
		return b.awaitAll("all have a session key", func(s hollow.Status) bool { return s.SessionKey != "" })
	})
}
