package bench_test

import (
	"errors"
	"fmt"
	"net/rpc"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hollow"
)

// meshCost is the resources that a largeMesh used during one measurement.
type meshCost struct {
	lasted   time.Duration
	cpu      cpuTimes
	idle     cpuTimes // the idle cost that was subtracted from cpu
	counted  bool     // whether some hollow node received every change, so that messages and bytes are known
	commits  float64
	messages float64 // most messages received by any hollow node
	bytes    float64 // most bytes received by any hollow node
	resets   int64   // full state transfers to hollow nodes, which happen when they fall behind or their scope changes
	asks     int64   // status checks that hollow nodes made or would have made; see hollow.Pool.LetAsk
	election bool    // whether the leader changed, which makes its CPU time unknown
}

// cpuTimes holds CPU times in seconds or, as a rate, in cores.
type cpuTimes struct {
	leader, controls float64 // controls is the sum over all control nodes, including the leader
	aggregator       float64
	proxy            float64 // the first real proxy
	hollow           float64 // sum over all hollow node processes
}

// plus returns c + factor × other.
func (c cpuTimes) plus(factor float64, other cpuTimes) cpuTimes {
	return cpuTimes{c.leader + factor*other.leader, c.controls + factor*other.controls,
		c.aggregator + factor*other.aggregator, c.proxy + factor*other.proxy, c.hollow + factor*other.hollow}
}

// all estimates the total over all processes.
func (c cpuTimes) all() float64 { return c.controls + c.aggregator + 3*c.proxy + c.hollow }

// cores returns the CPU time per second of the measurement.
func (c meshCost) cores() cpuTimes { return cpuTimes{}.plus(1/c.lasted.Seconds(), c.cpu) }

// each returns the mean cost of one of several events, minus what an idle mesh uses in the same time.
func (c meshCost) each(events int, idle meshCost) meshCost {
	n := float64(events)
	c.idle = cpuTimes{}.plus(c.lasted.Seconds()/n, idle.cores())
	c.cpu = cpuTimes{}.plus(1/n, c.cpu).plus(-1, c.idle)
	c.commits, c.messages, c.bytes = c.commits/n, c.messages/n, c.bytes/n
	return c
}

func (m *largeMesh) cpuTimes(leader *harness.MixedNode) cpuTimes {
	c := cpuTimes{leader: leader.CPU().Seconds(), aggregator: m.aggregator.CPU().Seconds(),
		proxy: m.proxies[0].CPU().Seconds()}
	for _, n := range m.controls {
		c.controls += n.CPU().Seconds()
	}
	for _, p := range m.pools {
		c.hollow += harness.ProcessCPU(m.T, p.pid).Seconds()
	}
	return c
}

// measure returns the mesh's cost while f runs. All real nodes must be running. name is used for the CPU
// profile files.
func (m *largeMesh) measure(name string, f func() error) (meshCost, error) {
	leader := m.leader()
	stopProfiles, err := m.startProfiles(name, leader)
	if err != nil {
		return meshCost{}, err
	}

	before, commits := m.hollowNodes(), m.commits()
	began, used := time.Now(), m.cpuTimes(leader)
	err = f()
	c := meshCost{lasted: time.Since(began), cpu: m.cpuTimes(leader).plus(-1, used)}
	c.commits = m.commits() - commits
	c.count(before, m.hollowNodes())

	if len(before) > 0 && !c.counted {
		err = errors.Join(err, fmt.Errorf("no hollow node has received each change: %s", c))
	}
	return c, errors.Join(err, stopProfiles())
}

// commits returns the number of commits that the control nodes have made since they started.
func (m *largeMesh) commits() (sum float64) {
	for _, n := range m.controls {
		sum += readCounter(m.T, scrape(m.T, n.Ops), "iapmesh_raft_commit_seconds_count")
	}
	return sum
}

// count fills in the message and byte counts from the hollow nodes that received every change.
func (c *meshCost) count(before, after []hollow.Status) {
	c.election = len(before) > 0 && newest(before).Revision.Term != newest(after).Revision.Term
	earlier := map[string]hollow.Status{}
	for _, s := range before {
		earlier[s.Name] = s
	}

	for _, s := range after {
		e, ran := earlier[s.Name]
		if !ran {
			continue
		}
		c.asks, c.resets = c.asks+s.Asks-e.Asks, c.resets+s.Resets-e.Resets
		if s.Resets == e.Resets {
			c.counted = true
			c.messages = max(c.messages, float64(s.Messages-e.Messages))
			c.bytes = max(c.bytes, float64(s.Bytes-e.Bytes))
		}
	}
}

// repeat measures an event several times. Each one reaches all nodes before the next one begins.
func (m *largeMesh) repeat(name string, times int, event func() error) (meshCost, error) {
	return m.measure(name, func() error {
		for range times {
			if err := errors.Join(event(), m.settle(0)); err != nil {
				return err
			}
		}
		return m.settle(m.quietPeriod)
	})
}

// idle measures the mesh while only user traffic is running.
func (m *largeMesh) idle(name string, lasts time.Duration) (meshCost, error) {
	return m.measure(name, func() error {
		<-time.After(lasts)
		return nil
	})
}

// startProfiles starts CPU profiles on the leader, the aggregator and one pool, if profiles were requested.
func (m *largeMesh) startProfiles(name string, leader *harness.MixedNode) (stop func() error, err error) {
	var started []*rpc.Client
	stop = func() error {
		var errs []error
		for _, c := range started {
			errs = append(errs, c.Call("Profiler.Stop", Nothing(false), new(Nothing)), c.Close())
		}
		return errors.Join(errs...)
	}

	if m.profiles == "" {
		return stop, nil
	}

	for who, host := range map[string]string{"leader": leader.Host(), "aggregator": m.aggregator.Host(),
		"hollow": poolHost(0)} {
		c, err := rpc.Dial("tcp", host+childPort)
		if err == nil {
			started = append(started, c)
			file := filepath.Join(m.profiles, fmt.Sprintf("%s-%s.pprof", name, who))
			err = c.Call("Profiler.Start", file, new(Nothing))
		}
		if err != nil {
			return nil, errors.Join(err, stop())
		}
	}
	return stop, nil
}

func (c meshCost) String() string {
	text := fmt.Sprintf("CPU time in ms: leader %.0f, all control nodes %.0f, aggregator %.0f, a real proxy %.0f, "+
		"hollow nodes %.0f", 1000*c.cpu.leader, 1000*c.cpu.controls, 1000*c.cpu.aggregator, 1000*c.cpu.proxy,
		1000*c.cpu.hollow)
	if c.idle.controls > 0 {
		text += fmt.Sprintf("; subtracted as idle: leader %.0f, all control nodes %.0f", 1000*c.idle.leader,
			1000*c.idle.controls)
	}
	if c.counted {
		text = fmt.Sprintf("%.5g commits, at most %.5g messages and %.1f KB to a proxy; %s", c.commits, c.messages,
			c.bytes/1000, text)
	}
	if c.resets > 0 {
		text += fmt.Sprintf("; the whole state was sent %d times", c.resets)
	}
	if c.asks > 0 {
		text += fmt.Sprintf("; real nodes that waited so long would have opened %d more connections", c.asks)
	}
	if c.election {
		text += "; NOT VALID: the leader has changed"
	}
	return text
}
