package collect_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// eachDamage runs test for every combination of a kind of damage and a kind of record file.
func eachDamage(t *testing.T, test func(t *testing.T, packs bool, damage func(*scrubFixture))) {
	t.Helper()
	for kind, file := range map[string]func(*scrubFixture) string{
		"pack":           func(a *scrubFixture) string { return a.files(a.t, ".parquet")[0] },
		"closed segment": func(a *scrubFixture) string { return a.segmentOf("100") },
		"open segment":   func(a *scrubFixture) string { return a.segmentOf("229") },
	} {
		for name, damage := range fileDamages() {
			t.Run(kind+", "+name, func(t *testing.T) {
				t.Parallel()
				test(t, kind == "pack", func(a *scrubFixture) { a.requireNoError(damage(file(a))) })
			})
		}
	}
}

func TestScrubRepairsEachKindOfDamageFromCopy(t *testing.T) {
	t.Parallel()
	eachDamage(t, func(t *testing.T, packs bool, damage func(*scrubFixture)) {
		a, _ := aggregatorPair(t, packs)
		damage(a)

		a.tick(ticksPerPass)
		if found, repaired := a.metric("damaged_files_total"), a.metric("repaired_files_total"); found != 1 ||
			repaired != 1 {
			t.Errorf("damaged files = %v, repaired files = %v; want 1 each", found, repaired)
		}

		a.restart(nil)
		a.checkIntact()
		if sent, err := a.exportAll(); err != nil || !slices.Equal(sent, numbers(0, scrubRecords)) {
			t.Errorf("export after the repair: paths %v, error %v; want all records", sent, err)
		}
	})
}

func TestScrubRepairsDamageThatOccurredWhileStopped(t *testing.T) {
	t.Parallel()
	eachDamage(t, func(t *testing.T, packs bool, damage func(*scrubFixture)) {
		a, _ := aggregatorPair(t, packs)
		a.restart(func() { damage(a) })
		a.tick(ticksPerPass)
		a.copier.Compare(t.Context())
		a.restart(nil)
		a.checkIntact()
	})
}

func TestUnrepairableDamageWarnsUntilLossIsAccepted(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	eachDamage(t, func(t *testing.T, packs bool, damage func(*scrubFixture)) {
		a := singleAggregator(t, packs)
		damage(a)
		a.tick(ticksPerPass)
		if a.metric("repaired_files_total") == 1 { // only an edge or a checkpoint was damaged, and no record was lost
			a.restart(nil)
			a.checkIntact()
			return
		}

		a.requireWarning("is damaged: no other aggregator has a copy")
		if _, err := a.exportAll(); err == nil {
			t.Error("export skipped the damaged records, want an error")
		}

		a.restart(nil)
		a.requireWarning("is damaged")
		a.tick(ticksPerTwoLossChecks)
		a.requireWarning("is damaged: no other aggregator has a copy")

		a.acceptLoss()
		a.tick(1)
		a.requireWarning("")
		a.tick(ticksBetweenPasses + ticksPerPass)
		a.requireWarning("")

		a.restart(nil)
		a.archive(t, 0)
		paths(t, a.Aggregator, collect.Filter{})
		if p := a.verify(); !p.OK {
			t.Errorf("verification failed after the loss was accepted: %v", p.Err)
		}
		if _, err := a.exportAll(); err != nil {
			t.Errorf("export still fails after the loss was accepted: %v", err)
		}
	})
}

