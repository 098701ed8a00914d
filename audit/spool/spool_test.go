package spool_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const (
	segmentBytes = 512 << 10
	patience     = 2 * time.Minute // timeout for every wait; a passing test never reaches it
)

// nodeKey returns a fixed key. These tests only need signatures to verify, regardless of who signs.
func nodeKey() ed25519.PrivateKey { return ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)) }

func config(dir string) spool.Config {
	return spool.Config{Dir: dir, Node: "n1", Region: "eu-west", Mesh: "m", Signer: audit.SignWith(nodeKey()),
		SegmentBytes: segmentBytes}
}

// startSpool opens a spool and runs it. The stop function shuts it down cleanly.
func startSpool(t testing.TB, cfg spool.Config) (s *spool.Spool, stop func()) {
	t.Helper()
	s, err := spool.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return s, runSpool(t, s)
}

// runSpool runs an open spool until stop is called or the test ends.
func runSpool(t testing.TB, s *spool.Spool) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	stop = sync.OnceFunc(func() {
		poisoned := fault.Is(s.Healthy(), fault.Unavailable)
		cancel()
		if err := <-done; err != nil && !poisoned {
			t.Errorf("Run returned an unexpected error: %v", err)
		}
	})
	t.Cleanup(stop)
	return stop
}

func decision(i int) *audit.Record {
	return &audit.Record{Kind: audit.KindDecision, Decision: audit.Allow, Route: "billing",
		Path: fmt.Sprintf("/invoice/%d", i)}
}

func denial(i int) *audit.Record {
	r := decision(i)
	r.Decision, r.Actor.Subject = audit.Deny, "okta/bob"
	return r
}

// appendDurably appends a record, waits until it is on disk, and returns its ID.
func appendDurably(t testing.TB, s *spool.Spool, r *audit.Record) audit.ID {
	t.Helper()
	ticket, err := s.Append(r)
	if err != nil {
		t.Fatal(err)
	}
	if err := ticket.Wait(t.Context()); err != nil {
		t.Fatal(err)
	}
	return ticket.ID()
}

// auditLog holds the records and proofs that a reader has found for one run.
type auditLog struct {
	tree    *audit.Tree
	roots   map[uint64]audit.Hash
	records []audit.Record
	missing uint64
	proved  uint64
	root    audit.Hash
}

// readUntilProved reads the spool until the run is proved up to size. It fails the test if the records do
// not match the signed roots.
func readUntilProved(
	t testing.TB, s *spool.Spool, next map[audit.Run]uint64, run string, size uint64,
) map[string]*auditLog {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()

	auditLogs := map[string]*auditLog{}
	r := s.Reader(next)
	for {
		item, err := r.Next(ctx)
		if err != nil {
			t.Fatalf("reading until %s is proved up to %d: %v; have %+v", run, size, err, auditLogs)
		}

		name := item.Run.String()
		tr := auditLogs[name]
		if tr == nil {
			tr = &auditLog{tree: audit.NewTree(), roots: map[uint64]audit.Hash{}}
			auditLogs[name] = tr
		}

		for b := item.Frames; len(b) > 0; {
			f, n, err := audit.DecodeFrame(b)
			if err != nil || n == 0 {
				t.Fatalf("DecodeFrame failed on data from the reader: %v", err)
			}
			b = b[n:]
			if f.Kind == audit.EdgeFrame {
				tr.missing += f.Seq - tr.tree.Size()
				if tr.tree, err = f.Tree(); err != nil {
					t.Fatal(err)
				}
				continue
			}

			if f.Seq != tr.tree.Size() {
				t.Fatalf("run %s: next record = %d, want %d", name, f.Seq, tr.tree.Size())
			}
			tr.tree.Append(audit.LeafHash(f.Body))
			tr.roots[tr.tree.Size()] = tr.tree.Root()
			rec, err := audit.Decode(f.Body)
			if err != nil {
				t.Fatal(err)
			}
			tr.records = append(tr.records, rec)
		}

		if item.Checkpoint != nil {
			c, err := audit.OpenCheckpoint(item.Checkpoint, "n1", nodeKey().Public().(ed25519.PublicKey))
			if err != nil {
				t.Fatal(err)
			}
			if root, ok := tr.roots[c.Size]; ok && root != c.Root {
				t.Fatalf("run %s: the signed root at size %d does not match the records", name, c.Size)
			}
			tr.proved, tr.root = c.Size, c.Root
			if name == run && c.Size >= size {
				return auditLogs
			}
		}
	}
}

