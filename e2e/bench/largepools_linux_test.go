package bench_test

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"net/rpc"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/testkit/hollow"
)

const (
	childPort      = ":6060"
	nodesPerRegion = 25
	joinsPerPool   = 32 // concurrent joins while the mesh grows
	spareNodes     = 50 // room in the pools for nodes that join one by one
)

// The provisioning keys of hollow nodes. Every tenth region joins with leakedKey.
const (
	fleetKey  = "fleet"
	leakedKey = "leaked"
)

// hollowPool is a child process that hosts hollow nodes.
type hollowPool struct {
	*rpc.Client
	name string
	pid  int
}

// startPools starts as few processes as the limit on open files allows.
func (m *largeMesh) startPools() {
	m.T.Helper()
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		m.T.Fatal(err)
	}

	files := int(min(limit.Max, 1<<20))
	if need := 3*m.size + 200; files < need { // An aggregator holds a connection and files for each node.
		harness.Lacks(m.T, fmt.Sprintf("a limit of %d open files (ulimit -Hn)", need))
	}
	for i := range (m.size+spareNodes)*hollow.FilesPerNode/files + 1 {
		m.pools = append(m.pools, m.startPool(i))
	}
}

func poolHost(i int) string { return fmt.Sprintf("127.0.2.%d", i+1) }

// startPool starts a pool process with a private tmpfs, which disappears when the process exits. The
// process has a low priority, because in a real mesh proxies take no CPU time from control nodes.
func (m *largeMesh) startPool(i int) *hollowPool {
	m.T.Helper()
	address, out := poolHost(i)+childPort, &harness.Output{}
	cmd := exec.Command("sh", "-c", `mount -t tmpfs hollow "$1" && exec nice -n 8 "$0" hollow "$1"`,
		m.ownProgram(), m.T.TempDir())
	cmd.Env = append(slices.Clone(m.Env), childAddress+"="+address, "GOMAXPROCS=1", "GOGC=300") // these settings reduce CPU use
	cmd.Stdout, cmd.Stderr = out, out
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		m.T.Fatal(err)
	}

	p := &hollowPool{name: fmt.Sprintf("hollow-%d", i+1), pid: cmd.Process.Pid}
	m.T.Cleanup(func() {
		_ = cmd.Process.Kill() // it may have exited already
		_ = cmd.Wait()         // the error only reports the kill signal
		harness.Healthy(m.T, out.String())
		if m.T.Failed() {
			m.T.Logf("last output of %s:\n%s", p.name, harness.Tail(out.String(), 20))
		}
	})

	harness.Eventually(m.T, harness.ReadyWithin, p.name+" takes calls", func() (err error) {
		p.Client, err = rpc.Dial("tcp", address)
		return err
	})
	return p
}

// inAllPools calls a method in all pools concurrently and waits for them. It prints progress() every ten
// seconds.
func (m *largeMesh) inAllPools(method string, argument func(*hollowPool) any, progress func() string) error {
	done := make(chan *rpc.Call, len(m.pools))
	for _, p := range m.pools {
		p.Go(method, argument(p), new(Nothing), done)
	}

	ticker, limit := time.NewTicker(10*time.Second), time.After(m.patience)
	defer ticker.Stop()
	var errs []error
	for len(errs) < len(m.pools) {
		select {
		case call := <-done:
			errs = append(errs, call.Error)
		case <-ticker.C:
			m.say("  %s", progress())
		case <-limit:
			return fmt.Errorf("%s takes over %s: %s", method, m.patience, progress())
		}
	}
	return errors.Join(errs...)
}

// tellAll is like inAllPools, with the same argument for every pool.
func (m *largeMesh) tellAll(method string, argument any) error {
	return m.inAllPools(method, func(*hollowPool) any { return argument }, func() string {
		all := m.hollowNodes()
		started := len(all)
		following := slices.DeleteFunc(all, func(s hollow.Status) bool { return s.Leader == "" })
		return fmt.Sprintf("%d hollow nodes run, %d follow", started, len(following))
	})
}

// startHollow starts the hollow nodes that are not running. They begin to follow the state once the leader
// marks none of them as silent.
func (m *largeMesh) startHollow() error {
	if err := m.runHollow(); err != nil {
		return err
	}
	return m.tellAll("Hollow.Follow", Nothing(false))
}

// runHollow is like startHollow, but the nodes do not follow the state.
func (m *largeMesh) runHollow() error {
	if err := m.tellAll("Hollow.Start", len(m.poolOf)); err != nil {
		return err
	}
	return m.await("the leader has noted that all run", m.noneIsSilent)
}

func (m *largeMesh) noneIsSilent() error {
	status, err := m.Status()
	if err != nil {
		return err
	}
	for _, n := range status.Nodes {
		if n.Node.Silent && slices.Contains(m.pools, m.poolOf[n.Node.Name]) {
			<-time.After(m.quietPeriod) // slow down the polling, because the status of a large mesh is expensive
			return fmt.Errorf("%s is marked as silent", n.Node.Name)
		}
	}
	return nil
}

func (m *largeMesh) stopHollow() error { return m.tellAll("Hollow.Stop", Nothing(false)) }

// newKeyFile returns the path for the next secret of a provisioning key.
func (m *largeMesh) newKeyFile(key string) string {
	m.keyFiles[key] = filepath.Join(m.T.TempDir(), key+".key")
	return m.keyFiles[key]
}

