package bench_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const (
	warmUp       = 400 * time.Millisecond // duration of the load before the first turn
	betweenTurns = 20 * time.Millisecond  // pause for requests that are still in flight
	turnSettles  = 40 * time.Millisecond  // a turn starts with a burst of requests, whose latency is excluded
)

// peerLoad sends requests to one peer, but only during run.
type peerLoad struct {
	run func(time.Duration)
	end func() []answered // stops the load and returns its responses, all of which had status 200
}

// answered records when a response was complete, and how long it took.
type answered struct {
	at   time.Time
	took time.Duration
}

// measured holds the measurements of one peer under one kind of load.
type measured struct {
	*peer
	load    peerLoad
	turns   []turn
	latency []float64 // in ms, sorted

	before, after []float64 // nodeCounters, read before the first turn and after the last
}

type turn struct {
	from, to          time.Time
	cpu, requests, kB float64
}

// takeTurns gives each peer one turn in each round. The order is random, so that no peer always follows the
// same other peer. A turn's CPU time is read one turn later, so it includes work that a peer does after its
// responses.
func takeTurns(t *testing.T, all []*measured, rounds int, length time.Duration) {
	t.Helper()
	for _, m := range all {
		m.before = m.readCounters(t)
	}

	var last *measured
	closeLast := func() {
		if last != nil {
			last.turns[len(last.turns)-1].cpu += last.sum(t, processCPUSeconds)
			last = nil
		}
	}

	for range rounds {
		for _, i := range rand.Perm(len(all)) {
			m := all[i]
			if m == last {
				closeLast()
			}
			this := turn{cpu: -m.sum(t, processCPUSeconds), from: time.Now()}
			m.load.run(length)
			this.to, this.kB = time.Now(), m.sum(t, processMemory)
			<-time.After(betweenTurns)
			closeLast()
			m.turns, last = append(m.turns, this), m
		}
	}

	<-time.After(min(length, time.Second))
	closeLast()
	for _, m := range all {
		m.after = m.readCounters(t)
		m.count(t)
	}
}

// count stops the load, and assigns each response to its turn.
func (m *measured) count(t *testing.T) {
	t.Helper()
	for _, a := range m.load.end() {
		next, _ := slices.BinarySearchFunc(m.turns, a.at, func(u turn, at time.Time) int {
			return u.from.Compare(at)
		})
		if next == 0 {
			continue // this response belongs to the warm-up
		}
		u := &m.turns[next-1]
		u.requests++
		if a.at.Add(-a.took).After(u.from) && a.at.After(u.from.Add(turnSettles)) && a.at.Before(u.to) {
			m.latency = append(m.latency, a.took.Seconds()*1e3)
		}
	}

	if len(m.latency) == 0 {
		t.Fatalf("%s completed no requests within its turns", m.name)
	}
	slices.Sort(m.latency)
}

func (m *measured) mean(figure func(turn) float64) float64 {
	var sum float64
	for _, u := range m.turns {
		sum += figure(u)
	}
	return sum / float64(len(m.turns))
}

func (m *measured) requests() float64 { return m.mean(func(u turn) float64 { return u.requests }) }

// cpu returns the mean CPU seconds per request. A median of the turns would leave out the garbage
// collector, which runs in only a few of them.
func (m *measured) cpu() float64 { return m.mean(func(u turn) float64 { return u.cpu }) / m.requests() }

func (m *measured) rate() float64 {
	return m.requests() / m.mean(func(u turn) float64 { return u.to.Sub(u.from).Seconds() })
}

func (m *measured) memory() float64 { return m.mean(func(u turn) float64 { return u.kB }) / 1024 }

func (m *measured) percentile(p int) float64 { return m.latency[len(m.latency)*p/100] }

// cpuComparedWith formats the ratio of the CPU times, with its standard error over the rounds.
func (m *measured) cpuComparedWith(other *measured) string {
	ratio, n := m.cpu()/other.cpu(), float64(len(m.turns))
	if m == other || n < 2 {
		return fmt.Sprintf("%.3f", ratio)
	}

	deviation := func(of *measured, i int) float64 {
		return (of.turns[i].cpu/of.cpu() - of.turns[i].requests) / of.requests()
	}
	var squares float64
	for i := range m.turns {
		d := deviation(m, i) - deviation(other, i)
		squares += d * d
	}
	return fmt.Sprintf("%.3f ±%.3f", ratio, ratio*math.Sqrt(squares/n/(n-1)))
}

// h2load starts the h2load program; the last argument is the URL path. The process is paused between its
// turns, so that it keeps its connections.
func (p *peer) h2load(t *testing.T, args ...string) peerLoad {
	t.Helper()
	log := filepath.Join(t.TempDir(), "log")
	path := len(args) - 1
	cmd := exec.Command("h2load", append(slices.Clone(args[:path]), "--duration=24h", "--log-file="+log,
		"--header=cookie: "+p.cookie, "--connect-to="+p.address, "https://"+p.host+args[path])...)
	out := &harness.Output{}
	cmd.Stdout, cmd.Stderr = out, out
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	kill := sync.OnceFunc(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait() // the error only reports the kill signal
		if cmd.ProcessState.Exited() {
			t.Errorf("%s: h2load exited early: %s", p.name, out)
		}
	})
	t.Cleanup(kill)

	send := func(s syscall.Signal) {
		if err := cmd.Process.Signal(s); err != nil {
			t.Fatalf("%s: signal h2load: %v: %s", p.name, err, out)
		}
	}
	run := func(d time.Duration) {
		send(syscall.SIGCONT)
		<-time.After(d)
		send(syscall.SIGSTOP)
	}

	return peerLoad{run: run, end: func() []answered {
		kill()
		text, err := os.ReadFile(log)
		if err != nil {
			t.Fatal(err)
		}
		var all []answered
		for line := range strings.Lines(string(text)) {
			var start, status, took int64
			if _, err := fmt.Sscan(line, &start, &status, &took); err != nil || status != http.StatusOK {
				t.Fatalf("%s: h2load logged %q (parse error %v), want status 200", p.name, line, err)
			}
			all = append(all, answered{time.UnixMicro(start + took), time.Duration(took) * time.Microsecond})
		}
		return all
	}}
}

// connects returns a load that opens a new connection for each request.
func (p *peer) connects(t *testing.T) peerLoad {
	t.Helper()
	var mu sync.Mutex
	var all []answered
	run := func(d time.Duration) {
		var wg sync.WaitGroup
		end := time.Now().Add(d)
		for range 8 {
			wg.Go(func() {
				for start := time.Now(); start.Before(end); start = time.Now() {
					c, err := p.dial(t)
					if err == nil {
						err = c.asks("/bench/64")
						c.Close()
					}
					if err != nil {
						t.Errorf("request through %s on a new connection: %v", p.name, err)
						return
					}
					mu.Lock()
					all = append(all, answered{time.Now(), time.Since(start)})
					mu.Unlock()
				}
			})
		}
		wg.Wait()
	}
	return peerLoad{run: run, end: func() []answered { return all }}
}