func TestRecordsAreReadBackInOrderAndCoveredByCheckpoint(t *testing.T) {
	t.Parallel()
	s, _ := startSpool(t, config(t.TempDir()))
	// Wait for more space than the records need.
	waittest.Eventually(t, "four segments are preallocated", func() bool { return s.Bytes() >= 4*segmentBytes })

	var wg sync.WaitGroup
	for p := range 8 {
		wg.Go(func() {
			for i := range 500 {
				r := decision(p*1000 + i)
				if i%2 == 1 {
					r.Kind = audit.KindOutcome
				}
				ticket, err := s.Append(r)
				if err != nil {
					t.Error(err)
					return
				}
				if err := ticket.Wait(t.Context()); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()

	tr := readUntilProved(t, s, nil, s.RunName(), 4001)[s.RunName()]
	if len(tr.records) != 4001 || tr.records[0].Kind != audit.KindRun || len(tr.records[0].Detail) != 1 ||
		tr.records[0].Detail["version"] == "" {
		t.Fatalf("got %d records starting with %+v, want 4001 starting with a run record that has only the version",
			len(tr.records), tr.records[0])
	}

	seen := map[string]bool{}
	for _, r := range tr.records[1:] {
		seen[r.Path] = true
		if r.Node != "n1" || r.Region != "eu-west" || r.Time.IsZero() {
			t.Fatalf("record = %+v, want the spool to fill in the node, region and time", r)
		}
	}
	if len(seen) != 4000 {
		t.Errorf("distinct records = %d, want 4000", len(seen))
	}
	if d := s.Depth(); d != 4001 {
		t.Errorf("depth = %d, want 4001", d)
	}
}

// A run is never continued after a restart: the directory may be a copy, and another process may have
// written more of that run.
func TestRestartStartsNewRunThatReferencesPreviousRun(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s, stop := startSpool(t, config(dir))
	id := appendDurably(t, s, decision(1))
	stop()

	s, _ = startSpool(t, config(dir))
	if s.RunName() <= id.Run {
		t.Fatalf("new run = %s, want it to sort after the previous run %s", s.RunName(), id.Run)
	}

	auditLogs := readUntilProved(t, s, nil, s.RunName(), 1)
	previous, current := auditLogs[id.Run], auditLogs[s.RunName()]
	if previous.proved != 2 {
		t.Errorf("the previous run is proved up to %d, want 2", previous.proved)
	}
	d := current.records[0].Detail
	if d["previous_run"] != id.Run || d["previous_size"] != "2" ||
		d["previous_root"] != fmt.Sprintf("%x", previous.root[:]) {
		t.Errorf("detail of the first record = %v, want the previous run's name, size and root", d)
	}
}

func TestManyRestartsUseLittleSpace(t *testing.T) {
	t.Parallel()
	cfg := config(t.TempDir())
	cfg.MaxBytes = 3 * cfg.SegmentBytes
	for i := range 20 {
		s, stop := startSpool(t, cfg)
		appendDurably(t, s, decision(i))
		stop()
	}

	s, _ := startSpool(t, cfg)
	if got := s.Fullness(); s.Depth() < 40 || got > 0.1 {
		t.Errorf("depth = %d, fullness = %.2f; want at least 40 records in at most 0.10 of the space", s.Depth(), got)
	}
}

// The scenario is that two processes wrote the same run, and from sequence number 3 on, the aggregator has
// the other process's records.
func TestRecordsRejectedByAggregatorAreRewrittenInNewRun(t *testing.T) {
	t.Parallel()
	s, _ := startSpool(t, config(t.TempDir()))
	var ids []audit.ID
	for i := range 5 {
		r := decision(i)
		r.SetContent([]byte(r.Path))
		ids = append(ids, appendDurably(t, s, r))
	}

	run, err := audit.ParseRun(ids[0].Run)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Repeat(t.Context(), run, 3); err != nil {
		t.Fatal(err)
	}
	if s.RunName() <= ids[0].Run {
		t.Fatalf("new run = %s, want it to sort after the old run %s", s.RunName(), ids[0].Run)
	}

	auditLogs := readUntilProved(t, s, nil, s.RunName(), 4)
	if auditLogs[ids[0].Run] != nil {
		t.Error("the reader still returns the old run, want only the new one")
	}
	records := auditLogs[s.RunName()].records
	if len(records) != 4 || records[0].Detail["previous_run"] != ids[0].Run {
		t.Fatalf("records of the new run = %+v, want 4, the first naming the old run", records)
	}
	for i, r := range records[1:] {
		if r.Detail["of"] != ids[2+i].String() || r.Path != decision(2+i).Path || r.Content == nil ||
			string(r.Content.Data) != r.Path {
			t.Errorf("record = %+v, want a repetition of %v with its content", r, ids[2+i])
		}
	}
}

func TestTornWriteIsTruncatedAndEarlierRecordsAreCheckpointed(t *testing.T) {
	t.Parallel()
	for name, tear := range map[string]func(data []byte, end int) []byte{
		"half a frame": func(d []byte, end int) []byte { return append(d[:end:end], d[0:40]...) },
		"garbage": func(d []byte, end int) []byte {
			return append(d[:end:end], []byte(strings.Repeat("\x00\x00\x01\x07", 99))...)
		},
		"file cut short":        func(d []byte, end int) []byte { return d[:end:end] },
		"a bit of the last one": func(d []byte, end int) []byte { d[end-1] ^= 1; return d },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			s, stop := startSpool(t, config(dir))
			run := s.RunName()
			for i := range 10 {
				appendDurably(t, s, decision(i))
			}
			stop()

			file := segments(t, dir)[0]
			data, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}

			end := 0 // end offset of the last record frame, before the checkpoint
			for at := 0; ; {
				f, n, err := audit.DecodeFrame(data[at:])
				if err != nil || n == 0 {
					break
				}
				at += n
				if f.Kind == audit.RecordFrame {
					end = at
				}
			}

			if err := os.WriteFile(file, tear(data, end), 0o600); err != nil {
				t.Fatal(err)
			}

			s, _ = startSpool(t, config(dir))
			want := uint64(11)
			if strings.Contains(name, "last one") {
				want = 10
			}
			if got := readUntilProved(t, s, nil, s.RunName(), 1)[run]; got.proved != want || uint64(len(got.records)) != want {
				t.Errorf("recovered %d records with %d proved, want %d of each", len(got.records), got.proved, want)
			}
			if s.Depth() < want {
				t.Errorf("depth = %d, want at least %d", s.Depth(), want)
			}
		})
	}
}

func segments(t testing.TB, dir string) []string {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(dir, "*.segment"))
	if err != nil || len(names) == 0 {
		t.Fatalf("segment files = %v, error %v; want at least one file", names, err)
	}
	return names
}

