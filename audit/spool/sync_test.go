package spool_test

import (
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/audit/spool"
)

// countingDisk counts the syncs of segments, and can block them.
type countingDisk struct {
	syncs atomic.Int64
	hold  chan struct{} // if set, each sync blocks until it can receive from this channel
}

type countedFile struct {
	*os.File
	disk *countingDisk
}

func (f countedFile) Sync() error {
	f.disk.syncs.Add(1)
	if f.disk.hold != nil {
		<-f.disk.hold
	}
	return f.File.Sync()
}

// These tests use a fake clock, which advances only while all goroutines are blocked.
func TestSpoolBatchesFsyncsButSyncsAwaitedRecordsPromptly(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]func(t *testing.T, s *spool.Spool, disk *countingDisk){
		"a record that nobody waits for: within 25 ms": func(t *testing.T, s *spool.Spool, disk *countingDisk) {
			before := disk.syncs.Load()
			for i := range 10 {
				if _, err := s.Append(decision(i)); err != nil {
					t.Fatal(err)
				}
			}

			synctest.Wait()
			if n := disk.syncs.Load() - before; n != 0 {
				t.Errorf("syncs immediately after Append = %d, want 0", n)
			}

			time.Sleep(25 * time.Millisecond)
			synctest.Wait()
			if n := disk.syncs.Load() - before; n != 1 || s.Depth() != 11 {
				t.Errorf("after 25 ms: %d syncs and %d records on disk, want 1 and 11", n, s.Depth())
			}
		},
		"one request after another: at once": func(t *testing.T, s *spool.Spool, disk *countingDisk) {
			before, start := disk.syncs.Load(), time.Now()
			for i := range 10 {
				appendDurably(t, s, decision(i))
			}
			if n, took := disk.syncs.Load()-before, time.Since(start); n != 10 || took != 0 {
				t.Errorf("10 sequential requests caused %d syncs in %s, want 10 without delay", n, took)
			}
		},
		"fewer requests than before: 1 ms later": func(t *testing.T, s *spool.Spool, disk *countingDisk) {
			var waiting sync.WaitGroup
			wait := func(i int) { waiting.Go(func() { appendDurably(t, s, decision(i)) }) }

			disk.hold = make(chan struct{})
			wait(0)
			synctest.Wait() // the first sync is now blocked, so the next three requests share the following one
			for i := range 3 {
				wait(1 + i)
			}
			synctest.Wait()
			close(disk.hold)
			waiting.Wait()

			for _, want := range []time.Duration{time.Millisecond, 0} {
				start := time.Now()
				appendDurably(t, s, decision(4))
				if took := time.Since(start); took != want {
					t.Errorf("one request took %s, want %s", took, want)
				}
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				cfg, disk := config(t.TempDir()), &countingDisk{}
				cfg.OpenFile = func(path string, flag int) (spool.File, error) {
					f, err := os.OpenFile(path, flag, 0o600)
					return countedFile{f, disk}, err
				}
				s, stop := startSpool(t, cfg)
				defer stop()
				time.Sleep(100 * time.Millisecond) // until all segments are prepared
				synctest.Wait()
				test(t, s, disk)
			})
		})
	}
}
