package collect_test

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestAggregatorsCopyMissingRecordsFromEachOther(t *testing.T) {
	t.Parallel()
	log := newRunFrames(t, run, 80, "", nil)
	a, b := startCopying(t, "agg-a", t.TempDir(), retention{}), startCopying(t, "agg-b", t.TempDir(), retention{})

	// The node switched aggregators twice. Aggregator b received some records again, under different
	// checkpoints.
	a.receive(t, log.part(0, 30))
	b.receive(t, slices.DeleteFunc(log.part(20, 50), func(f audit.Frame) bool {
		return f.Kind != audit.RecordFrame && (f.Seq == 30 || f.Seq == 40)
	}))
	a.receive(t, log.part(50, 60))

	toA, toB := b.copyFromPeer(t, &peerLink{peer: a}), a.copyFromPeer(t, &peerLink{peer: b})
	a.checkProved(t, 60)
	b.checkProved(t, 60)

	toA.settle(t)
	toB.settle(t)
	runs, fetches := toA.runs.Load(), toA.fetches.Load()
	if toA.settle(t); toA.runs.Load() != runs || toA.fetches.Load() != fetches {
		t.Error("the copier listed or fetched runs although the peer has no new records, want neither")
	}

	for next := uint64(70); next <= 80; next += 10 {
		a.receive(t, log.part(next-10, next))
		toA.settle(t)
		b.checkProved(t, next)
	}
	if got := b.metric("copied_records_total"); got != 50 {
		t.Errorf("copied_records_total of b = %v, want the 50 records that it lacked", got)
	}

	a.end()
	b.end()
	b = startCopying(t, "agg-b", b.dir, retention{})
	c := startCopying(t, "agg-c", t.TempDir(), retention{})
	c.copyFromPeer(t, &peerLink{peer: b})
	c.checkProved(t, 80)
}

func TestReplicatedRecordsAreSearchableButCountedSeparately(t *testing.T) {
	t.Parallel()
	log := newRunFrames(t, run, 40, "", nil)
	a, b := startCopying(t, "agg-a", t.TempDir(), retention{}), startCopying(t, "agg-b", t.TempDir(), retention{})
	a.receive(t, log.part(10, 40))
	b.receive(t, log.part(0, 10))
	a.archive(t)
	b.copyFromPeer(t, &peerLink{peer: a})

	for range 2 { // first with segments, then with packs
		var last collect.Entry
		for e, err := range b.Records(t.Context(), collect.Filter{Newest: true, Limit: 1}) {
			last = must.Get(e, err)
		}
		if last.ID.Seq != 39 || last.Matches != 40 || last.Copies != 30 {
			t.Errorf("newest record = %d, with %d matches and %d copies; want 39, 40 and 30",
				last.ID.Seq, last.Matches, last.Copies)
		}
		for copies, size := range map[bool]uint64{false: 10, true: 40} {
			sum := must.Get(b.Summarize(t.Context(),
				&iapmeshv1.SummarizeRequest{ProvisioningKeys: []string{"key1"}, Copies: copies}))
			if got := must.Get(audit.Peek(sum.Checkpoints["n1"])).Size; got != size {
				t.Errorf("Summarize with Copies=%v ends at record %d, want %d", copies, got, size)
			}
		}
		b.checkProved(t, 40)
		b.archive(t)
	}

	var exported receiver
	export(t, b.Aggregator, exported.send)
	b.receive(t, newRunFrames(t, run+1, 10, "next ", nil)) // the next run is exported only after all of the first run
	waittest.Eventually(t, "the next run is exported",
		func() bool { return slices.Contains(exported.paths("n1"), "next 9") })
	if got := exported.paths("n1"); slices.Contains(got, "10") || !slices.Contains(got, "9") {
		t.Errorf("exported paths = %v, want the aggregator's own records and no copies", got)
	}
}

func TestOldReplicatedRecordsAreNotArchivedImmediately(t *testing.T) {
	t.Parallel()
	a, now := startCopying(t, "agg-a", t.TempDir(), retention{}), time.Now().Add(day)
	b := startCopying(t, "agg-b", t.TempDir(), retention{now: func() time.Time { return now }})
	a.receive(t, newRunFrames(t, run, 10, "", nil))
	b.copyFromPeer(t, &peerLink{peer: a})

	err := b.Archive(t.Context())
	if packs := must.Get(filepath.Glob(filepath.Join(b.dir, "archive", "day=*"))); err != nil || len(packs) > 0 {
		t.Errorf("Archive created the packs %v with error %v, want no packs and no error", packs, err)
	}
}

