package bench_test

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const (
	idleFor     = time.Minute      // an idle audit log signs a checkpoint at this interval
	baselineFor = 15 * time.Second // a multiple of the ping and report intervals
	events      = 5                // how many events of each kind are averaged
)

// largeBench holds the state of one run of TestLargeMeshCosts.
type largeBench struct {
	*largeMesh
	rows    *regexp.Regexp
	results []string

	baseline meshCost            // current cost of the idle mesh, which is subtracted from each event's cost
	empty    meshCost            // cost of the idle mesh without hollow nodes
	small    map[string]meshCost // costs at a tenth of the size, by row
	full     map[string]meshCost
	fleet    map[string]meshCost // costs of the fleet rows
}

// TestLargeMeshCosts implements `make bench-mesh`; see docs/performance.md. It fails if the mesh
// malfunctions, but not if a figure misses its budget.
//
// ROWS selects among idle, growth, join, departure, revocation, vanish, leader and fleet. The fleet group
// consists of session-keys, provisioning-key, ca, busy-revocation, revoke-node, mass-join and cascade. Each
// of these lasts until there has been no commit for 5 s. A mass join and a cascade affect a tenth of the
// nodes. The nodes of a mass join all join at once.
//
// Hollow (simulated) nodes ping every second while the idle mesh is measured, and every three seconds
// otherwise. The growth row compares CPU time per node with a smaller mesh; for idle figures, it first
// subtracts the cost without hollow nodes. Payload sizes exclude gRPC and TLS framing.
//
// The new hollow nodes of a region share one download of the whole state, so a mass join costs a real
// control plane more. Hollow nodes also time out later than real nodes, which would reconnect more often
// under load.
//
// The fleet rows have the following budgets, where bytes are what a follower receives per changed key or
// node.
//
// session-keys: 250 bytes. Met at 500 and 2,000 nodes.
//
// provisioning-key and ca: 600 bytes. Met at both sizes. A CA rotation has a fixed cost, so it misses the
// budget in meshes of fewer than about 30 nodes.
//
// mass-join: 1,500 bytes. Met at 300 nodes, and not measured at 2,000.
//
// busy-revocation: twice as long as in the idle mesh. Met at 500 nodes, and missed at 2,000.
//
// Each rotation at 2,000 nodes: a third of the CPU time of release 0.6. Met for the provisioning key and
// the CA. Not shown for session keys, because 0.6 does not finish that rotation.
func TestLargeMeshCosts(t *testing.T) {
	if os.Getenv("IAPMESH_NODES") == "" {
		t.Skip("make bench-mesh runs this test")
	}

	size := meshSize(t)
	rows, err := regexp.Compile(os.Getenv("IAPMESH_ROWS"))
	if err != nil {
		t.Fatalf("ROWS is not a valid regular expression: %v", err)
	}
	if !harness.InOwnNetworkFor(t, 2*time.Hour, os.Stdout) {
		return
	}

	b := startLargeBench(t, size, os.Getenv("IAPMESH_PROFILES"))
	b.rows = rows
	defer func() { fmt.Printf("\nWith %d hollow nodes:\n%s\n\n", size, strings.Join(b.results, "\n")) }()

	b.row("growth", b.measureSmall)
	if err := b.growTo(size); err != nil {
		t.Fatal(err)
	}
	b.row("idle|vanish|growth", b.measureIdle)
	if b.baseline, err = b.idle("baseline", baselineFor); err != nil {
		t.Fatal(err)
	}

	b.row("join|growth", b.measureJoin)
	b.row("departure|growth", b.measureDeparture)
	b.row("revocation|growth", b.measureRevocation)
	b.row("growth", b.compareSizes)

	b.row("session-keys|rotation|fleet", b.measureSessionKeys)
	b.row("provisioning-key|rotation|fleet", b.measureFleetKey)
	b.row("busy-revocation|fleet", b.measureBusyRevocation)
	b.row("ca|rotation|fleet", b.measureCA)
	b.row("mass-join|fleet", b.measureMassJoin)
	// These two run late, because the leader then deletes old wrapped keys for minutes, which would inflate
	// the rows above.
	b.row("revoke-node|fleet", b.measureNodeRevocation)
	b.row("cascade|fleet", b.measureCascade)
	b.row("leader", b.measureElection)

	sent, failed := b.visitors.count()
	b.result("all requests of users that failed", fmt.Sprintf("%d of %d", failed, sent), "0", failed == 0)
	if err := b.visitors.failed(); err != nil {
		t.Errorf("user requests failed during the benchmark: %v", err)
	}
	b.row("departure", b.measureDepartureAlone)
}