func TestAnyReadOfDamagedFileTriggersRepair(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	for name, read := range map[string]func(a *scrubFixture) error{
		"search": func(a *scrubFixture) (err error) {
			for _, err = range a.Records(a.t.Context(), collect.Filter{}) {
			}
			return err
		},
		"export": func(a *scrubFixture) error {
			_, err := a.exportAll()
			return err
		},
		"copy": func(a *scrubFixture) error {
			c := newScrubFixture(a.t, "agg-c", nil)
			c.peer = a
			c.copier.Compare(a.t.Context())
			return c.copier.Behind()[0].Err
		},
		"verify --full": func(a *scrubFixture) error { return a.verify(a.peer).Err },
	} {
		for _, packs := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", packs ", packs), func(t *testing.T) {
				t.Parallel()
				a, b := aggregatorPair(t, packs)
				if packs {
					path := a.files(t, ".parquet")[0]
					a.requireNoError(packDamages()["one block"](path, must.Get(os.ReadFile(path))))
				} else {
					a.flipBitInRecord("100")
				}

				if read(a) == nil {
					t.Error("reading the damaged file succeeded, want an error")
				}

				a.mend()
				if p := a.verify(b); !p.OK {
					t.Errorf("verification failed after the repair: %v", p.Err)
				}
				a.checkIntact()
			})
		}
	}
}

func TestFullCheckReportsDamageRepairedWhileItRuns(t *testing.T) {
	t.Parallel()
	a, _ := aggregatorPair(t, false)
	a.flipBitInRecord("100")
	prove(t, listen(t, a.Aggregator))
	a.mend()
	if err := a.CheckSegments(t.Context()); err == nil || !strings.Contains(err.Error(), ".segment") {
		t.Errorf("CheckSegments: got error %v, want one that names the damaged segment", err)
	}
}

func TestExportResumesAfterRepair(t *testing.T) {
	t.Parallel()
	a, _ := aggregatorPair(t, false)
	a.flipBitInRecord("100")
	r := &receiver{}
	exporter := must.Get(a.NewExporter("siem", r.send))

	if err := exporter.Pass(t.Context()); err == nil || !slices.Equal(r.paths("n1"), numbers(0, 100)) {
		t.Fatalf("export before the repair: paths %v, error %v; want 0 to 99 and an error", r.paths("n1"), err)
	}

	a.mend()
	if err := exporter.Pass(t.Context()); err != nil || !slices.Equal(r.paths("n1"), numbers(0, scrubRecords)) {
		t.Errorf("export after the repair: paths %v, error %v; want all records", r.paths("n1"), err)
	}
}

func TestDamagedFileIsKeptUntilVerifiedCopyArrives(t *testing.T) {
	t.Parallel()
	a, b := aggregatorPair(t, false)
	original := must.Get(os.ReadFile(a.segmentOf("100")))
	path := a.flipBitInRecord("100")
	damaged := must.Get(os.ReadFile(path))

	b.down = true
	a.tick(ticksPerPass)
	a.requireWarning("is damaged: aggregator agg-b did not provide a copy: it is down")

	b.down, b.fakeReply = false, messages(tamperWithRecord(original, "100"))
	a.tick(ticksPerRetry)
	a.requireWarning("do not match what the node signed")
	if now, _ := os.ReadFile(path); !bytes.Equal(now, damaged) {
		t.Error("the damaged file was modified, want it unchanged until a verified copy arrives")
	}

	b.fakeReply = nil
	a.tick(ticksPerRetry)
	a.restart(nil)
	a.checkIntact()
}

// tamperWithRecord modifies a record in a segment, and recomputes the frame's checksum.
func tamperWithRecord(segment []byte, record string) (changed []byte) {
	for f, n, _ := audit.DecodeFrame(segment); n > 0; f, n, _ = audit.DecodeFrame(segment) {
		f.Body = bytes.Replace(f.Body, pathField(record), pathField("xxx"), 1)
		changed, segment = audit.AppendFrame(changed, f), segment[n:]
	}
	return changed
}

func TestTwoDamagedAggregatorsRepairEachOther(t *testing.T) {
	t.Parallel()
	for name, other := range map[string]string{"in another part": "120", "in the same part": "101"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, b := aggregatorPair(t, false)
			a.flipBitInRecord("100")
			b.flipBitInRecord(other)
			for _, s := range []*scrubFixture{a, b} {
				s.tick(ticksPerPass)
				s.restart(nil)
				s.checkIntact()
			}
		})
	}
}

