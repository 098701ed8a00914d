package livenesslog_test

import (
	"bytes"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/leader/livenesslog"
)

// leader updates a Log once per simulated second.
type leader struct {
	t     *testing.T
	log   *livenesslog.Log
	out   bytes.Buffer
	now   time.Time
	nodes []livenesslog.Node
}

func newLeader(t *testing.T, nodes int) *leader {
	l := &leader{t: t, now: time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)}
	withoutTime := func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.Attr{}
		}
		return a
	}
	l.log = livenesslog.New(slog.New(slog.NewTextHandler(&l.out, &slog.HandlerOptions{ReplaceAttr: withoutTime})))

	for i := range nodes {
		name := fmt.Sprint("px-", i)
		l.nodes = append(l.nodes,
			livenesslog.Node{Node: &keyring.Node{ID: name, Name: name, Region: "tokyo"}, Live: true})
	}
	return l
}

// run lets time pass, and returns the new log lines.
func (l *leader) run(d time.Duration) []string {
	for end := l.now.Add(d); l.now.Before(end); l.now = l.now.Add(time.Second) {
		l.log.Observe(l.t.Context(), l.now, l.nodes)
	}

	defer l.out.Reset()
	return slices.Collect(strings.Lines(l.out.String()))
}

// wantAfter lets d pass and checks that exactly the line want was logged, or nothing if want is empty.
func (l *leader) wantAfter(d time.Duration, want string) {
	l.t.Helper()
	if want != "" {
		want += " peer=px-0 peer_region=tokyo\n"
	}
	if got := strings.Join(l.run(d), ""); got != want {
		l.t.Errorf("log = %q, want %q", got, want)
	}
}

const (
	lost     = `level=WARN msg="node lost"`
	stopped  = `level=INFO msg="node stopped"`
	returned = `level=INFO msg="node returned"`
)

func TestNodeLossAndReturnAreLoggedOnce(t *testing.T) {
	t.Parallel()
	l := newLeader(t, 2)
	l.wantAfter(time.Minute, "")

	l.nodes[0].Live = false
	l.wantAfter(time.Second, lost)
	l.wantAfter(time.Hour, "")

	l.nodes[0].Live = true
	l.wantAfter(time.Second, returned)
}

func TestCleanStopWarnsOnlyIfNodeStaysDown(t *testing.T) {
	t.Parallel()
	for leaving, want := range map[bool]string{false: lost, true: ""} {
		l := newLeader(t, 1)
		l.nodes[0].ShutDown, l.nodes[0].Leaving = true, leaving
		l.wantAfter(15*time.Second, stopped)

		l.nodes[0].Live = false
		l.wantAfter(4*time.Minute, "")
		l.wantAfter(time.Hour, want)

		l.nodes[0].Live, l.nodes[0].ShutDown = true, false
		l.wantAfter(time.Second, returned)
	}
}

func TestNodesGetGracePeriodBeforeBeingLoggedAsLost(t *testing.T) {
	t.Parallel()
	l := newLeader(t, 1)
	l.nodes[0].Live = false
	l.wantAfter(10*time.Second, "") // grace period after the election

	l.now = l.now.Add(time.Hour)
	l.wantAfter(10*time.Second, "") // grace period after the leader's machine was suspended
	l.wantAfter(10*time.Second, lost)
}

func TestMassOutageIsSummarized(t *testing.T) {
	t.Parallel()
	l := newLeader(t, 2000)
	l.run(time.Minute)

	var lines []string
	for batch := range slices.Chunk(l.nodes, 400) { // the nodes' last reports are spread over five seconds
		for i := range batch {
			batch[i].Live = false
		}
		lines = append(lines, l.run(time.Second)...)
	}
	lines = append(lines, l.run(time.Minute)...)

	if len(lines) != 11 || !strings.Contains(lines[10], `msg="more nodes lost" count=1990`) ||
		!strings.Contains(lines[10], "peer_regions=tokyo") {
		t.Errorf("log = %q, want 10 lines and a summary of 1990 nodes", lines)
	}
}
