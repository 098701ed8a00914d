package robustness_test

import (
	"flag"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

var (
	seedFlag     = flag.Uint64("seed", 0, "play this seed; with -search, begin with it")
	stepsFlag    = flag.Int("steps", 100, "steps in a sequence, including those that do not apply")
	searchFlag   = flag.Duration("search", 0, "play new seeds for this long")
	meshesFlag   = flag.Int("meshes", 4, "with -search: how many meshes run at a time")
	shrinkFlag   = flag.Duration("shrink", 3*time.Minute, "how long to shorten a sequence that fails")
	patienceFlag = flag.Duration("patience", nodetest.Patience, "how long a mesh may take to converge")
	logsFlag     = flag.String("logs", "", "keep the logs of failed sequences in this directory")
	sequenceFlag = flag.String("sequence", "", "the sequence for TestReplay")
)

func TestMain(m *testing.M) {
	tier.SetMeshDefaults()
	m.Run()
}

// fixedSeeds are the seeds that are played by default. They generate the layouts "etcd 1", "raft 3" and
// "raft 1 separate".
var fixedSeeds = []uint64{1, 2, 4}

func TestRandomSequences(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	if *searchFlag > 0 {
		search(t)
		return
	}

	seeds := fixedSeeds
	if *seedFlag != 0 {
		seeds = []uint64{*seedFlag}
	}

	for _, seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			playSeed(t, seed)
		})
	}
}

// search plays consecutive seeds until the -search duration has passed.
func search(t *testing.T) {
	var next atomic.Uint64
	next.Store(*seedFlag)
	next.CompareAndSwap(0, uint64(time.Now().Unix()))
	deadline := time.Now().Add(*searchFlag)

	var workers sync.WaitGroup
	for range *meshesFlag {
		workers.Go(func() {
			for time.Now().Before(deadline) {
				seed := next.Add(1) - 1
				t.Run(fmt.Sprint(seed), func(t *testing.T) { playSeed(t, seed) })
			}
		})
	}
	workers.Wait()
}

func playSeed(t *testing.T, seed uint64) {
	first := playAndKeepLogs(t, generate(seed, *stepsFlag), *logsFlag, fmt.Sprint(seed))
	if first.failure == "" {
		t.Logf("seed %d passed: %s", seed, first.played)
		return
	}
	t.Errorf("seed %d failed: %s", seed, first.report())

	// A failing run spends most of its time waiting for the mesh to converge, so use a shorter timeout while
	// shrinking.
	last, deadline := first, time.Now().Add(*shrinkFlag)
	short := shrink(first.played, func(s sequence) bool {
		if time.Now().After(deadline) {
			return false
		}
		next := play(t, s, min(*patienceFlag, 30*time.Second), nil)
		if next.invariant() != first.invariant() {
			return false
		}
		last = next
		return true
	})
	t.Errorf("seed %d, shortened to %d steps: %s\nreplay it with: -run TestReplay -sequence '%s'",
		seed, len(short.steps), last.failure, short)
}

func TestReplay(t *testing.T) {
	t.Parallel()
	if *sequenceFlag == "" {
		t.Skip("pass -sequence to replay a sequence")
	}

	got := playAndKeepLogs(t, parseSequence(t, *sequenceFlag), *logsFlag, "replay")
	if got.failure != "" {
		t.Fatal(got.report())
	}
	t.Logf("steps:\n%s", strings.Join(got.log, "\n"))
}