func TestTamperedFileIsRepairedAndKeptAsEvidence(t *testing.T) {
	t.Parallel()
	a, _ := aggregatorPair(t, false)
	path := a.segmentOf("100")
	changed := tamperWithRecord(must.Get(os.ReadFile(path)), "100")
	a.requireNoError(os.WriteFile(path, changed, 0o600))

	a.tick(ticksPerRetry)
	a.requireWarning("audit records were tampered with")
	kept := a.files(t, ".changed")
	if len(kept) != 1 || !bytes.Equal(must.Get(os.ReadFile(kept[0])), changed) {
		t.Fatalf("evidence files = %v, want one with the tampered content", kept)
	}

	a.restart(func() { a.requireNoError(os.Remove(kept[0])) })
	a.checkIntact()
}

func TestRestoringFileFromBackupClearsWarning(t *testing.T) {
	t.Parallel()
	a := singleAggregator(t, true)
	path := a.files(t, ".parquet")[0]
	a.requireNoError(os.Rename(path, filepath.Join(a.dir, "backup")))
	a.tick(ticksPerPass)
	a.requireWarning(filepath.Base(path))

	a.requireNoError(os.Rename(filepath.Join(a.dir, "backup"), path))
	a.tick(ticksPerRetry)
	a.restart(nil)
	a.checkIntact()
}

func TestRetentionKeepsRepairedRecordsUntilTheyAreExported(t *testing.T) {
	t.Parallel()
	a, b := newScrubFixture(t, "agg", func(c *collect.Config) { c.Keep = time.Hour }), newScrubFixture(t, "agg-b", nil)
	a.peer, b.peer = b, a
	a.archive(t, 0)
	numberedRun(scrubRecords).send(t, a.Aggregator, 0, scrubRecords)
	b.copier.Compare(t.Context())

	r := &receiver{}
	exporter := must.Get(a.NewExporter("siem", r.send))

	path := a.segmentOf("100")
	a.requireNoError(os.WriteFile(path, tamperWithRecord(must.Get(os.ReadFile(path)), "100"), 0o600))
	a.tick(ticksPerPass)
	a.requireNoError(os.WriteFile(filepath.Join(a.dir, ".damaged", "cut"), nil, 0o600))

	a.archive(t, 2*time.Hour)
	a.requireNoError(errors.Join(a.DeleteOld(), exporter.Pass(t.Context())))
	if !slices.Equal(r.paths("n1"), numbers(0, scrubRecords)) {
		t.Errorf("exported paths = %v, want all records", r.paths("n1"))
	}

	a.requireNoError(a.DeleteOld())
	a.tick(ticksBetweenPasses + ticksPerPass)
	kept := must.Get(filepath.Glob(filepath.Join(a.dir, ".damaged", "*")))
	if left := paths(t, a.Aggregator, collect.Filter{}); left != nil || !slices.Equal(kept, a.files(t, ".changed")) ||
		len(kept) != 1 {
		t.Errorf("after retention: records = %v, files in .damaged = %v; want no records and only the evidence file",
			left, kept)
	}
	if list := must.Get(os.ReadFile(filepath.Join(a.dir, ".damage"))); bytes.Contains(list, []byte("segment")) {
		t.Errorf("the .damage file contains %s, want no segment listed", list)
	}
}

func TestExportReadsRepairedSegmentInSeveralBatches(t *testing.T) {
	t.Parallel()
	const records = 1100
	a, b := newScrubFixture(t, "agg", func(c *collect.Config) { c.SegmentBytes = 0 }), newScrubFixture(t, "agg-b", nil)
	a.peer, b.peer = b, a
	a.archive(t, 0)
	numberedRun(records).send(t, a.Aggregator, 0, records)
	b.copier.Compare(t.Context())

	a.flipBitInRecord("10")
	a.tick(1)

	r := &receiver{}
	exporter := must.Get(a.NewExporter("siem", r.send))
	a.requireNoError(errors.Join(exporter.Pass(t.Context()), exporter.Pass(t.Context())))
	a.restart(nil)
	a.requireNoError(must.Get(a.NewExporter("siem", r.send)).Pass(t.Context()))
	if !slices.Equal(r.paths("n1"), numbers(0, records)) {
		t.Errorf("exported paths = %v, want each record once and in order", r.paths("n1"))
	}
}