func TestAggregatorRestoredFromOldDiskRecoversItsRecords(t *testing.T) {
	t.Parallel()
	log, old := newRunFrames(t, run, 40, "", nil), t.TempDir()
	a, b := startCopying(t, "agg-a", t.TempDir(), retention{}), startCopying(t, "agg-b", t.TempDir(), retention{})
	a.receive(t, log.part(0, 10))
	if err := os.CopyFS(old, os.DirFS(a.dir)); err != nil {
		t.Fatal(err)
	}

	a.receive(t, log.part(10, 30))
	toA := b.copyFromPeer(t, &peerLink{peer: a})

	a = startCopying(t, "agg-a", old, retention{})
	a.receive(t, log.part(30, 40))
	a.checkProved(t, 20, audit.FindingMissing)

	a.copyFromPeer(t, &peerLink{peer: b})
	a.checkProved(t, 40)

	position := must.Get(toA.ListRanges(t.Context(), nil)).Position
	list := must.Get(a.copier.ListRanges(t.Context(), &iapmeshv1.ListRangesRequest{Position: position}))
	if len(list.Runs) != 1 {
		t.Errorf("ListRanges with a position from before the restart = %v, want one run", list)
	}
}

func TestCopierRejectsForgedOrInvalidPeerData(t *testing.T) {
	t.Parallel()
	log := newRunFrames(t, run, 30, "", nil)
	honest := startCopying(t, "agg-a", t.TempDir(), retention{})
	honest.receive(t, log)
	stored := log.countersigned("agg-a", time.Now())

	notes := func(change func(note []byte) []byte) []byte {
		out := slices.Clone(stored)
		for i, f := range out {
			if f.Kind == audit.CheckpointFrame {
				out[i].Body = change(f.Body)
			}
		}
		return out.frames()
	}
	signed := func(by string, change func(*audit.Checkpoint)) []byte {
		return notes(func(note []byte) []byte {
			c := must.Get(audit.Peek(note))
			change(&c)
			return must.Get(audit.Countersign(must.Get(c.Sign(audit.SignWith(key(by)))), "agg-a",
				audit.SignWith(key("agg-a")), time.Now()))
		})
	}
	inAnotherName := func(note []byte) []byte {
		return must.Get(audit.Countersign(note, "agg-c", audit.SignWith(key("agg-a")), time.Now()))
	}
	withFalseDate := func(note []byte) []byte {
		return append(slices.Clone(note), "— iapmesh/audit/v1/m/agg-a "+strings.Repeat("A", 102)+"==\n"...)
	}

	for name, tc := range map[string]struct {
		answer func(n int) []byte
		proved uint64 // number of the peer's records that must be stored and proved
	}{
		"a changed record":       {messages(stored.withChangedRecord(25).frames()), 20},
		"a missing record":       {messages(stored.without(25).frames()), 20},
		"another node's key":     {messages(signed("n2", func(*audit.Checkpoint) {})), 0},
		"another mesh":           {messages(signed("n1", func(c *audit.Checkpoint) { c.Mesh = "other" })), 0},
		"another run":            {messages(signed("n1", func(c *audit.Checkpoint) { c.Run++ })), 0},
		"no countersignature":    {messages(log.frames()), 0},
		"that of a proxy":        {messages(log.countersigned("n2", time.Now()).frames()), 0},
		"that of a stranger":     {messages(log.countersigned("unknown", time.Now()).frames()), 0},
		"a forged one":           {messages(notes(inAnotherName)), 0},
		"a forged one after it":  {messages(notes(withFalseDate)), 0},
		"no frames":              {messages([]byte("hello")), 0},
		"one part without end":   {func(int) []byte { return stored.part(0, 10).frames() }, 10},
		"edges without end":      {func(int) []byte { return stored[:1].frames() }, 0},
		"records without an end": {endlessRecords(stored[0]), 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := startCopying(t, "agg-b", t.TempDir(), retention{})
			liar := b.copyFromPeer(t, &peerLink{peer: honest, fakeReply: tc.answer})
			b.checkProved(t, tc.proved)

			b.ahead.Store(int64(time.Minute))
			liar.settle(t)
			if behind := b.copier.Behind(); len(behind) != 1 || behind[0].Err == nil {
				t.Errorf("Behind() = %v, want one peer with an error", behind)
			}

			b.copyFromPeer(t, &peerLink{peer: honest})
			b.checkProved(t, 30)
			waittest.Eventually(t, "the copier is no longer behind any peer",
				func() bool { return len(b.copier.Behind()) == 0 })
		})
	}
}

