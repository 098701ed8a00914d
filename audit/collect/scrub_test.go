package collect_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"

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

func TestScrubRepairsDamageInColumnUsedOnlyBySQLQueries(t *testing.T) {
	t.Parallel()
	a := singleAggregator(t, true)
	path := a.files(t, ".parquet")[0]
	data := must.Get(os.ReadFile(path))
	page := must.Get(parquet.OpenFile(bytes.NewReader(data), int64(len(data)))).OffsetIndexes()[3].PageLocations[0]
	a.requireNoError(flipAt(path, int(page.Offset)+int(page.CompressedPageSize)-1))

	a.tick(ticksPerPass)
	if slices.Contains(a.files(t, ".parquet"), path) {
		t.Error("the damaged pack still exists, want it replaced")
	}
	a.restart(nil)
	a.checkIntact()
}

func TestStartupKeepsRecordsThatFollowDamage(t *testing.T) {
	t.Parallel()
	a := singleAggregator(t, false)
	a.restart(func() { a.flipBitInRecord("200") })
	if report := prove(t, listen(t, a.Aggregator)); report.Runs[0].Size != scrubRecords {
		t.Errorf("log size after the restart = %d, want all 230 records", report.Runs[0].Size)
	}

	// Damage in the last write is indistinguishable from a crash. The truncated bytes are saved in .damaged.
	a = singleAggregator(t, false)
	a.restart(func() { a.flipBitInRecord("225") })
	a.tick(1)
	kept := must.Get(filepath.Glob(filepath.Join(a.dir, ".damaged", "*")))
	if len(kept) != 1 || !bytes.Contains(must.Get(os.ReadFile(kept[0])), pathField("229")) {
		t.Errorf("files in .damaged = %v, want one that contains record 229", kept)
	}
}

func TestDamageIsReportedButNotRepairedIfAuditStoreFeatureIsOff(t *testing.T) {
	t.Parallel()
	a := newScrubFixture(t, "agg", nil)
	numberedRun(scrubRecords).send(t, a.Aggregator, 0, scrubRecords)
	a.flipBitInRecord("100")
	a.tick(ticksPerPass)
	a.requireWarning("the audit-store feature is not enabled")

	a.acceptLoss()
	a.tick(1)
	a.requireWarning("")

	if lanes := must.Get(filepath.Glob(filepath.Join(a.dir, "n1", "*", "copy-*"))); lanes != nil {
		t.Errorf("copy lanes = %v, want none, because release 0.2 cannot read them", lanes)
	}
}

func TestScrubTriggersRebuildOfDamagedIndex(t *testing.T) {
	t.Parallel()
	for name, damage := range fileDamages() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := singleAggregator(t, true)
			path := a.files(t, ".index")[0]
			a.requireNoError(damage(path))
			a.tick(ticksPerPass)
			a.archive(t, 2*time.Minute)
			if now := a.files(t, ".index"); len(now) != 2 || slices.Contains(now, path) {
				t.Errorf("index files = %v, want two, without the damaged one", now)
			}
			a.requireWarning("")
		})
	}
}

func TestScrubDoesNotReportExpiredFilesAsDamaged(t *testing.T) {
	t.Parallel()
	a := newScrubFixture(t, "agg", func(c *collect.Config) { c.Keep, c.SegmentBytes = time.Hour, 4<<10 })
	numberedRun(400).send(t, a.Aggregator, 0, 400)
	a.tick(1) // the scrubber has now listed the files and read some of them
	a.archive(t, 2*time.Hour)
	a.requireNoError(a.DeleteOld())
	a.tick(ticksPerTwoLossChecks)
	a.requireWarning("")
	if n := a.metric("damaged_files_total"); n != 0 || len(a.files(t, ".parquet")) > 0 {
		t.Errorf("damaged files = %v, remaining packs = %v; want none of either", n, a.files(t, ".parquet"))
	}
}

