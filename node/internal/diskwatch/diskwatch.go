// Package diskwatch notices a disk that hangs. Such a disk returns no error: writes just do not come back.
//
// A Watch times the writes that its callers announce, and makes a small one of its own in each directory, so
// that it also knows of a disk that nobody uses now. It counts its own looks, not seconds: neither a step of
// the clock nor a pause of the whole process looks like a disk that hangs.
//
// It leaves to others what to do then, and writes that fail.
package diskwatch

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	// HangsAfter is how long one write may take. A busy machine needs seconds now and then.
	HangsAfter = 10 * time.Second
	// A disk is of no more use if slowWrites in a row take longer than slowAfter: no request waits that long.
	slowAfter  = 5 * time.Second
	slowWrites = 3

	lookEvery  = time.Second
	probeEvery = 4 * time.Second
	probeName  = ".disk-probe"
)

// Watch watches the disks of some directories. All its methods but Add may be called concurrently.
type Watch struct {
	Logger      *slog.Logger
	BeforeWrite func(dir string) // for tests, which hold a write there; may be nil

	disks []*Disk
	looks atomic.Int64
}

// Disk is the disk of one directory.
type Disk struct {
	watch   *Watch
	dir     string
	trouble atomic.Pointer[error] // by the last look

	mu      sync.Mutex
	pending map[int64]int // how many writes are under way, by the look after which they began
	slow    int           // how many of the last writes were slow
}

// Add watches a directory, which need not exist yet. Call it before Run.
func (w *Watch) Add(dir string) *Disk {
	d := &Disk{watch: w, dir: dir, pending: map[int64]int{}}
	w.disks = append(w.disks, d)
	return d
}

// Run watches until ctx ends and its own writes have come back.
func (w *Watch) Run(ctx context.Context) {
	var probes sync.WaitGroup
	defer probes.Wait()
	for _, d := range w.disks {
		probes.Go(func() { d.probe(ctx) })
	}
	for range wait.Ticks(ctx, lookEvery) {
		w.looks.Add(1)
		for _, d := range w.disks {
			d.look(&probes)
		}
	}
}

// Writing says that a write begins. Call done when it has come back, with whatever result.
func (d *Disk) Writing() (done func()) {
	began := d.watch.looks.Load()
	d.mu.Lock()
	d.pending[began]++
	d.mu.Unlock()
	if d.watch.BeforeWrite != nil {
		d.watch.BeforeWrite(d.dir)
	}
	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.pending[began]--
		if d.pending[began] == 0 {
			delete(d.pending, began)
		}
		d.slow++
		if d.since(began) < slowAfter {
			d.slow = 0
		}
	}
}

// Trouble says that the disk hangs, and names the directory. It is nil while the disk works.
func (d *Disk) Trouble() error {
	if err := d.trouble.Load(); err != nil {
		return *err
	}
	return nil
}

// since is how long the process has run at least since a write began.
func (d *Disk) since(began int64) time.Duration {
	return time.Duration(d.watch.looks.Load()-began-1) * lookEvery
}

// look logs in a goroutine of the group: the log may be on the same disk.
func (d *Disk) look(group *sync.WaitGroup) {
	err := d.judge()
	switch before := d.trouble.Swap(&err); {
	case err != nil && (before == nil || *before == nil):
		group.Go(func() { d.watch.Logger.Error("a disk hangs", "dir", d.dir, "error", err) })
	case err == nil && before != nil && *before != nil:
		group.Go(func() { d.watch.Logger.Info("the disk works again", "dir", d.dir) })
	}
}

func (d *Disk) judge() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	for began := range d.pending {
		if d.since(began) >= HangsAfter {
			return fault.New(fault.Unavailable, "the disk holding %s is stalled: a write has not "+
				"returned for over %s", d.dir,
				HangsAfter)
		}
	}
	if d.slow >= slowWrites {
		return fault.New(fault.Unavailable, "the disk holding %s is stalled: each write "+
			"takes over %s", d.dir, slowAfter)
	}
	return nil
}

// probe writes to a file without a name, which no backup and no listing meets.
func (d *Disk) probe(ctx context.Context) {
	var f *os.File
	defer func() { _ = f.Close() }() // nil is only an error
	path := filepath.Join(d.dir, probeName)
	for range wait.Ticks(ctx, probeEvery) {
		done, named := d.Writing(), false
		if f == nil {
			f, _ = os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600) // an error is an answer, too
			named = f != nil && os.Remove(path) != nil
		}
		if _, err := f.WriteAt([]byte{0}, 0); err == nil {
			_ = f.Sync()
		}
		if named { // Windows removes no open file
			_ = f.Close()
			_ = os.Remove(path)
			f = nil
		}
		done()
	}
}