// Each sequence is a combination of events that is known to be dangerous.
func TestKnownDangerousSequencesKeepInvariants(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for name, text := range map[string]string{
		"key revoked after rotation": "raft 1; rotate-key-by-schedule edge; revoke-key edge keep",
		"sign-out after step-up":     "raft 1; sign-in p1 b1 ana; step-up p1 b1 bob; sign-out p1 b1",
		"sign-out without leader":    "raft 1; sign-in p1 b1 ana; partition p1; sign-out p1 b1; crash p1",
		"restore after CA rotation":  "raft 1; rotate ca; restore-new-mesh; block ana",
		"block at younger proxy":     "raft 1; leave p1; snapshot; join p2; block ana; restore-new-mesh",
		"log of younger proxy":       "raft 1; join p2; sign-in p2 b1 ana; leave p2; restore-new-mesh",
		"forgotten proxy":            "raft 1; join p2; lose-commits; block ana",
		"sign-in after a restore":    "raft 1; quarantine p1; restore-new-mesh; sign-in c1 b1 ana",
		"two restores while cut off": "raft 1; rotate ca; partition p1; restore-new-mesh; restore; block ana",
		"CLI without leader": "raft 1; sign-in c1 b1 ana; login b1; sign-in c1 b2 bob; login b2; " +
			"sign-out c1 b2; rotate session-keys; work-offline p1",
		"disabled while idle": "raft 1; sign-in p1 b1 ana; login b1; sign-in p1 b2 bob; login b2; disable bob; " +
			"outlast-recheck",
		"sign-out after a proxy's revocation": "raft 1; sign-in c1 b1 ana; step-up c1 b1 ana; " +
			"step-up c1 b1 bob; revoke-node p1; sign-out c1 b1",
		"administrators of revoked accounts": "raft 1; admin-login c1 ana; admin-login c1 bob; block ana; " +
			"unblock ana; settle; admin-login c1 ana; revoke-user ana; deactivate bob; settle; " +
			"admin-login c1 ana; snapshot; restore; admin-login c1 ana",
		"administrators of a revoked console": "raft 3; admin-login c2 ana; admin-login c3 bob; change-leader; " +
			"settle; replace-control c3",
		"zone editor": "raft 3; admin-login c2 mallory; settle; edit-route ok; delegate narrow; change-leader; " +
			"edit-route out-of-bounds; snapshot; delegate wide; edit-route ok; restore; edit-route signed-out; " +
			"admin-login c1 mallory; settle; edit-route out-of-bounds; delegate wide; block mallory; edit-route signed-out",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			playEveryStep(t, text)
		})
	}
}

func playEveryStep(t *testing.T, text string) {
	s := parseSequence(t, text)

	got := playAndKeepLogs(t, s, *logsFlag, "known")

	if got.failure != "" || len(got.played.steps) != len(s.steps) {
		t.Errorf("a step failed or was skipped: %s", got.report())
	}
}

// result is the outcome of playing a sequence.
type result struct {
	played  sequence // without the steps that were skipped or not reached
	log     []string
	failure string // empty if all invariants held
	logsDir string // empty if no logs were kept
}

// report describes the failure and the steps that led to it.
func (r result) report() string {
	text := r.failure + "\n" + strings.Join(r.log, "\n")
	if r.logsDir != "" {
		text += "\nthe sequence and the nodes' logs are in " + r.logsDir
	}
	return text
}

// invariant returns the name of the violated invariant, such as "safety", which is the prefix of the
// failure.
func (r result) invariant() string {
	name, _, _ := strings.Cut(r.failure, ":")
	return name
}

// play runs a sequence on a new mesh, heals all faults, and checks the invariants. Unless nodeLog is nil, it
// receives the logs of all nodes, with a line at the start of each step.
func play(t *testing.T, s sequence, patience time.Duration, nodeLog io.Writer) result {
	r := result{played: sequence{engine: s.engine, controls: s.controls, separate: s.separate}}
	began := time.Now()
	log := func(text string) {
		line := fmt.Sprintf("%5.1fs %s", time.Since(began).Seconds(), text)
		r.log = append(r.log, line)
		if nodeLog != nil {
			fmt.Fprintln(nodeLog, "===", line)
		}
	}

	r.failure = failureOf(t, func(t testing.TB) {
		c := startCluster(withNodeLog{t, nodeLog}, s, patience)
		defer c.stop()

		for i, step := range s.steps {
			op, args, ok := s.lookup(step)
			if !ok {
				t.Fatalf("unknown step %q", step)
			}

			c.model.now, c.model.step = i+1, step
			r.played.steps = append(r.played.steps, step)
			log(step)

			c.supervise()
			if err := op.play(c, args); err != nil {
				r.played.steps = r.played.steps[:len(r.played.steps)-1]
				r.log[len(r.log)-1] += fmt.Sprintf(" (skipped: %v)", err)
				continue
			}
			c.checkSafety(c.model.filter(isBearerToken))
		}

		log("(heal all faults)")
		c.must(c.settle(nil))
		log("(verify the audit log)")
		c.checkAudit()
		log("(done)")
	})
	return r
}