func TestScrubKeepsRateLimitAndPositionAcrossRestarts(t *testing.T) {
	t.Parallel()
	a := newScrubFixture(t, "agg", func(c *collect.Config) { c.SegmentBytes = 4 << 10 })
	numberedRun(900).send(t, a.Aggregator, 0, 900)
	last := a.flipBitInRecord("880")

	var state struct{ Bytes int64 }
	starts := 0
	for ; a.metric("last_scrub_timestamp_seconds") == 0; starts++ {
		if state.Bytes > int64(starts)*(collect.ScrubRate+100<<10) || starts > 20 {
			t.Fatalf("after %d ticks the scrubber has read %d bytes, want it within the rate limit and finished in 20 ticks",
				starts, state.Bytes)
		}
		a.tick(1)
		a.restart(nil)
		a.requireNoError(json.Unmarshal(must.Get(os.ReadFile(filepath.Join(a.dir, ".scrub"))), &state))
	}

	if starts < 3 {
		t.Errorf("the scrub pass took %d ticks, want at least 3", starts)
	}
	a.requireWarning(filepath.Base(last))
}

func TestLostLogsWarnUntilTheLossIsAccepted(t *testing.T) {
	t.Parallel()
	for name, after := range map[string]func(a *scrubFixture, w *writtenRun){
		"the node goes on": func(a *scrubFixture, w *writtenRun) { w.send(a.t, a.Aggregator, 40, 50) },
		"the node has started again": func(a *scrubFixture, w *writtenRun) {
			first := audit.Record{Kind: audit.KindRun, Time: time.Now(),
				Detail: map[string]string{"previous_run": w.run.String(), "previous_size": "40"}}
			(&writtenRun{"n1", w.run + 1, [][]byte{first.AppendJSON(nil)}}).send(a.t, a.Aggregator, 0, 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, b := newScrubFixture(t, "agg", nil), newScrubFixture(t, "agg-b", nil)
			a.peer, b.peer, b.down = b, a, true
			after(a, numberedRun(50))

			a.copier.Compare(t.Context())
			a.tick(ticksPerTwoLossChecks)
			a.requireWarning("") // the unreachable aggregator may still have the records

			b.down = false
			a.copier.Compare(t.Context())
			a.tick(ticksPerTwoLossChecks)
			a.requireWarning("has lost at least 40 records of 1 node")

			b.down = true
			a.restart(nil)
			a.tick(ticksPerTwoLossChecks)
			a.requireWarning("has lost at least 40 records of 1 node")
			a.acceptLoss(b)
			a.tick(1)
			a.requireWarning("")
		})
	}
}

func TestMissingLogOfDepartedNodeWarnsUntilItArrives(t *testing.T) {
	t.Parallel()
	a, w := newScrubFixture(t, "agg", nil), numberedRun(40)
	a.acknowledged = []audit.ID{{Node: "n1", Run: w.run.String(), Seq: 40}}
	a.tick(ticksPerTwoLossChecks)
	a.requireWarning("has lost at least 40 records")

	w.send(t, a.Aggregator, 0, 40)
	a.tick(ticksPerTwoLossChecks)
	a.requireWarning("")
}

func TestRecordsHeldByAnotherAggregatorAreNotReportedLost(t *testing.T) {
	t.Parallel()
	a, b, w := newScrubFixture(t, "agg", nil), newScrubFixture(t, "agg-b", nil), numberedRun(50)
	a.peer = b
	a.copier.Compare(t.Context())
	w.send(t, b.Aggregator, 0, 40)
	w.send(t, a.Aggregator, 40, 50)
	for range ticksPerTwoLossChecks {
		a.tick(1)
		a.requireWarning("")
	}
}

