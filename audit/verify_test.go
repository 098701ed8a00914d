package audit_test

import (
	"crypto/ed25519"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

const run = audit.Run(5)

// auditLog returns the frames of a run of n records. A checkpoint and the tree's edge follow every tenth
// record.
func auditLog(t testing.TB, r audit.Run, n int, first map[string]string) []audit.Frame {
	t.Helper()
	tree := audit.NewTree()
	out := []audit.Frame{audit.EdgeOf(r, tree)}

	for i := range n {
		rec := audit.Record{Kind: audit.KindDecision, Time: testTime(int64(i)), Path: fmt.Sprint(i)}
		if i == 0 && first != nil {
			rec = audit.Record{Kind: audit.KindRun, Time: testTime(0), Detail: first}
		}
		if i == 15 {
			rec = audit.Record{Kind: audit.KindGap, Time: testTime(15), Gap: &audit.Span{Count: 4}}
		}
		body := rec.AppendJSON(nil)
		tree.Append(audit.LeafHash(body))
		out = append(out, audit.Frame{Run: r, Seq: uint64(i), Body: body})
		if i%10 == 9 {
			out = append(out, checkpointFrame(t, r, tree, 1), audit.EdgeOf(r, tree))
		}
	}

	return out
}

func checkpointFrame(t testing.TB, r audit.Run, tree *audit.Tree, keySeed byte) audit.Frame {
	c := audit.Checkpoint{Mesh: "m", Node: "n1", Run: r, Size: tree.Size(), Root: tree.Root(),
		Time: testTime(int64(tree.Size()))}
	return audit.Frame{Kind: audit.CheckpointFrame, Run: r, Seq: c.Size, Body: signCheckpoint(t, c, keySeed)}
}

func verify(frames ...[]audit.Frame) audit.Report {
	v := audit.Verifier{NodeKey: func(string) (ed25519.PublicKey, error) { return testPublicKey(1), nil }}
	for _, f := range slices.Concat(frames...) {
		v.Add("n1", f)
	}
	return v.Report()
}

func TestVerifierAcceptsIntactLog(t *testing.T) {
	t.Parallel()
	r := verify(auditLog(t, run, 35, nil))
	got := r.Runs[0]
	if !r.OK() || got.Records != 35 || got.Proved != 30 || got.Size != 30 || got.Checkpoints != 3 ||
		got.Gaps != 4 {
		t.Errorf("run report = %+v, want an OK run with 35 records, 30 proved, size 30, 3 checkpoints and 4 gaps", got)
	}

	want := audit.Finding{Node: "n1", Run: run.String(), Kind: audit.FindingUnproved, From: 30, To: 35,
		Text: "no checkpoint covers them"}
	if len(got.Findings) != 1 || got.Findings[0] != want {
		t.Errorf("findings = %v, want only %v", got.Findings, want)
	}
}

// findFrame returns the index of the frame with the given kind and sequence number.
func findFrame(frames []audit.Frame, kind audit.FrameKind, seq uint64) int {
	return slices.IndexFunc(frames, func(f audit.Frame) bool { return f.Kind == kind && f.Seq == seq })
}

func TestVerifierDetectsTampering(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		change func(t *testing.T, f []audit.Frame) []audit.Frame
		kind   audit.FindingKind
		from   uint64
		to     uint64
		proved uint64
	}{
		"a record changed": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			f[findFrame(f, audit.RecordFrame, 13)].Body = []byte(`{"kind":"decision"}`)
			return f
		}, audit.FindingChanged, 10, 20, 20},
		"two records exchanged": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			i, j := findFrame(f, audit.RecordFrame, 11), findFrame(f, audit.RecordFrame, 12)
			f[i].Body, f[j].Body = f[j].Body, f[i].Body
			return f
		}, audit.FindingChanged, 10, 20, 20},
		"a record dropped": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			i := findFrame(f, audit.RecordFrame, 13)
			return slices.Delete(f, i, i+1)
		}, audit.FindingMissing, 13, 14, 20},
		"a record dropped and the rest renumbered": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			i := findFrame(f, audit.RecordFrame, 13)
			for j := i + 1; f[j].Kind == audit.RecordFrame; j++ {
				f[j].Seq--
			}
			return slices.Delete(f, i, i+1)
		}, audit.FindingMissing, 19, 20, 20},
		"a record twice": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			i := findFrame(f, audit.RecordFrame, 13)
			return slices.Insert(f, i, f[i])
		}, audit.FindingChanged, 13, 14, 30},
		"the end cut off, a later checkpoint kept": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			i := findFrame(f, audit.RecordFrame, 25)
			return append(slices.Clone(f[:i]), f[findFrame(f, audit.CheckpointFrame, 30)])
		}, audit.FindingMissing, 25, 30, 20},
		"a middle cut out": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			return slices.Delete(f, findFrame(f, audit.RecordFrame, 5), findFrame(f, audit.EdgeFrame, 20))
		}, audit.FindingMissing, 5, 20, 10},
		"a checkpoint by another key": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			tree, err := f[findFrame(f, audit.EdgeFrame, 20)].Tree()
			if err != nil {
				t.Fatal(err)
			}
			f[findFrame(f, audit.CheckpointFrame, 20)] = checkpointFrame(t, run, tree, 2)
			return f
		}, audit.FindingUnsigned, 10, 20, 30},
		"an edge forged along with a record": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			f[findFrame(f, audit.RecordFrame, 13)].Body = []byte(`{"kind":"decision"}`)
			tree := audit.NewTree()
			for _, fr := range f[:findFrame(f, audit.EdgeFrame, 20)] {
				if fr.Kind == audit.RecordFrame {
					tree.Append(audit.LeafHash(fr.Body))
				}
			}
			f[findFrame(f, audit.EdgeFrame, 20)] = audit.EdgeOf(run, tree)
			return f
		}, audit.FindingChanged, 20, 30, 10},
		"two trees signed": {func(t *testing.T, f []audit.Frame) []audit.Frame {
			tree := audit.NewTree()
			for i := range 30 {
				tree.Append(audit.Hash{byte(i)})
			}
			return append(f, checkpointFrame(t, run, tree, 1))
		}, audit.FindingFork, 30, 30, 30},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			r := verify(tc.change(t, auditLog(t, run, 30, nil)))
			if r.OK() {
				t.Errorf("the tampered log verifies as OK, want a failure: %+v", r.Runs)
			}
			if r.Runs[0].Proved != tc.proved {
				t.Errorf("proved records = %d, want %d; findings: %v", r.Runs[0].Proved, tc.proved, r.Findings())
			}
			if !slices.ContainsFunc(r.Findings(),
				func(f audit.Finding) bool { return f.Kind == tc.kind && f.From == tc.from && f.To == tc.to }) {
				t.Errorf("want a %s finding for records %d-%d, got %v", tc.kind, tc.from, tc.to, r.Findings())
			}
		})
	}
}