func endlessRecords(edge audit.Frame) func(int) []byte {
	body := bytes.Repeat([]byte("x"), audit.MaxBody)
	return func(n int) []byte {
		if n == 0 {
			return audit.AppendFrame(nil, edge)
		}
		return audit.AppendFrame(nil, audit.Frame{Run: edge.Run, Seq: uint64(n - 1), Body: body})
	}
}

func TestCopierSkipsRecordsDamagedOnPeer(t *testing.T) {
	t.Parallel()
	a, b := startCopying(t, "agg-a", t.TempDir(), retention{}), startCopying(t, "agg-b", t.TempDir(), retention{})
	a.receive(t, newRunFrames(t, run, 30, "", nil))
	file, data := segmentWith(t, a.dir, "n1", `"path":"15"`)
	if err := os.WriteFile(file, bytes.Replace(data, []byte(`"15"`), []byte(`"xx"`), 1), 0o600); err != nil {
		t.Fatal(err)
	}

	toA := b.copyFromPeer(t, &peerLink{peer: a})
	b.checkProved(t, 20, audit.FindingMissing)

	b.ahead.Store(int64(time.Minute))
	toA.settle(t)
	if behind := b.copier.Behind(); len(behind) != 1 || !strings.Contains(behind[0].Err.Error(), "damaged") {
		t.Errorf("Behind() = %v, want one peer with an error about damaged records", behind)
	}
	if lag, refused := b.metric("copy_lag_seconds"), b.metric("copies_refused_total"); lag < 60 || refused < 1 {
		t.Errorf("copy lag = %v s and refused copies = %v, want at least 60 s and at least 1", lag, refused)
	}
}

func TestRevokedAggregatorCannotFetchCopies(t *testing.T) {
	t.Parallel()
	a := startCopying(t, "agg-a", t.TempDir(), retention{})
	a.receive(t, newRunFrames(t, run, 30, strings.Repeat("x", 20_000), nil))

	req := &iapmeshv1.FetchRangesRequest{Node: "n1", Run: run.String(),
		Ranges: []*iapmeshv1.RecordRange{{Next: 30}}}
	for admitted, want := range []int{0, 0, 1} { // want counts messages; the call is authorized once, and then again for each message
		a.admitted.Store(int64(admitted))
		answer := &rangesServerStream{ctx: t.Context()}
		err := fault.FromStatus(a.copier.FetchRanges(req, answer))
		if !fault.Is(err, fault.Denied) || len(answer.messages) != want {
			t.Errorf("FetchRanges revoked after %d authorizations: got %d messages and error %v, want %d and Denied",
				admitted, len(answer.messages), err, want)
		}
	}

	if _, err := a.copier.ListRanges(t.Context(), nil); !fault.Is(fault.FromStatus(err), fault.Denied) {
		t.Errorf("ListRanges after the revocation: got error %v, want Denied", err)
	}
}

// aggregatorWithFourSegments returns an aggregator with four segments of ten records each, received 30, 20
// and 10 days ago, and now.
func aggregatorWithFourSegments(t *testing.T, keep time.Duration) *copyingAggregator {
	t.Helper()
	a, log := startCopying(t, "agg-a", t.TempDir(), retention{keep: keep}), newRunFrames(t, run, 40, "", nil)
	for i := range 4 {
		ago := time.Duration(3-i) * 10 * day
		a.ahead.Store(int64(-ago))
		a.receive(t, log.part(uint64(10*i), uint64(10*i+10)))
		if err := os.Chtimes(segmentsOf(t, a.dir, "n1")[i], time.Time{}, time.Now().Add(-ago)); err != nil {
			t.Fatal(err)
		}
	}
	return a
}