func TestScrubReadsTheBucketOnceAWeek(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	a := newScrubFixture(t, "agg", func(c *collect.Config) { c.Bucket = s.bucket })
	a.archive(t, 0)
	numberedRun(scrubRecords).send(t, a.Aggregator, 0, scrubRecords)
	b := newScrubFixture(t, "agg-b", nil)
	a.peer, b.peer, b.down = b, a, true
	b.copier.Compare(t.Context())
	a.archive(t, 0)
	a.tick(ticksPerPass)

	object := s.objects(".parquet")[0]
	paths(t, a.Aggregator, collect.Filter{}) // loads the object into the cache
	s.put(object.Name, make([]byte, object.Size))
	before := s.Requests()
	a.tick(ticksBetweenPasses + ticksPerPass)
	if n := s.Requests() - before; n > 0 {
		t.Errorf("the second pass sent %d requests to the bucket, want none", n)
	}

	a.ahead.Add(int64(7 * 24 * time.Hour))
	ended := a.metric("last_scrub_timestamp_seconds")
	s.SetDown(true)
	var failure error
	for n := 0; failure == nil && n < ticksBetweenPasses+ticksPerPass; n++ {
		failure = a.scrubber.Tick(t.Context())
	}

	a.requireWarning("")
	if failure == nil || a.metric("last_scrub_timestamp_seconds") != ended {
		t.Errorf("scrubbing during a bucket outage: got error %v, want an error and no completed pass", failure)
	}

	s.SetDown(false)
	a.tick(ticksBetweenPasses + 2*ticksPerPass)
	a.requireWarning("object " + object.Name + " is damaged")

	b.down = false
	a.restart(nil)
	a.requireNoError(errors.Join(a.Archive(t.Context()), a.scrubber.Tick(t.Context())))
	a.restart(nil)
	a.archive(t, time.Minute)
	a.checkIntact()
	if _, err := a.BucketTrouble(); err != nil || !slices.Contains(s.objects(".parquet"), object) {
		t.Errorf("after the repair: BucketTrouble error = %v, want no error and the object still in the bucket", err)
	}
}

func TestMissingObjectWarnsUntilLossIsAccepted(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	a := newScrubFixture(t, "agg", func(c *collect.Config) { c.Bucket = s.bucket })
	a.archive(t, 0)
	numberedRun(scrubRecords).send(t, a.Aggregator, 0, scrubRecords)
	a.archive(t, 0)

	a.requireNoError(s.client().Delete(t.Context(), s.objects(".parquet")[0].Name))
	a.archive(t, 2*time.Hour)
	a.tick(ticksPerTwoLossChecks)
	if _, err := a.BucketTrouble(); err == nil {
		t.Fatal("BucketTrouble returned no error after an object was deleted, want a warning")
	}

	a.acceptLoss()
	a.tick(1)
	if _, err := a.BucketTrouble(); err != nil {
		t.Errorf("BucketTrouble after the loss was accepted: got error %v, want none", err)
	}
	a.requireWarning("")
}

func TestScrubRepairsDeletionMarker(t *testing.T) {
	t.Parallel()
	keep := func(c *collect.Config) { c.Keep = time.Hour }
	a, b := newScrubFixture(t, "agg", keep), newScrubFixture(t, "agg-b", nil)
	a.peer, b.peer = b, a
	numberedRun(40).send(t, a.Aggregator, 0, 40)
	b.copier.Compare(t.Context())
	a.archive(t, 2*time.Hour)
	a.requireNoError(a.DeleteOld())

	a.requireNoError(flipAt(a.files(t, ".deleted.segment")[0], 200))
	a.tick(ticksPerPass)
	a.requireWarning("")
	if report := prove(t, listen(t, a.Aggregator)); !report.OK() || a.metric("repaired_files_total") != 1 {
		t.Errorf("verification findings = %v, want an OK report and one repaired file", report.Findings())
	}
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

func TestScrubFindsNoDamageDuringConcurrentChanges(t *testing.T) {
	t.Parallel()
	const records = 240
	a := newScrubFixture(t, "agg", func(c *collect.Config) { c.SegmentBytes, c.KeepBytes = 4<<10, 40<<10 })
	w := numberedRun(records)
	a.convert.Store(true)

	for sent := 0; sent < records; sent += 40 {
		var errs [2]error
		var step sync.WaitGroup
		step.Go(func() { errs[0] = errors.Join(a.Archive(t.Context()), a.DeleteOld()) })
		step.Go(func() { errs[1] = errors.Join(a.CheckSegments(t.Context()), a.CheckSegments(t.Context())) })
		w.send(t, a.Aggregator, sent, sent+40)
		step.Wait()
		a.requireNoError(errors.Join(errs[:]...))
	}
}