func TestVerifierDetectsMissingPreviousRun(t *testing.T) {
	t.Parallel()
	first := auditLog(t, run, 20, nil)
	root := verify(first).Runs[0].Root
	next := func(size string) []audit.Frame {
		return auditLog(t, run+1, 10, map[string]string{"previous_run": run.String(), "previous_size": size,
			"previous_root": root})
	}

	if r := verify(first, next("20")); !r.OK() {
		t.Errorf("verification of both intact runs failed: %v", r.Findings())
	}

	for name, r := range map[string]audit.Report{
		"dropped":   verify(next("20")),
		"shortened": verify(first[:findFrame(first, audit.RecordFrame, 10)], next("20")),
		"longer":    verify(first, next("21")),
	} {
		if !slices.ContainsFunc(r.Findings(), func(f audit.Finding) bool {
			return f.Kind == audit.FindingNoRun &&
				f.Run == (run+1).String()
		}) {
			t.Errorf("%s: findings = %v, want a FindingNoRun for the second run", name, r.Findings())
		}
	}
}

// Two processes wrote the same run, and the aggregator stored the other process's records. This process
// repeats its own records in its next run, so they must not be reported as missing.
func TestVerifierAcceptsRecordsRepeatedInNextRun(t *testing.T) {
	t.Parallel()
	first := auditLog(t, run, 20, nil)
	next := func(from int) []audit.Frame {
		tree := audit.NewTree()
		detail := []map[string]string{{"previous_run": run.String(), "previous_size": "25",
			"previous_root": "another"}}
		for i := from; i < 25; i++ {
			detail = append(detail,
				map[string]string{"of": audit.ID{Node: "n1", Run: run.String(), Seq: uint64(i)}.String()})
		}
		var out []audit.Frame
		for i, d := range detail {
			rec := audit.Record{Kind: audit.KindDecision, Time: testTime(20), Detail: d}
			if i == 0 {
				rec.Kind = audit.KindRun
			}
			out = append(out, audit.Frame{Run: run + 1, Seq: uint64(i), Body: rec.AppendJSON(nil)})
			tree.Append(audit.LeafHash(out[i].Body))
		}
		return append(out, checkpointFrame(t, run+1, tree, 1))
	}

	if r := verify(first, next(17)); !r.OK() || r.Findings()[0].Kind != audit.FindingCopied {
		t.Errorf("with all diverging records repeated: findings = %v, want an OK report that starts with FindingCopied",
			r.Findings())
	}
	if r := verify(first, next(22)); r.OK() {
		t.Errorf("report is OK although records 20 and 21 are in neither run, want a failure; findings: %v", r.Findings())
	}
}

