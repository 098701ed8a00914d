package e2e_test

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

const (
	idleFor = time.Minute // an idle audit log signs a checkpoint as often
	events  = 5           // of each kind, for a mean
)

// largeBench is a run of TestLargeMeshCosts.
type largeBench struct {
	*largeMesh
	rows    *regexp.Regexp
	results []string

	empty meshCost            // idle, without hollow nodes
	small map[string]meshCost // at a tenth of the size, by row
	full  map[string]meshCost
}

// TestLargeMeshCosts is `make bench-mesh`: see docs/performance.md. It fails if the mesh does, and not if a
// figure misses its budget.
func TestLargeMeshCosts(t *testing.T) {
	if os.Getenv("IAPMESH_NODES") == "" {
		t.Skip("make bench-mesh runs this")
	}
	size, err := strconv.Atoi(os.Getenv("IAPMESH_NODES"))
	if err != nil || size < 2*nodesPerRegion || size > 50_000 {
		t.Fatalf("NODES must be a number from %d to 50000", 2*nodesPerRegion)
	}
	rows, err := regexp.Compile(os.Getenv("IAPMESH_ROWS"))
	if err != nil {
		t.Fatalf("ROWS: %v", err)
	}
	if !inOwnNetworkFor(t, 2*time.Hour, os.Stdout) {
		return
	}
	config := largeConfig{size: size, calm: time.Second, patience: 10 * time.Minute,
		profiles: os.Getenv("IAPMESH_PROFILES")}
	if config.profiles != "" {
		if err := os.MkdirAll(config.profiles, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	b := &largeBench{largeMesh: startLargeMesh(t, config), rows: rows, small: map[string]meshCost{},
		full: map[string]meshCost{}}
	defer func() { fmt.Printf("\nWith %d hollow nodes:\n%s\n\n", size, strings.Join(b.results, "\n")) }()
	b.row("growth", b.measureSmall)
	if err := b.growTo(size); err != nil {
		t.Fatal(err)
	}
	if err := b.measureIdle(); err != nil { // the other rows subtract it
		t.Fatal(err)
	}
	b.row("join|growth", b.measureJoin)
	b.row("departure|growth", b.measureDeparture)
	b.row("revocation|growth", b.measureRevocation)
	b.row("growth", b.compareSizes)
	b.row("leader", b.measureElection)
	b.row("rotation", b.measureRotation)
	b.row("revoke-node", b.measureNodeRevocation)
	sent, failed := b.visitors.count()
	b.result("all requests of users that failed", fmt.Sprintf("%d of %d", failed, sent), "0", failed == 0)
	if err := b.visitors.failed(); err != nil {
		t.Error(err)
	}
	b.row("departure", b.measureDepartureAlone)
}

// row runs a part, if ROWS matches one of its names.
func (b *largeBench) row(names string, measure func() error) {
	if !slices.ContainsFunc(strings.Split(names, "|"), b.rows.MatchString) {
		return
	}
	if err := measure(); err != nil {
		b.say("FAILED: %s: %v", names, err)
		b.t.Fail()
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

// atMost is result for a number with a budget. c is what it was taken from.
func (b *largeBench) atMost(what string, c meshCost, measured, budget float64, unit string) {
	text := strconv.FormatFloat(measured, 'f', 2, 64)
	if measured >= 100 {
		text = strconv.FormatFloat(measured, 'f', 0, 64)
	}
	if c.election {
		unit += ", NOT VALID: the leader has changed"
	}
	b.result(what, text+" "+unit, fmt.Sprint(budget), measured <= budget && !c.election)
}

// mean measures an event several times, and keeps the cost of one under its name.
func (b *largeBench) mean(into map[string]meshCost, name string, event func() error) (meshCost, error) {
	c, err := b.repeat(fmt.Sprintf("%s-%d", name, len(b.regionKeys)*nodesPerRegion), events, event)
	if err != nil {
		return c, err
	}
	into[name] = c.each(events, into["idle"])
	b.say("  one %s: %s", name, into[name])
	return into[name], nil
}

// revocations signs in the users that it will revoke.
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

// measureSmall measures the mesh without hollow nodes, and with a tenth of them.
func (b *largeBench) measureSmall() (err error) {
	if b.empty, err = b.idle("idle-0", 10*time.Second); err != nil {
		return err
	}
	b.say("  idle for 10 s without hollow nodes: %s", b.empty)
	if err := b.growTo(b.size / 10); err != nil {
		return err
	}
	if b.small["idle"], err = b.idle(fmt.Sprintf("idle-%d", b.size/10), idleFor); err != nil {
		return err
	}
	b.say("  idle for a minute: %s", b.small["idle"])
	_, joins := b.mean(b.small, "join", b.joinOne)
	_, departures := b.mean(b.small, "departure", b.leaveOne)
	_, revocations := b.mean(b.small, "revocation", b.revocations())
	return errors.Join(joins, departures, revocations)
}

// measureIdle uses the same minute to let four proxies vanish.
func (b *largeBench) measureIdle() error {
	var gone []*mixedNode
	if b.rows.MatchString("vanish") {
		gone = b.startMoreProxies()
		b.visitors.near.Store(true) // their requests would show the entry proxy which ones have vanished
		if err := errors.Join(b.settle(2*b.calm), vanish(gone)); err != nil {
			return err
		}
		b.say("four of the five proxies in %s have vanished", farRegion)
	}
	idle, err := b.idle(fmt.Sprintf("idle-%d", b.size), idleFor)
	if err != nil {
		return err
	}
	b.full["idle"] = idle
	b.say("  idle for a minute: %s", idle)
	b.atMost("idle leader", idle, idle.cores().leader, 0.7, "cores")
	b.atMost("idle aggregator", idle, idle.cores().aggregator, 0.2, "cores")
	b.say("  memory (RssAnon): the leader %.0f MB, the aggregator %.0f, a real proxy %.0f, the first of %d pools %.0f",
		b.memory(b.leader().cmd.Process.Pid), b.memory(b.aggregator.cmd.Process.Pid),
		b.memory(b.proxies[0].cmd.Process.Pid), len(b.pools), b.memory(b.pools[0].pid))
	if gone == nil {
		return nil
	}
	const requests = 15
	bad := b.badRequests(requests)
	b.result("requests that fail or wait 1 s after 4 of 5 proxies vanish", fmt.Sprintf("%d of %d", bad, requests),
		"0", bad == 0)
	defer b.visitors.near.Store(false)
	for _, n := range gone { // --wait would wait for them
		if _, err := b.try("delete", "node", n.name); err != nil {
			return err
		}
	}
	return b.settle(3 * b.calm)
}

func (b *largeBench) memory(pid int) float64 { return processStatus(b.t, pid, "RssAnon") / 1024 }

func (b *largeBench) measureJoin() error {
	c, err := b.mean(b.full, "join", b.joinOne)
	if err == nil {
		b.atMost("a join: bytes to each other proxy", c, c.bytes/1000, 4, "KB")
	}
	return err
}

func (b *largeBench) measureDeparture() error {
	c, err := b.mean(b.full, "departure", b.leaveOne)
	if err == nil {
		b.atMost("a departure: the leader's CPU time, while all nodes follow", c, 1000*c.cpu.leader, 20, "ms")
	}
	return err
}

// measureDepartureAlone leaves out what it costs to send the change to all nodes, and to take their reports.
func (b *largeBench) measureDepartureAlone() error {
	if err := b.stopHollow(); err != nil {
		return err
	}
	<-time.After(5 * b.calm) // the control nodes close their connections
	idle, err := b.idle("idle-alone", 5*time.Second)
	if err != nil {
		return err
	}
	c, err := b.mean(map[string]meshCost{"idle": idle}, "departure-alone", b.leaveOne)
	if err == nil {
		b.atMost("a departure: the leader's CPU time, while no hollow node runs", c, 1000*c.cpu.leader, 20, "ms")
	}
	return err
}

func (b *largeBench) measureRevocation() error {
	c, err := b.mean(b.full, "revocation", b.revocations())
	if err == nil {
		b.atMost("revoke user --wait: CPU time of the control nodes", c, c.cpu.controls, 1, "s")
	}
	return err
}

func (b *largeBench) measureNodeRevocation() error {
	c, err := b.measure("revoke-node", func() error { return errors.Join(b.revokeNode(), b.settle(5*b.calm)) })
	if err != nil {
		return err
	}
	c = c.each(1, b.full["idle"])
	b.say("  revoke node: %s", c)
	b.atMost("revoke node --wait, with new keys: CPU time of the control nodes", c, c.cpu.controls, 1, "s")
	return nil
}

// compareSizes divides the cost for each node at the full size by that at a tenth of it.
func (b *largeBench) compareSizes() error {
	if len(b.small) == 0 || len(b.full) != len(b.small) {
		return errors.New("a figure is missing")
	}
	sizes := float64(b.size) / float64(b.size/10)
	compare := func(what, name string, of func(meshCost) float64) {
		small, full := b.small[name], b.full[name]
		full.election = full.election || small.election
		what = fmt.Sprintf("for each node, from %d to %d: %s", b.size/10, b.size, what)
		if of(small) <= 0 {
			b.result(what, "too small to measure", "1.5", false)
			return
		}
		b.atMost(what, full, of(full)/of(small)/sizes, 1.5, "×")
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
	killed, err := b.killLeader()
	if killed == nil {
		return err
	}
	sent, failed := b.visitors.count()
	followers := "all"
	if err != nil {
		followers = "not all"
	}
	b.result("a leader is killed: nodes that follow the new one", followers, "all", err == nil)
	b.result("a leader is killed: requests of users that fail",
		fmt.Sprintf("%d of %d", failed-failedBefore, sent-sentBefore), "0", failed == failedBefore)
	b.startReal(killed)
	killed.isReady()
	if err = errors.Join(err, b.settle(3*b.calm)); err != nil {
		return err
	}
	// Nodes now follow other control nodes than before.
	b.full["idle"], err = b.idle("idle-after-election", 10*time.Second)
	return err
}

func (b *largeBench) measureRotation() error {
	c, err := b.measure("rotation", func() error { return errors.Join(b.rotateSessionKeys(), b.settle(b.calm)) })
	if err != nil {
		return err
	}
	b.say("  the rotation: %s", c.each(1, b.full["idle"]))
	c.election = false // it does not change the number of commits
	b.atMost("rotate all session keys", c, c.commits, 300, "commits")
	return nil
}