func (m *largeMesh) keySecret(key string) string {
	m.T.Helper()
	secret, err := os.ReadFile(m.keyFiles[key])
	if err != nil {
		m.T.Fatal(err)
	}
	return strings.TrimSpace(string(secret))
}

func hollowRegion(i int) string { return fmt.Sprintf("region-%03d", i) }

func hollowName(i int) string { return fmt.Sprintf("hollow-%05d", i) }

// newHollow returns the spec of the next hollow node, and chooses its pool.
func (m *largeMesh) newHollow(region int, key string) (hollow.Spec, *hollowPool) {
	i := m.made
	m.made++
	s := hollow.Spec{Name: hollowName(i), Region: hollowRegion(region), Key: m.keySecret(key),
		Address: netip.AddrFrom4([4]byte{127, 1, byte(i / 250), byte(i%250 + 1)})}
	m.poolOf[s.Name], m.keyOf[s.Name] = m.pools[region%len(m.pools)], key
	return s, m.poolOf[s.Name]
}

func (m *largeMesh) joining(specs []hollow.Spec) Joining {
	j := Joining{Mesh: hollow.Mesh{Aggregator: m.ids[m.aggregator.Name]}, Specs: specs, AtOnce: joinsPerPool}
	for _, n := range m.controls {
		j.Mesh.ControlNodes = append(j.Mesh.ControlNodes, n.API)
	}
	return j
}

// growTo joins hollow nodes until there are size of them. No hollow node runs during the joins: otherwise
// each join would be sent to all of them, and the time would grow quadratically.
func (m *largeMesh) growTo(size int) error {
	if err := m.stopHollow(); err != nil {
		return err
	}

	joins, err := m.measure(fmt.Sprintf("joins-%d", size), func() error { return m.joinUntil(size) })
	if err != nil {
		return err
	}
	m.say("  these joins: %s", joins)

	starts, err := m.measure(fmt.Sprintf("starts-%d", size), func() error {
		if err := m.startHollow(); err != nil {
			return err
		}
		return m.awaitAll("all have a session key, and the aggregator has their audit logs",
			func(s hollow.Status) bool { return s.SessionKey != "" && s.Shipped })
	})
	if err != nil {
		return err
	}

	m.say("%d hollow nodes run in %d regions; their start: %s", size, size/nodesPerRegion, starts)
	return m.settle(m.quietPeriod)
}

func (m *largeMesh) joinUntil(size int) error {
	const step = 10 * nodesPerRegion
	for len(m.poolOf) < size {
		specs := map[*hollowPool][]hollow.Spec{}
		for range min(step, size-len(m.poolOf)) {
			region, key := len(m.poolOf)/nodesPerRegion, fleetKey
			if region%10 == 1 {
				key = leakedKey
			}
			s, pool := m.newHollow(region, key)
			specs[pool] = append(specs[pool], s)
		}

		if err := m.joinAll(specs); err != nil {
			return err
		}
		m.say("  %d hollow nodes have joined", len(m.poolOf))
	}
	return nil
}

func (m *largeMesh) joinAll(specs map[*hollowPool][]hollow.Spec) error {
	return m.inAllPools("Hollow.Join", func(p *hollowPool) any { return m.joining(specs[p]) },
		func() string { return "hollow nodes are joining" })
}

// hollowNodes returns the status of every running hollow node.
func (m *largeMesh) hollowNodes() (all []hollow.Status) {
	m.T.Helper()
	for _, p := range m.pools {
		var some []hollow.Status
		if err := p.Call("Hollow.Statuses", Nothing(false), &some); err != nil {
			m.T.Fatalf("get the statuses from %s: %v", p.name, err)
		}
		all = append(all, some...)
	}
	return all
}

// awaitAll waits until holds is true for every running hollow node.
func (m *largeMesh) awaitAll(what string, holds func(hollow.Status) bool) error {
	return m.await(what, func() error { return allHold(m.hollowNodes(), holds) })
}

func allHold(all []hollow.Status, holds func(hollow.Status) bool) error {
	total := len(all)
	missing := slices.DeleteFunc(slices.Clone(all), func(s hollow.Status) bool { return s.Ended == "" && holds(s) })
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("%d of %d are missing, such as %s at revision %s %s", len(missing), total, missing[0].Name,
		missing[0].Revision, missing[0].Ended)
}

// newest returns the status of the node with the latest revision.
func newest(all []hollow.Status) hollow.Status {
	if len(all) == 0 {
		return hollow.Status{}
	}
	return slices.MaxFunc(all, func(a, b hollow.Status) int {
		return cmp.Or(a.Revision.Compare(b.Revision), a.Answered.Compare(b.Answered))
	})
}

// settle waits until all running hollow nodes have had the same revision for the given duration.
func (m *largeMesh) settle(calm time.Duration) error {
	var at revision.Revision
	since := time.Now()
	return m.await("all have the same revision", func() error {
		all := m.hollowNodes()
		if latest := newest(all).Revision; latest != at {
			at, since = latest, time.Now()
		}

		if err := allHold(all, func(s hollow.Status) bool { return s.Revision == at }); err != nil {
			since = time.Now()
			return fmt.Errorf("revision %s: %w", at, err)
		}
		if time.Since(since) < calm {
			return fmt.Errorf("revision %s is new", at)
		}
		return nil
	})
}