func FuzzVerifier(f *testing.F) {
	good := auditLog(f, run, 30, nil)
	f.Add(encodeFrames(good))
	f.Add(encodeFrames(good[:7]))

	f.Fuzz(func(t *testing.T, data []byte) {
		var got []audit.Frame
		for at := 0; ; {
			fr, n, err := audit.DecodeFrame(data[at:])
			if err != nil || n == 0 {
				break
			}
			at += n
			got = append(got, fr)
		}

		r := verify(got)
		for _, rr := range r.Runs {
			if rr.Proved > rr.Records {
				t.Errorf("run has %d records but %d proved, want no more proved than there are records", rr.Records, rr.Proved)
			}
		}
	})
}

// The verifier accepts a deletion marker if the node signed the tree from which the log continues. The
// marker explains all missing records before it, even if another aggregator's part of the log starts
// elsewhere.
func TestVerifierAcceptsSignedDeletions(t *testing.T) {
	t.Parallel()
	all := auditLog(t, run, 30, nil)
	edge := func(size uint64) *audit.Tree {
		tree, err := all[findFrame(all, audit.EdgeFrame, size)].Tree()
		if err != nil {
			t.Fatal(err)
		}
		return tree
	}

	rest := all[findFrame(all, audit.RecordFrame, 20):]
	marked := func(size uint64) audit.Frame { return audit.DeletedEdge(run, edge(size), testTime(21+100*24*3600)) }
	signed := all[findFrame(all, audit.CheckpointFrame, 20)]

	for name, tc := range map[string]struct {
		frames []audit.Frame
		ok     bool
	}{
		"deleted":                       {append([]audit.Frame{marked(20), signed}, rest...), true},
		"deleted at another aggregator": {append([]audit.Frame{audit.EdgeOf(run, edge(10)), marked(20), signed}, rest...), true},
		"without a checkpoint":          {append([]audit.Frame{marked(20)}, rest...), false},
		"with an edge alone":            {append([]audit.Frame{audit.EdgeOf(run, edge(20)), signed}, rest...), false},
		"later records are missing":     {append([]audit.Frame{marked(10), all[findFrame(all, audit.CheckpointFrame, 10)]}, rest...), false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := verify(tc.frames)
			if r.OK() != tc.ok {
				t.Errorf("OK() = %t, want %t; findings: %v", r.OK(), tc.ok, r.Findings())
			}
			for _, f := range r.Findings() {
				if tc.ok && (f.Kind != audit.FindingDeleted || !strings.Contains(f.Text, " deleted after 100 days;")) {
					t.Errorf("unexpected finding: %s", f)
				}
			}
		})
	}
}