func TestCopierDoesNotFetchExpiredRecords(t *testing.T) {
	t.Parallel()
	a, b := aggregatorWithFourSegments(t, 100*day), startCopying(t, "agg-b", t.TempDir(), retention{keep: 25 * day})
	toA := b.copyFromPeer(t, &peerLink{peer: a})
	b.checkProved(t, 30, audit.FindingDeleted)

	var wanted int64
	for _, file := range segmentsOf(t, a.dir, "n1")[1:] {
		wanted += must.Get(os.Stat(file)).Size()
	}
	if got := toA.bytes.Load(); got > wanted+1000 {
		t.Errorf("fetched %d bytes, want only the %d bytes of unexpired records plus a deletion marker", got, wanted)
	}

	b.archive(t)
	b.ahead.Store(int64(6 * day))
	deleteOld(t, b.Aggregator)
	b.checkProved(t, 20, audit.FindingDeleted, audit.FindingDeleted)

	b.end()
	b = startCopying(t, "agg-b", b.dir, retention{})
	if toA = b.copyFromPeer(t, &peerLink{peer: a}); toA.fetches.Load() > 0 {
		t.Error("the copier fetched deleted records again after a restart, want no fetches")
	}
}

func TestFullStoreDoesNotCopyRecordsItWouldDelete(t *testing.T) {
	t.Parallel()
	a, b := aggregatorWithFourSegments(t, 100*day), startCopying(t, "agg-b", t.TempDir(), retention{bytes: 1})
	b.receive(t, newRunFrames(t, run+1, 10, "", nil))
	if err := os.Chtimes(segmentsOf(t, b.dir, "n1")[0], time.Time{}, time.Now().Add(-5*day)); err != nil {
		t.Fatal(err)
	}

	deleteOld(t, b.Aggregator)
	b.copyFromPeer(t, &peerLink{peer: a})
	b.checkProved(t, 10, audit.FindingDeleted, audit.FindingDeleted)
}

func TestRecordsDeletedByOnePeerAreCopiedFromAnother(t *testing.T) {
	t.Parallel()
	a, long := aggregatorWithFourSegments(t, 15*day), startCopying(t, "agg-b", t.TempDir(), retention{})
	toA := long.copyFromPeer(t, &peerLink{peer: a})
	deleteOld(t, a.Aggregator)
	toA.settle(t)
	long.checkProved(t, 40)

	c := startCopying(t, "agg-c", t.TempDir(), retention{})
	c.copyFromPeer(t, &peerLink{peer: a})
	c.checkProved(t, 20, audit.FindingDeleted)
	d := startCopying(t, "agg-d", t.TempDir(), retention{})
	d.copyFromPeer(t, &peerLink{peer: c})
	d.checkProved(t, 20, audit.FindingDeleted)

	c.copyFromPeer(t, &peerLink{peer: long})
	c.checkProved(t, 40)
}

// The checkpoints in this log have the Unix times 9, 19 and 29.
func TestPeerCannotBackdateRecordsBeforeTheirCheckpoints(t *testing.T) {
	t.Parallel()
	log, a := newRunFrames(t, run, 30, "", nil), startCopying(t, "agg-a", t.TempDir(), retention{})
	a.receive(t, log)
	b := startCopying(t, "agg-b", t.TempDir(),
		retention{keep: 15 * time.Second, now: func() time.Time { return time.Unix(30, 0) }})
	b.copyFromPeer(t, &peerLink{peer: a, fakeReply: messages(log.countersigned("agg-a", time.Unix(1, 0)).frames())})
	b.checkProved(t, 20, audit.FindingDeleted)
}

func FuzzCopy(f *testing.F) {
	log, a := newRunFrames(f, run, 20, "", nil), startCopying(f, "agg-a", f.TempDir(), retention{})
	a.receive(f, log)
	f.Add(log.countersigned("agg-a", time.Unix(1_800_000_000, 0)).frames())
	f.Fuzz(func(t *testing.T, frames []byte) {
		b := startCopying(t, "agg-b", filepath.Join(t.TempDir(), "audit"), retention{})
		b.copyFromPeer(t, &peerLink{peer: a, fakeReply: messages(frames)})
		for _, finding := range prove(t, b.server).Findings() {
			if finding.Alarming() && !finding.Absent() {
				t.Errorf("invalid data from the peer was stored: verification found %v", finding)
			}
		}
	})
}
