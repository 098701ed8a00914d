// Package nodelog_test checks what the nodes of a mesh log: the main events, no warnings during normal
// operation, and warnings about failures that persist.
package nodelog_test

import (
	"io"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestMain(m *testing.M) {
	tier.SetMeshDefaults()
	m.Run()
}

// meshLog is a testing.TB that collects the log of a mesh's nodes. See the package comment of nodetest.
type meshLog struct {
	*testing.T

	mu    sync.Mutex
	lines []string // guarded by mu
}

func (l *meshLog) NodeLog() io.Writer { return l }

func (l *meshLog) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines, strings.TrimSpace(string(line))+" ")
	return len(line), nil
}

func (l *meshLog) all() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clip(l.lines)
}

// has reports whether a line has all the fields, such as "level=WARN". It skips the lines before index from.
func (l *meshLog) has(from int, fields ...string) bool {
	return slices.ContainsFunc(l.all()[from:], func(line string) bool {
		return !slices.ContainsFunc(fields, func(f string) bool { return !strings.Contains(line, " "+f+" ") })
	})
}

// await waits until has returns true.
func (l *meshLog) await(from int, fields ...string) {
	l.Helper()
	waittest.Eventually(l, "a node logs "+strings.Join(fields, " "), func() bool {
		next := len(l.all())
		found := l.has(from, fields...)
		from = next
		return found
	})
}

// wantNoWarnings fails the test for each logged warning or error. On an overloaded machine, a restart can
// really take longer than retrylog.Grace. A warning is therefore accepted if the node first logged the same
// message at a lower level at least that long before.
func (l *meshLog) wantNoWarnings() {
	l.Helper()
	fields := regexp.MustCompile(`^time=(\S+) level=(\S+) (msg=.*? node=\S+)`)
	firstRetry := map[string]time.Time{} // by message and node

	for _, line := range l.all() {
		m := fields.FindStringSubmatch(line)
		if m == nil {
			if strings.Contains(line, " level=WARN ") || strings.Contains(line, " level=ERROR ") {
				l.Errorf("unexpected warning or error in the log: %s", line)
			}
			continue
		}

		at, level, subject := must.Get(time.Parse(time.RFC3339Nano, m[1])), m[2], m[3]
		first, retried := firstRetry[subject]
		switch {
		case level == "DEBUG" || level == "INFO":
			if !retried {
				firstRetry[subject] = at
			}
		case retried && at.Sub(first) > retrylog.Grace-time.Second:
			l.Logf("a failure persisted, because this machine is slow: %s", line)
		default:
			l.Errorf("unexpected warning or error in the log: %s", line)
		}
	}
}
