package rehearsal_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/checks/rehearsal"
)

const round, day = 15 * time.Second, 24 * time.Hour

// dependency is a fake external dependency, together with the Trial that checks it periodically.
type dependency struct {
	*rehearsal.Trial

	mu       sync.Mutex
	inputs   string
	problem  string
	err      error
	attempts []time.Time
}

func startTrial(t *testing.T, fleet int, passedAtStart bool) *dependency {
	t.Helper()
	d := &dependency{inputs: "first"}
	d.Trial = rehearsal.NewTrial(rehearsal.Config{Prepare: d.prepare, FleetSize: func() int { return fleet },
		Round: round, Now: time.Now, PassedAtStart: passedAtStart})
	go d.Run(t.Context())
	return d
}

func (d *dependency) prepare(context.Context) rehearsal.Plan {
	d.mu.Lock()
	defer d.mu.Unlock()

	return rehearsal.Plan{Inputs: d.inputs, Problem: d.problem, Attempt: func(context.Context) error {
		d.mu.Lock()
		defer d.mu.Unlock()

		d.attempts = append(d.attempts, time.Now())
		return d.err
	}}
}

// after applies change and lets time pass. It returns the current warning text and the number of attempts
// made in that time.
func (d *dependency) after(pass time.Duration, change func()) (warning string, attempts int) {
	synctest.Wait()
	d.mu.Lock()
	d.attempts = nil
	change()
	d.mu.Unlock()

	time.Sleep(pass)
	synctest.Wait()

	d.mu.Lock()
	defer d.mu.Unlock()
	return d.Warning().GetText(), len(d.attempts)
}

func TestTrialRunsDailyAndRetriesFailuresWithBackoff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d, nothing := startTrial(t, 3, true), func() {}
		refuse := func() { d.err = errors.New("refused") }

		for _, step := range []struct {
			name        string
			change      func()
			pass        time.Duration
			warning     string
			least, most int // bounds on the number of attempts
		}{
			{"the start has proved it", nothing, day/2 - round, "", 0, 0},
			{"daily", nothing, 10 * day, "", 10, 20},
			{"on request", func() { d.Request() }, 0, "", 1, 1},
			{"one failure", func() { refuse(); d.Suspect() }, round, "", 1, 1},
			{"two failures", nothing, round, "refused", 1, 1},
			{"retries slow down", nothing, time.Hour, "refused", 6, 18},
			{"inconclusive", func() { d.err = rehearsal.ErrInconclusive }, time.Hour, "refused", 5, 12},
			{"repaired", func() { d.err = nil }, 10*time.Minute + round, "", 1, 1},
			{"a failure on request", func() { refuse(); d.Request() }, 0, "refused", 1, 1},
			{"new inputs", func() { d.inputs, d.err = "second", nil }, round, "", 0, 0},
			{"new inputs are tried soon", nothing, round, "", 1, 1},
			{"a local problem for one round", func() { d.problem = "retired" }, round, "", 0, 0},
			{"a local problem for two rounds", nothing, round, "retired", 0, 0},
			{"the local problem is gone", func() { d.problem = "" }, round, "", 0, 0},
		} {
			warning, attempts := d.after(step.pass, step.change)
			if warning != step.warning || attempts < step.least || attempts > step.most {
				t.Errorf("%s: warning %q after %d attempts, want %q after %d to %d",
					step.name, warning, attempts, step.warning, step.least, step.most)
			}
		}
	})
}

func TestTrialAttemptsAreStaggeredAcrossLargeFleet(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		// On average, 32 nodes make an attempt in one round. The chance of more than 100 is below one in 10^18.
		const size, mostAtOnce = 1000, 100
		var fleet []*dependency
		for range size {
			fleet = append(fleet, startTrial(t, size, false))
		}

		for _, occasion := range []string{"a simultaneous start", "doctor"} {
			time.Sleep(10 * time.Minute)
			synctest.Wait()

			perRound := map[int64]int{}
			for _, d := range fleet {
				d.mu.Lock()
				attempts := slices.Clone(d.attempts)
				d.attempts = nil
				d.mu.Unlock()

				if len(attempts) != 1 {
					t.Fatalf("after %s, a node made %d attempts, want 1", occasion, len(attempts))
				}
				perRound[attempts[0].Truncate(round).Unix()]++
				d.Request()
			}

			for _, attempts := range perRound {
				if attempts > mostAtOnce {
					t.Errorf("after %s, %d of %d nodes made an attempt in one round, want at most 100", occasion, attempts, size)
				}
			}
		}
	})
}
