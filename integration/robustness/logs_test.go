package robustness_test

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// playAndKeepLogs plays a sequence. If the sequence fails, its logs are kept in a new directory under
// parent, because a replay often passes. The files are written during the run, so they also survive a
// panic. If parent is empty, no logs are kept.
func playAndKeepLogs(t *testing.T, s sequence, parent, name string) result {
	if parent == "" {
		return play(t, s, *patienceFlag, nil)
	}

	must.Do(t, os.MkdirAll(parent, 0o750))
	dir, err := os.MkdirTemp(parent, name+"-") // a replay must not replace the logs of the first run
	must.Do(t, err)
	must.Do(t, os.WriteFile(filepath.Join(dir, "sequence.txt"), fmt.Appendln(nil, s), 0o600))
	logs, err := os.Create(filepath.Join(dir, "nodes.log"))
	must.Do(t, err)

	r := play(t, s, *patienceFlag, logs)
	must.Do(t, logs.Close())
	if r.failure == "" {
		must.Do(t, os.RemoveAll(dir))
		return r
	}

	must.Do(t, os.WriteFile(filepath.Join(dir, "failure.txt"), fmt.Appendln(nil, r.report()), 0o600))
	r.logsDir = dir
	return r
}

// withNodeLog is a testing.TB that sends the nodes' logs to a writer. See the package comment of nodetest.
type withNodeLog struct {
	testing.TB
	to io.Writer
}

func (t withNodeLog) NodeLog() io.Writer { return t.to }

// logWatch is a node log that notes when a record matches a pattern.
type logWatch struct {
	pattern *regexp.Regexp
	seen    atomic.Bool
}

func (w *logWatch) Write(record []byte) (int, error) {
	if w.pattern.Match(record) {
		w.seen.Store(true)
	}
	return len(record), nil
}

func TestOnlyFailedRunsKeepLogs(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	parent := t.TempDir()
	valid := parseSequence(t, "raft 1; block ana")
	invalid := sequence{engine: "raft", controls: 1, steps: []string{"block ana", "misspelled"}}

	failed := playAndKeepLogs(t, invalid, parent, "42")
	passed := playAndKeepLogs(t, valid, parent, "42")

	kept, err := filepath.Glob(filepath.Join(parent, "*"))
	must.Do(t, err)
	if len(kept) != 1 || !strings.Contains(failed.report(), kept[0]) {
		t.Fatalf("kept log directories = %q, want only the directory of the failed run:\n%s\nsecond run:\n%s",
			kept, failed.report(), passed.report())
	}

	for file, wanted := range map[string][]string{
		"sequence.txt": {invalid.String()},
		"failure.txt":  {failed.failure, "block ana"},
		"nodes.log":    {"node=c1-1", "node=p1-1", "node=log-1", "block ana"},
	} {
		text, err := os.ReadFile(filepath.Join(kept[0], file))
		must.Do(t, err)
		for _, want := range wanted {
			if !strings.Contains(string(text), want) {
				t.Errorf("%s does not contain %q", file, want)
			}
		}
	}
}
