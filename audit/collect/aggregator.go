package collect

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Aggregator stores the audit logs of all nodes. It serves AuditIngestService to nodes and AuditService to
// administrators, and expects calls to have been authorized already. Run performs its background work, and
// Close shuts it down.
type Aggregator struct {
	iapmeshv1.UnimplementedAuditIngestServiceServer
	iapmeshv1.UnimplementedAuditServiceServer

	cfg     Config
	metrics *metrics
	unlock  func() error // releases the directory lock; nil after Close
	changes changeLog
	offline bool // true if the store was opened read-only, without information about the mesh

	stopping atomic.Bool // true once records from nodes are no longer accepted

	archive  *archive
	bucket   *bucket            // nil if no bucket is configured
	stop     context.CancelFunc // cancels the archive's pending operations
	converts atomic.Bool        // true if the store's format allows packs
	upkeep   sync.Mutex         // held while converting a segment, merging index files or deleting records

	mu         sync.Mutex
	runs       map[runKey]*runLog // the open lanes
	known      map[runKey]bool    // every lane in the store; complete only if listed is true
	listed     bool
	changed    chan struct{}         // closed and replaced whenever records are stored
	storeErr   error                 // the last storage error; nil if the store is healthy
	remainders map[string]*remainder // by node; guarded by mu
	retired    map[string]time.Time  // unused index files, with the time they were retired
	exporters  []*Exporter
	// excess is the size limit's cutoff: files last written at or before this time were deleted.
	excess time.Time
}

// formatFile holds the format version of all files in a store, including the files of its exports. If it is
// missing, the version is 1.
const (
	formatFile     = ".format"
	formatSegments = 1
	formatPacks    = 2
)

func writeFormat(dir string, version int) error {
	content := fmt.Appendf(nil, "{\"version\":%d}\n", version)
	return atomicfile.Write(filepath.Join(dir, formatFile), content, 0o600)
}

// Open opens an aggregator's store, creating it if necessary. It returns Invalid if the configuration is
// invalid or the store has a newer format, and Conflict if another process has the store open.
func Open(cfg Config) (*Aggregator, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.fill()

	// Check the format before writing anything. Frames in another format would look like a torn write and be
	// truncated.
	format := filepath.Join(cfg.Dir, formatFile)
	if err := fileformat.CheckFile(format, formatPacks); err != nil {
		return nil, fmt.Errorf("open audit store: %w", err)
	}

	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fault.New(fault.Unavailable, "open audit store: %w", err)
	}
	unlock, err := atomicfile.Lock(os.OpenFile(filepath.Join(cfg.Dir, ".lock"), os.O_CREATE|os.O_RDWR, 0o600))
	if err != nil {
		return nil, fmt.Errorf("open audit store: %w", err)
	}
	if _, err := os.Lstat(format); err != nil {
		// Ignore the error, because a store on a full disk must still open. A missing format file implies this
		// same version.
		_ = writeFormat(cfg.Dir, formatSegments)
	}

	a := newAggregator(cfg, unlock)
	a.converts.Store(fileformat.CheckFile(format, formatSegments) != nil)
	if err := a.openArchive(); err != nil {
		return nil, errors.Join(fault.New(fault.Unavailable, "open audit store: %w", err), a.Close())
	}
	if err := a.openBucket(); err != nil {
		return nil, errors.Join(fmt.Errorf("open audit store: %w", err), a.Close())
	}
	return a, nil
}

func newAggregator(cfg Config, unlock func() error) *Aggregator {
	cfg.Dir = filepath.Clean(cfg.Dir)
	ctx, stop := context.WithCancel(context.Background())
	a := &Aggregator{cfg: cfg, metrics: newMetrics(cfg.Registerer), unlock: unlock, stop: stop,
		archive: newArchive(ctx, objects.Dir(filepath.Join(cfg.Dir, archiveDir)), cfg.Dir),
		runs:    map[runKey]*runLog{}, known: map[runKey]bool{}, changed: make(chan struct{}),
		remainders: map[string]*remainder{}, retired: map[string]time.Time{}}
	a.archive.damage = loadDamage(cfg.Dir)
	return a
}

func (a *Aggregator) openArchive() error {
	if err := errors.Join(objects.Dir(filepath.Join(a.cfg.Dir, archiveDir)).Tidy(), a.loadPacks()); err != nil {
		return err
	}
	damaged, err := a.archive.loadIndex()
	for _, o := range damaged {
		a.cfg.Logger.Warn("an audit index file is damaged; rebuilding it", "file", o.Name)
		a.retired[o.Name] = time.Time{}
	}
	return err
}

func (a *Aggregator) loadPacks() error {
	lanes, err := a.archive.loadPacks()
	for _, k := range lanes {
		a.known[k] = true
	}
	return err
}

func (a *Aggregator) isClosed() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.unlock == nil
}

