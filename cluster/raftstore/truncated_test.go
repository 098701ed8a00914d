package raftstore_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestOpenReportsTruncatedLogMetadata(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.TrailingLogs = 4 })
	original, _ := populateAndStop(t, g, "k")
	cfg := crashCopy(t, &member{cfg: original})

	// The first two pages of a bbolt file hold its size, and at least two more pages follow.
	must.Do(t, os.Truncate(filepath.Join(cfg.Dir, "wal", "wal-meta.db"), int64(3*os.Getpagesize())))

	_, err := g.tryStart(cfg, "")
	if err == nil || !strings.Contains(err.Error(), "wal-meta.db is damaged: the file is truncated") {
		t.Errorf("Open returned %v, want an error that names the truncated file", err)
	}
}
