//go:build unix

package collect_test

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// BenchmarkScrub reports the process's CPU time per MiB for each kind of file, with the files in the page
// cache.
func BenchmarkScrub(b *testing.B) {
	const records = 40_000
	c := newGenerator(1)
	w := &writtenRun{node: "n1", run: audit.Run(c.begin.UnixMilli() << 16)}
	for n := range records {
		w.bodies = append(w.bodies, new(c.record("n1", n/100)).AppendJSON(nil))
	}

	a := newArchiveFixture(b, func(c *collect.Config) { c.SegmentBytes = 0 })
	w.send(b, a.Aggregator, 0, records)
	var size int64
	for _, path := range a.files(b, ".segment") {
		size += sizeOf(path)
	}

	measure := func(name string, read func() (int64, error)) {
		b.Run(name, func(b *testing.B) {
			began, bytes := cpuTime(b), int64(0)
			for b.Loop() {
				bytes += must.Get(read())
			}
			b.ReportMetric((cpuTime(b)-began).Seconds()*1000/(float64(bytes)/(1<<20)), "cpu-ms/MiB")
		})
	}

	segments := func() (int64, error) { return size, a.CheckSegments(b.Context()) }
	measure("segment", segments)
	a.archive(b, 2*time.Hour)
	measure("pack", segments)
	scrubber := a.NewCopier(collect.CopierConfig{}).NewScrubber(collect.ScrubConfig{})
	measure("index", func() (int64, error) { return scrubber.CheckIndexFiles(b.Context()) })

	a = newArchiveFixture(b, func(c *collect.Config) { c.SegmentBytes = 1 }) // a pack for each checkpoint
	w.send(b, a.Aggregator, 0, 740)
	a.archive(b, 2*time.Hour)
	size = 0
	for _, path := range a.files(b, ".parquet") {
		size += sizeOf(path) + collect.FileCost
	}
	measure("small packs", segments)

	a = newArchiveFixture(b, nil)
	quiet := w.checkpointAfterEach(5000)
	dir := filepath.Join(a.dir, "n1", w.run.String())
	if err := errors.Join(os.MkdirAll(dir, 0o700),
		os.WriteFile(filepath.Join(dir, "00000000000000000000.segment"), quiet, 0o600)); err != nil {
		b.Fatal(err)
	}
	size = int64(len(quiet))
	measure("segment of a quiet node", segments)
}

// checkpointAfterEach returns a segment that contains the first records of the run, each followed by a
// checkpoint.
func (w *writtenRun) checkpointAfterEach(records int) []byte {
	tree := audit.NewTree()
	frames := runFrames{audit.EdgeOf(w.run, tree)}
	for seq, body := range w.bodies[:records] {
		tree.Append(audit.LeafHash(body))
		note := must.Get(audit.Checkpoint{Mesh: "m", Node: w.node, Run: w.run, Size: tree.Size(), Root: tree.Root(),
			Time: time.Now()}.Sign(audit.SignWith(key(w.node))))
		frames = append(frames, audit.Frame{Run: w.run, Seq: uint64(seq), Body: body},
			audit.Frame{Kind: audit.CheckpointFrame, Run: w.run, Seq: tree.Size(), Body: note}, audit.EdgeOf(w.run, tree))
	}
	return frames.frames()
}

func sizeOf(path string) int64 {
	return must.Get(os.Stat(path)).Size()
}

func cpuTime(b *testing.B) time.Duration {
	var used syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &used); err != nil {
		b.Fatal(err)
	}
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}
