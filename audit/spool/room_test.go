package spool_test

import (
	"bytes"
	"errors"
	"os"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// fill appends records until the spool refuses one, and returns that error. All appended records are
// durable when it returns.
func fill(t *testing.T, s *spool.Spool, r func(int) *audit.Record) error {
	t.Helper()
	var last *spool.Ticket
	for i := range 100_000 {
		ticket, err := s.Append(r(i))
		if err == nil {
			last = &ticket
			continue
		}
		if s.Bytes() < 2*segmentBytes { // the spool is not full; its next segment is just not ready yet
			waittest.Eventually(t, "the second segment is allocated",
				func() bool { return s.Bytes() >= 2*segmentBytes })
			continue
		}
		if s.Healthy() == nil { // the next segment has become ready in the meantime
			continue
		}

		if last != nil {
			if err := last.Wait(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		return err
	}
	t.Fatal("the spool accepted 100,000 records, want it to fill up")
	return nil
}

func TestFullSpoolReservesSpaceForDenialsAndGaps(t *testing.T) {
	t.Parallel()
	cfg := config(t.TempDir())
	cfg.MaxBytes = 2 * segmentBytes
	s, _ := startSpool(t, cfg)

	if err := fill(t, s, decision); !fault.Is(err, fault.Exhausted) {
		t.Fatalf("Append to a full spool: got error %v, want Exhausted", err)
	}
	if err := s.Healthy(); !fault.Is(err, fault.Exhausted) {
		t.Errorf("Healthy on a full spool: got error %v, want Exhausted", err)
	}

	appendDurably(t, s, denial(1))
	s.Gap("billing", "spool full")
	s.Gap("billing", "spool full")
	waittest.Eventually(t, "both gaps are recorded", func() bool { // in one record, or in two if a second boundary fell between them
		var count uint64
		for _, r := range readUntilProved(t, s, nil, s.RunName(), s.Depth())[s.RunName()].records {
			if r.Kind == audit.KindGap && r.Gap.Route == "billing" && r.Gap.Reason == "spool full" {
				count += r.Gap.Count
			}
		}
		return count == 2
	})

	// A flood of denials is refused before it uses up the space reserved for gap records.
	if err := fill(t, s, denial); !fault.Is(err, fault.Exhausted) {
		t.Fatalf("flood of denials: got error %v, want Exhausted", err)
	}
	before := s.Depth()
	s.Gap("billing", "spool full")
	waittest.Eventually(t, "another gap record is written", func() bool { return s.Depth() == before+1 })
}

func TestSpoolReusesSpaceOfAcknowledgedRecords(t *testing.T) {
	t.Parallel()
	cfg := config(t.TempDir())
	cfg.MaxBytes = 2 * segmentBytes
	s, stop := startSpool(t, cfg)

	var acknowledged uint64
	for round := range 4 {
		if err := fill(t, s, decision); !fault.Is(err, fault.Exhausted) {
			t.Fatalf("round %d: filling the spool: got error %v, want Exhausted", round, err)
		}

		tr := readUntilProved(t, s, nil, s.RunName(), acknowledged+s.Depth())[s.RunName()]
		acknowledged = tr.proved
		run, _ := audit.ParseRun(s.RunName())
		if err := s.Acknowledge(run, tr.proved, audit.Hash{1}, nil); !fault.Is(err, fault.Conflict) {
			t.Fatalf("Acknowledge with the wrong root: got error %v, want Conflict", err)
		}
		if err := s.Acknowledge(run, tr.proved+1, tr.root, nil); !fault.Is(err, fault.Invalid) {
			t.Fatalf("Acknowledge of more records than were shipped: got error %v, want Invalid", err)
		}

		if err := s.Acknowledge(run, tr.proved, tr.root, nil); err != nil {
			t.Fatal(err)
		}
		if d := s.Depth(); d != 0 {
			t.Fatalf("depth after the acknowledgement = %d, want 0", d)
		}
		waittest.Eventually(t, "the spool has free space again", func() bool { return s.Healthy() == nil })
	}

	stop()
	s, _ = startSpool(t, cfg)
	if d := s.Depth(); d > 1 { // allows for the first record of the new run
		t.Errorf("depth after a restart = %d, want at most 1: the acknowledgement must persist", d)
	}
}

// badDisk is a fake disk that fails writes or syncs on demand.
type badDisk struct {
	noSpace, badSync atomic.Bool
	fatal            []byte // if set, writing these bytes makes later syncs fail
}

type badFile struct {
	spool.File
	disk *badDisk
}

func (d *badDisk) open(path string, flag int) (spool.File, error) {
	f, err := os.OpenFile(path, flag, 0o600)
	return badFile{f, d}, err
}

func (f badFile) WriteAt(b []byte, at int64) (int, error) {
	if f.disk.noSpace.Load() && at+int64(len(b)) >= segmentBytes {
		return 0, syscall.ENOSPC
	}
	if len(f.disk.fatal) > 0 && bytes.Contains(b, f.disk.fatal) {
		f.disk.badSync.Store(true)
	}
	return f.File.WriteAt(b, at)
}

func (f badFile) Sync() error {
	if f.disk.badSync.Load() {
		return syscall.EIO
	}
	return f.File.Sync()
}

func TestFailedSyncMakesSpoolUnavailableUntilRestart(t *testing.T) {
	t.Parallel()
	disk := badDisk{fatal: []byte("/invoice/2")} // fail only at this record, or a checkpoint's sync could hit the error first
	cfg := config(t.TempDir())
	cfg.OpenFile = disk.open
	s, stop := startSpool(t, cfg)

	kept := appendDurably(t, s, decision(1))
	ticket, err := s.Append(decision(2))
	if err != nil {
		t.Fatal(err)
	}
	if err := ticket.Wait(t.Context()); !fault.Is(err, fault.Unavailable) || !errors.Is(err, syscall.EIO) {
		t.Fatalf("Wait after a failed sync: got error %v, want Unavailable wrapping EIO", err)
	}

	disk.badSync.Store(false) // the spool must not trust the disk even though it works again
	if _, err := s.Append(decision(3)); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Append after a failed sync: got error %v, want Unavailable", err)
	}
	if err := s.Healthy(); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Healthy after a failed sync: got error %v, want Unavailable", err)
	}

	stop()
	s, _ = startSpool(t, cfg)
	if s.RunName() == kept.Run {
		t.Error("the spool continued the same run after a failed sync, want a new run")
	}
	if tr := readUntilProved(t, s, nil, s.RunName(), 1)[kept.Run]; tr.proved < kept.Seq+1 {
		t.Errorf("the old run is proved up to %d, want it to include the durable record %d", tr.proved, kept.Seq)
	}
}

func TestSpoolRefusesOnFullDiskAndRecovers(t *testing.T) {
	t.Parallel()
	var disk badDisk
	cfg := config(t.TempDir())
	cfg.OpenFile = disk.open
	s, _ := startSpool(t, cfg)
	waittest.Eventually(t, "the next segment is preallocated", func() bool { return s.Bytes() >= 2*segmentBytes })

	disk.noSpace.Store(true)
	// A segment whose space was already allocated may still become ready, so fill the spool repeatedly.
	waittest.Eventually(t, "Healthy reports ENOSPC", func() bool {
		if err := fill(t, s, decision); !fault.Is(err, fault.Exhausted) {
			t.Fatalf("Append on a full disk: got error %v, want Exhausted", err)
		}
		return errors.Is(s.Healthy(), syscall.ENOSPC)
	})

	appendDurably(t, s, denial(1))
	disk.noSpace.Store(false)
	waittest.Eventually(t, "the spool has free space again", func() bool { return s.Healthy() == nil })
	appendDurably(t, s, decision(1))
}

func TestFullSpoolReservesSpaceForLeaderRecords(t *testing.T) {
	t.Parallel()
	for name, fullDisk := range map[string]bool{"at the spool's limit": false, "on a full disk": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var disk badDisk
			cfg := config(t.TempDir())
			cfg.OpenFile = disk.open
			if !fullDisk {
				cfg.MaxBytes = 2 * segmentBytes
			}
			s, _ := startSpool(t, cfg)
			waittest.Eventually(t, "the next segment is preallocated",
				func() bool { return s.Bytes() >= 2*segmentBytes })

			disk.noSpace.Store(fullDisk)
			waittest.Eventually(t, "the last segment is full", func() bool {
				_ = fill(t, s, decision)
				return !fullDisk || errors.Is(s.Healthy(), syscall.ENOSPC)
			})

			recordOf := func(kind audit.Kind, by, name, value string) func(int) *audit.Record {
				return func(int) *audit.Record {
					return &audit.Record{Kind: kind, Actor: audit.Actor{Subject: by}, Detail: map[string]string{name: value}}
				}
			}
			for _, flood := range []func(int) *audit.Record{denial, recordOf(audit.KindJoin, "key/k", "decision", "refused"),
				recordOf(audit.KindRevocation, "node/px", "action", "revoke.session")} {
				_ = fill(t, s, flood)
			}

			save := recordOf(audit.KindAdmin, "admin/ana", "action", "snapshot.save")
			for i := range 20 {
				if err := s.Admits(*save(i)); err != nil {
					t.Fatalf("Admits refused admin record %d, want it to fit in the reserve: %v", i, err)
				}
				appendDurably(t, s, save(i))
			}

			_ = fill(t, s, save)
			// Use a longer record here, because the length of a record varies with its timestamp.
			if err := s.Admits(*recordOf(audit.KindAdmin, "admin/ana", "action", "snapshot.save, and more")(0)); !fault.Is(err, fault.Exhausted) {
				t.Errorf("Admits after the reserve is used up: got error %v, want Exhausted", err)
			}

			before := s.Depth()
			s.Gap("", "full")
			<-s.Hasten()
			if s.Depth() != before+1 {
				t.Error("no gap record was written, want the leader's records to leave space for it")
			}
		})
	}
}