// meshSize returns the number of hollow nodes that NODES asks for.
func meshSize(t *testing.T) int {
	t.Helper()
	size, err := strconv.Atoi(os.Getenv("IAPMESH_NODES"))
	if err != nil || size < 2*nodesPerRegion || size > 50_000 {
		t.Fatalf("NODES must be a number from %d to 50000", 2*nodesPerRegion)
	}
	return size
}

// startLargeBench starts a mesh that has room for size hollow nodes. Unless profiles is empty, it is the
// directory for CPU profiles.
func startLargeBench(t *testing.T, size int, profiles string) *largeBench {
	t.Helper()
	if profiles != "" {
		if err := os.MkdirAll(profiles, 0o755); err != nil {
			t.Fatal(err)
		}
	}

	config := largeConfig{size: size, quietPeriod: time.Second, patience: 10 * time.Minute, profiles: profiles,
		defaultTimeouts: true}
	return &largeBench{largeMesh: startLargeMesh(t, config), small: map[string]meshCost{},
		full: map[string]meshCost{}, fleet: map[string]meshCost{}}
}

// row runs a measurement if ROWS matches one of its names, which are separated by "|".
func (b *largeBench) row(names string, measure func() error) {
	if !slices.ContainsFunc(strings.Split(names, "|"), b.rows.MatchString) {
		return
	}
	if err := measure(); err != nil {
		b.say("FAILED: %s: %v", names, err)
		b.T.Fail()
	}
}

// result prints a figure now, and again at the end.
func (b *largeBench) result(what, measured, wanted string, met bool) {
	line := fmt.Sprintf("%-64s %-22s wanted: %s", what, measured, wanted)
	if !met {
		line += "  MISSED"
	}
	b.results = append(b.results, line)
	b.say("= %s", line)
}

// atMost reports a number against its budget. If invalidReason is not empty, it explains why the number is
// not valid.
func (b *largeBench) atMost(what string, measured, budget float64, unit, invalidReason string) {
	text := strconv.FormatFloat(measured, 'f', 0, 64) + " " + unit
	if measured < 100 {
		text = strconv.FormatFloat(measured, 'g', 3, 64) + " " + unit
	}

	if measured <= 0 {
		invalidReason = "it is lost in the noise of the idle mesh"
	}
	if invalidReason != "" {
		b.result(what, text, fmt.Sprintf("%v  NOT VALID: %s", budget, invalidReason), true)
		return
	}
	b.result(what, text, fmt.Sprint(budget), measured <= budget)
}

// whyInvalid returns the reason why the CPU time is not valid, or "" if it is valid.
func (c meshCost) whyInvalid() string {
	if c.election {
		return "the leader has changed"
	}
	if c.idle.controls > 5*c.cpu.controls {
		return "it is lost in the noise of the idle mesh"
	}
	return ""
}

func (b *largeBench) whyIdleInvalid(c meshCost) string {
	if c.cores().all() > 0.9*float64(runtime.NumCPU()) {
		return "the mesh took all cores"
	}
	return c.whyInvalid()
}

// mean runs an event several times, and stores the mean cost of one event in into[name].
func (b *largeBench) mean(into map[string]meshCost, name string, event func() error) (meshCost, error) {
	c, err := b.repeat(fmt.Sprintf("%s-%d", name, len(b.poolOf)), events, event)
	if err != nil {
		return c, err
	}
	into[name] = c.each(events, b.baseline)
	b.say("  one %s: %s", name, into[name])
	return into[name], nil
}

