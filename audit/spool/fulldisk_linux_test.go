package spool_test

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// smallDisk mounts a small file system, and returns the configuration of a two-segment spool on it. Calling
// fillUp lets another file take all free space.
func smallDisk(t *testing.T) (cfg spool.Config, fillUp func()) {
	t.Helper()
	dir := t.TempDir()
	if err := syscall.Mount("none", dir, "tmpfs", 0, "size=3m"); err != nil {
		t.Skipf("mounting a file system requires root: %v", err)
	}
	t.Cleanup(func() { must.Do(t, syscall.Unmount(dir, syscall.MNT_DETACH)) })

	other, err := os.Create(filepath.Join(dir, "other"))
	must.Do(t, err)
	t.Cleanup(func() { other.Close() })

	cfg = config(filepath.Join(dir, "spool"))
	cfg.MaxBytes = 2 * segmentBytes
	return cfg, func() {
		if _, err := other.Write(make([]byte, 3<<20)); !errors.Is(err, syscall.ENOSPC) {
			t.Fatalf("filling the disk: got error %v, want ENOSPC", err)
		}
	}
}

func TestSpoolKeepsWorkingAcrossRestartsOnFullDisk(t *testing.T) {
	t.Parallel()
	for name, segments := range map[string]int64{"two segments": 2, "four segments": 4} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			checkRestartsOnFullDisk(t, segments)
		})
	}
}

func checkRestartsOnFullDisk(t *testing.T, segments int64) {
	t.Helper()
	cfg, fillUp := smallDisk(t)
	cfg.MaxBytes = segments * segmentBytes
	var aggregator receiver
	s, stop := startSpool(t, cfg)
	aggregator.drain(t, s)
	waittest.Eventually(t, "the next segment is preallocated", func() bool { return s.Bytes() == cfg.MaxBytes })

	appended := 0
	for range 3 {
		for range 12 {
			fillUp()
			appended += appendBatch(t, s)
			aggregator.drain(t, s)
		}

		stop()
		if unsent, err := spool.ReadDepth(cfg.Dir); err != nil || unsent != 0 {
			t.Fatalf("ReadDepth of the stopped spool = %d, %v; want no unsent records", unsent, err)
		}

		var err error
		s, err = spool.Open(cfg)
		must.Do(t, err)
		fillUp() // takes any space that Open has freed
		stop = runSpool(t, s)
		aggregator.drain(t, s)
	}

	if aggregator.decisions != appended {
		t.Errorf("the aggregator has %d records, want %d", aggregator.decisions, appended)
	}
}

func TestSpoolOpensOnFullDiskWithUnsentRecordsInEverySegment(t *testing.T) {
	t.Parallel()
	cfg, fillUp := smallDisk(t)
	s, stop := startSpool(t, cfg)
	waittest.Eventually(t, "the next segment is preallocated", func() bool { return s.Bytes() == cfg.MaxBytes })

	fillUp()
	appended := 0
	for s.Fullness() < 0.55 {
		appended += appendBatch(t, s)
	}
	stop()

	var aggregator receiver
	s, _ = startSpool(t, cfg)
	for range 12 {
		aggregator.drain(t, s)
		appended += appendBatch(t, s)
	}

	aggregator.drain(t, s)
	if aggregator.decisions != appended {
		t.Errorf("the aggregator has %d records, want %d", aggregator.decisions, appended)
	}
}
