package disk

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
	// HangsAfter is how long one write may take before the disk is considered stalled. On a busy machine,
	// writes occasionally take seconds.
	HangsAfter = 10 * time.Second
	// A disk is also considered stalled if slowWrites consecutive writes take longer than slowAfter, because no
	// request waits that long.
	slowAfter  = 5 * time.Second
	slowWrites = 3

	checkEvery = time.Second
	probeEvery = 4 * time.Second
	probeName  = ".disk-probe"
)

// Watch monitors the disks that hold a set of directories. All methods except Add may be called concurrently.
type Watch struct {
	Logger      *slog.Logger
	BeforeWrite func(dir string) // an optional hook that lets tests block a write

	disks []*Disk
	ticks atomic.Int64
}

// Disk tracks the writes to the disk that holds one directory.
type Disk struct {
	watch   *Watch
	dir     string
	trouble atomic.Pointer[error] // the result of the last check

	mu      sync.Mutex
	pending map[int64]int // the number of writes in progress, by the tick after which they started
	slow    int           // the number of consecutive slow writes
}

// Add watches a directory, which need not exist yet. Call it before Run.
func (w *Watch) Add(dir string) *Disk {
	d := &Disk{watch: w, dir: dir, pending: map[int64]int{}}
	w.disks = append(w.disks, d)
	return d
}

// Run monitors the disks until ctx is canceled and its probe writes have returned.
func (w *Watch) Run(ctx context.Context) {
	var probes sync.WaitGroup
	defer probes.Wait()
	for _, d := range w.disks {
		probes.Go(func() { d.probe(ctx) })
	}
	for range wait.Ticks(ctx, checkEvery) {
		w.ticks.Add(1)
		for _, d := range w.disks {
			d.check(&probes)
		}
	}
}

// Writing marks the start of a write. Call done when the write returns, whether or not it succeeded.
func (d *Disk) Writing() (done func()) {
	began := d.watch.ticks.Load()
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

// Trouble returns an error that names the directory if the disk is stalled, and nil otherwise.
func (d *Disk) Trouble() error {
	if err := d.trouble.Load(); err != nil {
		return *err
	}
	return nil
}

// since returns a lower bound on how long the process has been running since the given tick.
func (d *Disk) since(began int64) time.Duration {
	return time.Duration(d.watch.ticks.Load()-began-1) * checkEvery
}

// check updates the disk's status and logs any change. It logs from a goroutine in group, because the log may
// be on the stalled disk.
func (d *Disk) check(group *sync.WaitGroup) {
	err := d.diagnose()
	switch before := d.trouble.Swap(&err); {
	case err != nil && (before == nil || *before == nil):
		group.Go(func() { d.watch.Logger.Error("a disk has stalled", "dir", d.dir, "error", err) })
	case err == nil && before != nil && *before != nil:
		group.Go(func() { d.watch.Logger.Info("the disk works again", "dir", d.dir) })
	}
}

func (d *Disk) diagnose() error {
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

// probe periodically writes to an unlinked file, so that the file appears in no backup or directory listing.
func (d *Disk) probe(ctx context.Context) {
	var f *os.File
	defer func() { _ = f.Close() }() // closing a nil file just returns an error
	path := filepath.Join(d.dir, probeName)

	for range wait.Ticks(ctx, probeEvery) {
		done, named := d.Writing(), false
		if f == nil {
			f, _ = os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600) // an error also shows that the disk responds
			named = f != nil && os.Remove(path) != nil
		}

		if _, err := f.WriteAt([]byte{0}, 0); err == nil {
			_ = f.Sync()
		}

		if named { // Windows cannot remove an open file
			_ = f.Close()
			_ = os.Remove(path)
			f = nil
		}
		done()
	}
}