// revocations signs several users in, and returns a function that revokes the next one on each call.
func (b *largeBench) revocations() func() error {
	var left []func() error
	for range events {
		left = append(left, b.revokeUser())
	}
	return func() error {
		next := left[0]
		left = left[1:]
		return next()
	}
}

// idleMinute measures the idle mesh while the hollow nodes ping as often as real nodes.
func (b *largeBench) idleMinute(size int) (meshCost, error) {
	if err := b.tellAll("Hollow.PingAlways", true); err != nil {
		return meshCost{}, err
	}
	c, err := b.idle(fmt.Sprintf("idle-%d", size), idleFor)
	return c, errors.Join(err, b.tellAll("Hollow.PingAlways", false))
}

// measureSmall measures the mesh without hollow nodes, and then at a tenth of the full size.
func (b *largeBench) measureSmall() (err error) {
	if b.empty, err = b.idle("idle-0", baselineFor); err != nil {
		return err
	}
	b.say("  idle without hollow nodes: %s", b.empty)

	if err := b.growTo(b.size / 10); err != nil {
		return err
	}
	if b.small["idle"], err = b.idleMinute(b.size / 10); err != nil {
		return err
	}
	b.say("  idle for a minute: %s", b.small["idle"])

	if b.baseline, err = b.idle("baseline-small", baselineFor); err != nil {
		return err
	}
	_, joins := b.mean(b.small, "join", b.joinOne)
	_, departures := b.mean(b.small, "departure", b.leaveOne)
	_, revocations := b.mean(b.small, "revocation", b.revocations())
	return errors.Join(joins, departures, revocations)
}

// measureIdle measures the idle mesh. If ROWS selects "vanish", four proxies vanish during the same minute.
func (b *largeBench) measureIdle() error {
	var gone []*harness.MixedNode
	if b.rows.MatchString("vanish") {
		gone = b.startMoreProxies()
		b.visitors.near.Store(true) // keep users off /far, or their requests would reveal the vanished proxies to the entry proxy
		if err := errors.Join(b.settle(2*b.quietPeriod), vanish(gone)); err != nil {
			return err
		}
		b.say("four of the five proxies in %s have vanished", harness.FarRegion)
	}

	idle, err := b.idleMinute(b.size)
	if err != nil {
		return err
	}
	b.full["idle"] = idle
	b.say("  idle for a minute: %.2f of %d cores in all; %s", idle.cores().all(), runtime.NumCPU(), idle)
	b.atMost("idle leader", idle.cores().leader, 0.7, "cores", b.whyIdleInvalid(idle))
	b.atMost("idle aggregator", idle.cores().aggregator, 0.2, "cores", b.whyIdleInvalid(idle))
	b.say("  memory (RssAnon): the leader %.0f MB, the aggregator %.0f, a real proxy %.0f, the first of %d pools %.0f",
		b.memory(b.leader().Cmd.Process.Pid), b.memory(b.aggregator.Cmd.Process.Pid),
		b.memory(b.proxies[0].Cmd.Process.Pid), len(b.pools), b.memory(b.pools[0].pid))

	if gone == nil {
		return nil
	}
	const requests = 15
	bad := b.badRequests(requests)
	b.result("requests that fail or wait 1 s after 4 of 5 proxies vanish", fmt.Sprintf("%d of %d", bad, requests),
		"0", bad == 0)

	defer b.visitors.near.Store(false)
	for _, n := range gone { // Remove the vanished nodes, or a later --wait would wait for them.
		if _, err := b.Try("delete", "node", n.Name); err != nil {
			return err
		}
	}
	return b.settle(3 * b.quietPeriod)
}

func (b *largeBench) memory(pid int) float64 {
	return harness.ProcessStatus(b.T, pid, "RssAnon") / 1024
}

