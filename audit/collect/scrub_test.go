package collect_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/testkit/must"
)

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