// Close closes the store's files. Streams that are still open receive Unavailable and stop writing, because
// another process may have opened the directory by then.
func (a *Aggregator) Close() error {
	a.stop()
	a.upkeep.Lock()
	defer a.upkeep.Unlock()

	if a.bucket != nil {
		a.bucket.client.Close()
		a.archive.forgetDropped(time.Time{})
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	var errs []error
	for _, l := range a.runs {
		errs = append(errs, l.close())
	}
	a.runs = map[runKey]*runLog{}

	if a.unlock != nil {
		errs = append(errs, a.unlock())
		a.unlock = nil
	}
	return errors.Join(errs...)
}

// log returns the first-hand lane of a run.
func (a *Aggregator) log(node string, run audit.Run) (*runLog, error) {
	return a.lane(runKey{node, run, firstHand})
}

// lane returns a lane, opening it if necessary. A lane that does not exist on disk is returned empty.
func (a *Aggregator) lane(k runKey) (*runLog, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.unlock == nil {
		return nil, fault.New(fault.Unavailable, "open log %s of node %s: the audit store is closed", k.run, k.node)
	}
	if l := a.runs[k]; l != nil {
		return l, nil
	}

	l := &runLog{runKey: k, dir: k.dir(a.cfg.Dir), segmentBytes: a.cfg.SegmentBytes, daily: a.cfg.Keep > 0,
		archive: a.archive}
	if err := l.open(!a.offline); err != nil {
		a.storeErr = fault.New(fault.Unavailable, "open log %s of node %s: %w", k.run, k.node, err)
		return nil, a.storeErr
	}
	a.runs[k], a.known[k] = l, true
	return l, nil
}

// evictLane closes a lane so that its next use reloads it from disk. After a failed write, the in-memory
// state cannot be trusted.
func (a *Aggregator) evictLane(l *runLog) {
	// Close first, so that nothing writes during the reload. Only the contents on disk matter, so ignore the
	// error.
	_ = l.close()
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.runs[l.runKey] == l { // another stream may have reloaded the lane already
		delete(a.runs, l.runKey)
	}
}

// notifyStored wakes the goroutines that are waiting for new records.
func (a *Aggregator) notifyStored() {
	a.mu.Lock()
	defer a.mu.Unlock()
	close(a.changed)
	a.changed = make(chan struct{})
}

// setStoreErr records the result of a write to the store. A nil error marks the store as healthy.
func (a *Aggregator) setStoreErr(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.storeErr = err
}

// Healthy returns nil if records can be stored, and the last storage error otherwise. After a failure it
// probes the disk itself, because nodes may have switched to another aggregator and stopped writing here.
func (a *Aggregator) Healthy() error {
	a.mu.Lock()
	err := a.storeErr
	a.mu.Unlock()
	if err == nil {
		return nil
	}

	path := filepath.Join(a.cfg.Dir, ".probe")
	f, openErr := os.OpenFile(path, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if openErr != nil {
		return err
	}
	if errors.Join(writeSynced(f, make([]byte, fetchChunk), 0), f.Close(), os.Remove(path)) != nil {
		return err
	}
	a.setStoreErr(nil)
	return nil
}

// nodes returns the sorted names of the nodes whose audit logs are stored in dir.
func nodes(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "list audit store: %w", err)
	}
	var names []string
	for _, e := range entries {
		if e.IsDir() && audit.CheckName(e.Name()) == nil && e.Name() != archiveDir && e.Name() != keptDir {
			names = append(names, e.Name())
		}
	}
	return names, nil
}

// runsOf lists the stored runs of a node, oldest first.
func runsOf(dir, node string) ([]audit.Run, error) {
	entries, err := os.ReadDir(filepath.Join(dir, node))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fault.New(fault.Unavailable, "list audit store: %w", err)
	}
	var runs []audit.Run
	for _, e := range entries {
		if run, err := audit.ParseRun(e.Name()); err == nil && e.IsDir() {
			runs = append(runs, run)
		}
	}
	slices.Sort(runs)
	return runs, nil
}

// forkEvidence is the content of the "forked" file in a run's directory.
type forkEvidence struct {
	Time time.Time `json:"time"`
	Node string    `json:"node"`
	Run  string    `json:"run"`
	Seq  uint64    `json:"seq"`
	Text string    `json:"text"`
	// Shown holds the frames or signed checkpoint that contradict the stored log, verbatim.
	Shown []byte `json:"shown"`
}

// recordFork saves the evidence of a fork and marks the run so that further records are refused.
func (a *Aggregator) recordFork(l *runLog, fork *errFork, shown []byte) {
	a.metrics.forks.Inc()
	a.cfg.Logger.Error("a node has signed two different audit logs of the same run: treat it as "+
		"compromised, and revoke it", "peer", l.node, "run", l.run.String(),
		"seq", fork.seq, "reason", fork.text)

	l.mu.Lock()
	l.forked = true
	l.mu.Unlock()

	data, err := json.Marshal(forkEvidence{a.cfg.Now().UTC(), l.node, l.run.String(), fork.seq, fork.text,
		shown})
	if err == nil {
		if err = os.MkdirAll(l.dir, 0o700); err == nil {
			err = atomicfile.WriteNew(filepath.Join(l.dir, "forked"), data, 0o600)
		}
	}
	if err != nil && !errors.Is(err, fs.ErrExist) { // keep the first evidence
		a.cfg.Logger.Error("cannot store the evidence of two different audit logs", "peer", l.node, "run",
			l.run.String(), "error", err)
	}
}