func (b *largeBench) measureJoin() error {
	c, err := b.mean(b.full, "join", b.joinOne)
	if err == nil {
		b.atMost("a join: bytes to each other proxy", c.bytes/1000, 4, "KB", "")
	}
	return err
}

func (b *largeBench) measureDeparture() error {
	c, err := b.mean(b.full, "departure", b.leaveOne)
	if err == nil {
		b.atMost("a departure: the leader's CPU time, while all nodes follow", 1000*c.cpu.leader, 20, "ms",
			c.whyInvalid())
	}
	return err
}

// measureDepartureAlone measures a departure without the cost of sending the change to all nodes and
// receiving their reports.
func (b *largeBench) measureDepartureAlone() error {
	if err := b.stopHollow(); err != nil {
		return err
	}
	<-time.After(5 * b.quietPeriod) // wait for the control nodes to close their connections

	var err error
	if b.baseline, err = b.idle("baseline-alone", baselineFor); err != nil {
		return err
	}

	c, err := b.mean(map[string]meshCost{}, "departure-alone", b.leaveOne)
	if err == nil {
		b.atMost("a departure: the leader's CPU time, while no hollow node runs", 1000*c.cpu.leader, 20, "ms",
			c.whyInvalid())
	}
	return err
}

func (b *largeBench) measureRevocation() error {
	c, err := b.mean(b.full, "revocation", b.revocations())
	if err == nil {
		b.atMost("revoke user --wait: CPU time of the control nodes", c.cpu.controls, 1, "s", c.whyInvalid())
	}
	return err
}

// compareSizes reports the ratio of the cost per node at the full size to the cost per node at a tenth of
// it.
func (b *largeBench) compareSizes() error {
	if len(b.small) == 0 || len(b.full) != len(b.small) {
		return errors.New("a figure is missing")
	}

	sizes := float64(b.size) / float64(b.size/10)
	compare := func(what, name string, of func(meshCost) float64) {
		small, full := b.small[name], b.full[name]
		doubt := cmp.Or(small.whyInvalid(), full.whyInvalid())
		if name == "idle" {
			doubt = cmp.Or(doubt, b.whyIdleInvalid(full))
		}
		what = fmt.Sprintf("for each node, from %d to %d: %s", b.size/10, b.size, what)
		if of(small) <= 0 {
			doubt = "the small mesh's figure is lost in the noise"
		}
		b.atMost(what, of(full)/of(small)/sizes, 1.5, "×", doubt)
	}

	empty := b.empty.cores()
	compare("idle leader", "idle", func(c meshCost) float64 { return c.cores().leader - empty.leader })
	compare("idle aggregator", "idle", func(c meshCost) float64 { return c.cores().aggregator - empty.aggregator })
	for _, name := range []string{"join", "departure", "revocation"} {
		compare(name+", control nodes", name, func(c meshCost) float64 { return c.cpu.controls })
	}
	return nil
}

func (b *largeBench) measureElection() error {
	sentBefore, failedBefore := b.visitors.count()
	before, began, patience := b.hollowNodes(), time.Now(), b.patience
	b.patience = 4 * time.Minute
	killed, err := b.killLeader()
	b.patience = patience
	if killed == nil {
		return err
	}

	var c meshCost
	c.count(before, b.hollowNodes())
	b.say("  in %.0f s after the kill, hollow nodes opened %d connections to ask for their status or for a restore",
		time.Since(began).Seconds(), c.asks)

	sent, failed := b.visitors.count()
	followers := "all"
	if err != nil {
		followers = "not all"
	}
	b.result("a leader is killed: nodes that follow the new one", followers, "all", err == nil)
	b.result("a leader is killed: requests of users that fail",
		fmt.Sprintf("%d of %d", failed-failedBefore, sent-sentBefore), "0", failed == failedBefore)

	b.startReal(killed)
	killed.IsReady()
	if err = errors.Join(err, b.settle(3*b.quietPeriod)); err != nil {
		return err
	}
	// Measure a new baseline, because nodes now follow different control nodes.
	b.baseline, err = b.idle("baseline-after-election", baselineFor)
	return err
}