func TestDamagedSegmentProducesGapRecord(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s, stop := startSpool(t, config(dir))

	var last audit.ID
	for last.Seq < 8000 {
		if ticket, err := s.Append(decision(1)); err == nil {
			last = ticket.ID()
		}
	}
	stop()

	names := segments(t, dir)
	if len(names) < 3 {
		t.Fatalf("segments = %d, want at least 3 for this test", len(names))
	}
	f, err := os.OpenFile(names[0], os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := f.WriteAt([]byte("vandal"), segmentBytes/2); err != nil {
		t.Fatal(err)
	}
	f.Close()

	s, _ = startSpool(t, config(dir))
	appendDurably(t, s, decision(2))
	auditLogs := readUntilProved(t, s, nil, s.RunName(), 3) // the run record, the decision and the gap record

	var lost uint64
	for _, r := range auditLogs[s.RunName()].records {
		if r.Kind == audit.KindGap {
			lost += r.Gap.Count
		}
	}
	if lost == 0 {
		t.Error("the new run has no gap record, want one for the damaged segment")
	}
	if missing := auditLogs[last.Run].missing; lost != missing {
		t.Errorf("the gap record counts %d lost records, want the %d that the reader missed", lost, missing)
	}
}

func TestOpenRejectsSpoolThatIsAlreadyOpen(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	startSpool(t, config(dir))
	if _, err := spool.Open(config(dir)); !fault.Is(err, fault.Conflict) {
		t.Errorf("second Open: got error %v, want Conflict", err)
	}
}

func TestOpenRejectsSpoolOfAnotherNode(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, stop := startSpool(t, config(dir))
	stop()

	other := config(dir)
	other.Node = "n2"
	if _, err := spool.Open(other); !fault.Is(err, fault.Conflict) {
		t.Errorf("Open as n2: got error %v, want Conflict", err)
	}
}

func TestValidateReportsAllInvalidFields(t *testing.T) {
	t.Parallel()
	err := spool.Config{SegmentBytes: 1, MaxBytes: 1, Reserve: 99}.Validate()
	for _, field := range []string{"dir", "node", "mesh", "signer", "segment_bytes", "reserve"} {
		if err == nil || !strings.Contains(err.Error(), field+":") {
			t.Errorf("Validate does not report the invalid field %s; got error %v", field, err)
		}
	}

	if err := config("x").Validate(); err != nil {
		t.Errorf("Validate rejected a valid configuration: %v", err)
	}
}
