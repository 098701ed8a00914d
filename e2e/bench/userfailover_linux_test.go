package bench_test

import (
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// catchUpWithin is how long a new control node may take to copy or index all sign-ins on a busy machine.
const catchUpWithin = 10 * time.Minute

// failOver adds two voters and kills the leader. Right away, one user signs in and another is deactivated,
// and it reports how long the new leader takes to handle each.
func (b *userBench) failOver() {
	followers := []*harness.MixedNode{b.addVoter(harness.FarRegion), b.addVoter("ap")}
	for _, n := range followers {
		harness.Eventually(b.T, catchUpWithin, n.Name+" has caught up", n.Readyz)
	}
	b.IsHealthy()
	b.Run("renew", "admin") // adds the new control nodes to the profile
	b.LedBy(b.control, func() {
		for _, n := range followers {
			b.awaitIdle(n) // idle means that it has indexed the sign-ins
		}
	})

	killed := sampleCPU(followers)
	if err := b.control.Cmd.Process.Kill(); err != nil {
		b.T.Fatal(err)
	}

	const leaver = 300
	var answered cpuSample
	var scim sync.WaitGroup
	defer scim.Wait()
	scim.Go(func() {
		harness.Eventually(b.T, harness.ReadyWithin, "the new leader accepts the SCIM deactivation", func() error { return b.deactivate(leaver) })
		answered = sampleCPU(followers)
	})

	b.Users++ // skip the first user, who may have a session from the console
	user := b.proxies[1].SignsIn()
	harness.Eventually(b.T, harness.ReadyWithin, "the sign-in is stored", func() error {
		_, err := b.Try("get", "sessions", user.Email) // fails if there is no session
		return err
	})
	stored := sampleCPU(followers)
	scim.Wait()

	b.prints(user.Email, "get", "sessions", user.Email)
	b.hasNoSession(leaver)

	nodes := must.Get(b.Status()).Nodes
	leader := nodes[slices.IndexFunc(nodes, (*iapmeshv1.NodeStatus).GetLeader)].Node.Name
	report := func(what string, s cpuSample) {
		b.add(userFigure{name: "failover until " + what + ", elapsed ms", value: s.at.Sub(killed.at).Seconds() * 1000})
		b.add(userFigure{name: "failover until " + what + ", ms", target: targetStart,
			value: (s.used[leader] - killed.used[leader]).Seconds() * 1000})
	}
	report("SCIM is answered", answered)
	report("a sign-in is stored", stored)
}

// addVoter starts another control node.
func (c *company) addVoter(region string) *harness.MixedNode {
	address, name := nodetest.Addresses(c.T), "control-"+region
	n := &harness.MixedNode{Mesh: c.MixedMesh, Name: name, Region: region, Roles: "control", Out: &harness.Output{},
		Data: filepath.Join(c.Dir, name), API: address(), Gossip: address(), Ops: address()}
	n.Config = c.Write(name+".yaml", fmt.Sprintf(`name: %s
region: %s
roles: [control]
data_dir: %s
audit: {segment_bytes: %d}
listen: {mesh: '%s', gossip: '%s', ops: '%s'}
join: {addresses: ['%s'], key: {file: %s}}
`, name, region, n.Data, companySegments, n.API, n.Gossip, n.Ops, c.control.API, filepath.Join(c.Dir, "bootstrap.key")))

	c.Nodes = append(c.Nodes, n)
	n.Start(c.Executable)
	return n
}

// awaitIdle waits until a node has used less than 5 % of a core for three seconds.
func (c *company) awaitIdle(n *harness.MixedNode) {
	const period = 3 * time.Second
	harness.Eventually(c.T, catchUpWithin, n.Name+" is idle", func() error {
		before := n.CPU()
		<-time.After(period)
		if used := n.CPU() - before; used > period/20 {
			return fmt.Errorf("it has used %s of CPU time in %s", used, period)
		}
		return nil
	})
}

// cpuSample is the CPU time that some nodes had used at one moment.
type cpuSample struct {
	at   time.Time
	used map[string]time.Duration // by node name
}

func sampleCPU(nodes []*harness.MixedNode) cpuSample {
	s := cpuSample{time.Now(), map[string]time.Duration{}}
	for _, n := range nodes {
		s.used[n.Name] = n.CPU()
	}
	return s
}
