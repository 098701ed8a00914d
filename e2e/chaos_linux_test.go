package e2e_test

import (
	"cmp"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// outlastsRule is how long a fault must last for the test to check that the mesh warns about it.
const outlastsRule = warnsWithin + 20*time.Second

// fullRun is the shortest CHAOS duration that leaves time for every long-lasting scenario and some of the
// others.
const fullRun = 30 * time.Minute

// round is one run of a scenario, with the duration of its fault.
type round struct {
	scenario
	lasts time.Duration
}

// plan holds the settings that TestMeshRecoversFromFaults reads from environment variables.
type plan struct {
	only   string // value of SCENARIO
	chosen bool   // whether SCENARIO is set
	lasts  time.Duration
	chaos  time.Duration // value of CHAOS; 0 disables random scenarios
	seed   uint64
}

// TestMeshRecoversFromFaults injects one fault after another and checks that the mesh recovers by itself.
// It tests a mesh with three control nodes and, in parallel, a mesh with one.
//
// It runs a short selection of scenarios, or the scenarios whose names contain SCENARIO, each for LASTS
// (default 3s). With CHAOS=30m it runs all long-lasting scenarios, and then the others at random until that
// time is up. A shorter CHAOS runs a random sample of all scenarios. SEED reproduces the order.
//
// After a failure, the test continues with a new mesh. Run with -artifacts to keep the nodes' logs.
func TestMeshRecoversFromFaults(t *testing.T) {
	p := readPlan(t)
	for _, size := range []struct {
		name      string
		servers   func() []*server
		scenarios []scenario
	}{
		{"three control nodes", threeRegions, scenarios},
		{"one control node", oneControlNode, scenariosWithOne},
	} {
		t.Run(size.name, func(t *testing.T) {
			t.Parallel()
			next := p.rounds(size.scenarios)
			now, more := next()
			if !more {
				t.Skipf("no scenario for this mesh matches SCENARIO=%q", p.only)
			}

			for more {
				began := false
				t.Run("mesh", func(t *testing.T) {
					tr := &traffic{cluster: startWideCluster(t, size.servers()), checksWarnings: p.chosen || p.chaos > 0}
					visitor := tr.signsIn(tr.cluster.named("px-us"))
					began = true
					for ; more; now, more = next() {
						tr.plays(visitor, now)
					}
				})
				if !began {
					return
				}
				if more { // The scenario failed, so skip it on the next mesh.
					now, more = next()
				}
			}
		})
	}
}

func readPlan(t *testing.T) (p plan) {
	t.Helper()
	var err error
	p.only, p.chosen = os.LookupEnv("SCENARIO")
	if p.lasts, err = time.ParseDuration(cmp.Or(os.Getenv("LASTS"), "3s")); err != nil {
		t.Fatalf("LASTS: %v", err)
	}
	if p.chaos, err = time.ParseDuration(cmp.Or(os.Getenv("CHAOS"), "0")); err != nil {
		t.Fatalf("CHAOS: %v", err)
	}
	if p.seed, err = strconv.ParseUint(cmp.Or(os.Getenv("SEED"), strconv.FormatInt(time.Now().UnixNano(), 10)), 10,
		64); err != nil {
		t.Fatalf("SEED: %v", err)
	}

	if p.chaos > 0 {
		t.Logf("SEED=%d", p.seed)
		buildSkewable(t) // Build now: it can take minutes, which must not count against the run.
	}
	return p
}

// rounds returns an iterator over the scenarios to run against one mesh.
func (p plan) rounds(all []scenario) (next func() (round, bool)) {
	random, end := rand.New(rand.NewPCG(p.seed, 0)), time.Now().Add(p.chaos)
	var due, spare []round // due rounds always run; spare rounds run only while there is time left
	for _, f := range all {
		switch {
		case p.chaos > 0 && f.tags&lasting != 0:
			due = append(due, round{f, outlastsRule})
		case p.chaos > 0:
			spare = append(spare, round{f, time.Duration(random.IntN(30)) * time.Second})
		case p.chosen && strings.Contains(f.name, p.only), !p.chosen && f.tags&short != 0:
			due = append(due, round{f, p.lasts})
		}
	}

	shuffled := func(rounds []round) []round {
		random.Shuffle(len(rounds), func(i, j int) { rounds[i], rounds[j] = rounds[j], rounds[i] })
		return rounds
	}
	if p.chaos > 0 {
		if p.chaos < fullRun {
			due, spare = nil, append(spare, due...)
		}
		due, spare = shuffled(due), shuffled(spare)
	}

	return func() (now round, more bool) {
		switch {
		case len(due) > 0:
			now, due = due[0], due[1:]
		case !time.Now().Before(end):
			return now, false
		case len(spare) > 0:
			now, spare = spare[0], spare[1:]
		default:
			now = round{all[random.IntN(len(all))], time.Duration(random.IntN(30)) * time.Second}
		}
		return now, true
	}
}

func TestShortChaosRunEndsOnTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, start := plan{chaos: 10 * time.Minute, seed: 1}, time.Now()
		next, played := p.rounds(scenarios), map[tags]bool{}
		for now, more := next(); more; now, more = next() {
			played[now.tags&lasting] = true
			lasts(now.lasts)
		}

		if took := time.Since(start); took < p.chaos || took > p.chaos+outlastsRule {
			t.Errorf("a run with CHAOS=%s took %s, want it to overrun by at most one scenario and never end early",
				p.chaos, took)
		}
		if !played[lasting] || !played[0] {
			t.Errorf("played lasting scenarios: %t, other scenarios: %t; want both", played[lasting], played[0])
		}
	})
}

// plays runs one scenario, and stops the test if the mesh violates one of its guarantees.
func (tr *traffic) plays(visitor *user, f round) {
	w, began := tr.cluster, time.Now()
	defer func() {
		if w.T.Failed() {
			w.T.Logf("FAILED: SCENARIO=%q LASTS=%s, from %s", f.name, f.lasts, began.Format(time.TimeOnly))
		}
	}()

	controls := w.controls()
	if err := tr.blocks(tr.signsIn(controls[len(controls)-1])); err != nil {
		w.T.Errorf("block a user before the fault: %v", err)
	}

	tr.during(visitor, func() { f.does(tr, f.lasts) })
	broken := time.Since(began)
	tr.checksGuarantees(visitor)
	if w.T.Failed() {
		w.T.FailNow()
	}

	w.T.Logf("PASSED: %s: the fault lasted %s, and verifying recovery took %s",
		f.name, broken.Round(time.Second), (time.Since(began) - broken).Round(time.Second))
}
