package collect

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	exportBatch = 500 // maximum number of records in a batch
	// exportBytes limits the size of a batch. A hostile node can write large records, and export formats
	// enlarge them further.
	exportBytes = 1 << 20
	exportPause = time.Second // minimum time between polls of the store, and the first retry delay
)

// ErrRefused indicates that a receiver permanently rejects the records, so retrying will not help.
var ErrRefused = fault.New(fault.Invalid, "the receiver rejected the records")

// Exporter sends every stored record to one receiver, at least once. A run's records are sent in order, and a
// node's runs are sent one after another. Only one batch is kept in memory, so records wait in the store
// while the receiver is unavailable. A damaged file holds back its node's later records until it is repaired
// (see exportdamaged.go).
type Exporter struct {
	a        *Aggregator
	name     string
	path     string // the file that stores the export positions
	send     func(context.Context, []Entry) error
	sent     prometheus.Counter
	refused  prometheus.Counter
	quiet    *slog.Logger // limits repeated failures
	known    []Entry      // a single record that the receiver is believed to accept
	searched time.Time    // timestamp of the last record that acceptsOther tried
	progress exportProgress

	// mu guards the fields below, including the contents of each run. Only Run writes them, and the waiting
	// method reads them concurrently.
	mu    sync.Mutex
	runs  map[runKey]*exportedRun
	taken map[string]exportPosition // by node/run
}

// exportPosition records how much of a run the receiver has accepted.
type exportPosition struct {
	Segment string `json:"segment"` // name of the last file read
	End     int64  `json:"end"`     // read offset in that file
	Next    uint64 `json:"next"`    // seq of the first record not yet accepted
}

// exportedRun is an exporter's read state for one run.
type exportedRun struct {
	key  runKey
	log  laneReader
	next uint64 // seq of the first unread record

	open     bool // whether the aggregator had the run open at the last refresh
	segments []segment
	size     uint64   // tree size at the end of segments
	damaged  []damage // the run's damaged segments, including those already replaced
	detour   position // read position in the lane that substitutes for a damaged segment
}

// NewExporter returns an Exporter that resumes where the last exporter with the same name stopped. It returns
// Unavailable if the saved position cannot be read.
//
// send must return nil only once the receiver has accepted all entries. After an error, the entries are sent
// again. After ErrRefused, they are sent in smaller batches.
func (a *Aggregator) NewExporter(name string, send func(context.Context, []Entry) error) (*Exporter, error) {
	e := &Exporter{a: a, name: name, path: filepath.Join(a.cfg.Dir, "export-"+name+".json"),
		runs: map[runKey]*exportedRun{}, taken: map[string]exportPosition{},
		quiet: retrylog.Limit(a.cfg.Logger)}
	e.progress.now, e.send = a.cfg.Now, e.progress.watching(send)
	if err := atomicfile.ReadJSON(e.path, &e.taken); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fault.New(fault.Unavailable, "audit export %s: cannot read the saved position: %w; if you "+
			"move %s aside, the export resends all records", name, err, e.path)
	}
	e.sent, e.refused = a.metrics.export(name, e.waiting)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.exporters = append(a.exporters, e)
	return e, nil
}

// Run exports records until ctx is canceled.
func (e *Exporter) Run(ctx context.Context) error {
	var counting sync.WaitGroup
	counting.Go(func() { e.countWaiting(ctx) })
	defer func() {
		counting.Wait()
		e.progress.setWaiting(uint64(e.waiting()), true)
	}()

	for ctx.Err() == nil {
		e.a.mu.Lock()
		changed := e.a.changed
		e.a.mu.Unlock()
		pause := time.After(exportPause)

		more, err := e.pass(ctx)
		if err != nil {
			e.failed(ctx, err)
		}
		if more {
			continue
		}

		if err == nil {
			e.progress.catchUp()
			_ = wait.For(ctx, changed)
		}
		_ = wait.For(ctx, pause)
	}
	return ctx.Err()
}

// failed records a failure, and logs at most one failure per minute.
func (e *Exporter) failed(ctx context.Context, err error) {
	if ctx.Err() != nil {
		return
	}

	e.progress.fail(err)
	e.quiet.Error("cannot export the audit log; the records are kept and will be sent later",
		"export", e.name, "error", err)
}

// pass exports the currently stored records, at most one batch per node, so that a busy node does not delay
// the others. An unreadable run holds back the later runs of the same node.
func (e *Exporter) pass(ctx context.Context) (more bool, err error) {
	runs, err := e.listRuns(ctx)
	errs := []error{err}
	var b batch
	var read []*exportedRun
	var skipNode string // the node to skip for the rest of this pass
	for _, r := range runs {
		if r.key.node == skipNode {
			continue
		}

		before, next := r.log.cursor.at, r.next
		err = e.read(ctx, r, &b)
		if r.log.cursor.at != before || len(r.damaged) > 0 && r.next != next {
			read = append(read, r)
		}
		if err != nil {
			errs, skipNode = append(errs, err), r.key.node
		}

		if b.full() {
			errs = append(errs, e.deliver(ctx, b.entries, read))
			more, skipNode, b, read = true, r.key.node, batch{}, nil
		}
		if ctx.Err() != nil {
			return false, ctx.Err()
		}
	}

	return more, errors.Join(append(errs, e.deliver(ctx, b.entries, read))...)
}

// listRuns returns the stored runs, grouped by node, oldest first.
func (e *Exporter) listRuns(ctx context.Context) (runs []*exportedRun, err error) {
	keys, err := e.a.laneKeys("")
	errs := []error{err}
	var failed string // the node that has an unreadable run
	for _, k := range keys {
		if k.lane != firstHand || k.node == failed {
			continue
		}
		r, err := e.refresh(k)
		if err != nil {
			errs = append(errs, fault.New(fault.Unavailable, "read run %s of %s: %w", k.run, k.node, err))
			failed = k.node
			continue
		}
		runs = append(runs, r)
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	return runs, errors.Join(errs...)
}

// refresh updates a run's list of stored segments. It does not open the run's log, because that would delay
// nodes that are sending records.
func (e *Exporter) refresh(k runKey) (*exportedRun, error) {
	r := e.runs[k]
	dir := filepath.Join(e.a.cfg.Dir, k.node, k.run.String())
	if r == nil {
		taken := e.taken[k.String()]
		r = &exportedRun{key: k, next: taken.Next, size: taken.Next, open: true,
			log: laneReader{e.a.recordReader(k.node), cursor{run: k.run, strict: true}}}
		if taken.Segment != "" {
			r.log.cursor.at = position{filepath.Join(dir, taken.Segment), taken.End}
		}
	}

	e.a.mu.Lock()
	l := e.a.runs[k]
	e.a.mu.Unlock()
	segments, size := r.segments, r.size
	if l != nil {
		segments, size = l.extent()
	} else if r.open {
		grown, err := r.log.cursor.at.grown(dir, e.a.archive)
		if err != nil {
			return nil, err
		}
		if grown {
			found, tree, _, err := proved(dir, k.run, e.a.archive)
			if err != nil {
				return nil, err
			}
			if tree != nil {
				segments, size = found, tree.Size()
			}
		}
	}

	e.mu.Lock()
	defer e.mu.Unlock()
	r.open, r.segments, r.size = l != nil, segments, size
	if at := &r.log.cursor.at; size > r.next && firstOf(at.path) == r.next {
		// Reread the file from its start. It had no records when last read, and may have been recreated since.
		at.end = 0
	}
	e.runs[k], r.log.cursor.segments = r, segments
	r.leaveOutDamaged(e.a.archive.damage)
	return r, nil
}

// extent returns the lane's durable segments and the tree size at their end.
func (l *runLog) extent() ([]segment, uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.segments), l.tree.Size()
}

// grown reports whether a lane has data beyond the read position.
func (read position) grown(dir string, packs *archive) (bool, error) {
	segments, err := listSegments(dir, packs)
	if err != nil || len(segments) == 0 {
		return false, err
	}
	last := segments[len(segments)-1]
	return last.path != read.path || last.end > read.end, nil
}

// batch is a group of records that are sent to the receiver together.
type batch struct {
	entries []Entry
	bytes   int64 // bytes read from the store for these entries
}

func (b *batch) full() bool { return len(b.entries) >= exportBatch || b.bytes >= exportBytes }

// read adds a run's next records to a batch until the batch is full.
func (e *Exporter) read(ctx context.Context, r *exportedRun, b *batch) error {
	if e.a.cfg.Writer != nil {
		r.log.writer = e.a.cfg.Writer(r.key.node)
	}

	c := &r.log.cursor
	defer c.close() // the cursor keeps its position
	for !b.full() {
		before := c.at
		entry, err := r.log.next(ctx, &selector{})
		reached := r.size
		if entry != nil {
			reached = entry.ID.Seq
		}

		if d, found := r.damagedBefore(reached); found && err == nil {
			c.close()
			c.at = before
			if err := e.readDamaged(ctx, r, d, b); err != nil {
				return err
			}
			continue
		}

		if err == nil {
			err = e.passedOver(r.key, c, r.next, reached)
		}
		if err != nil {
			c.at = before
			if e.a.bucket != nil && errors.Is(c.unread, fs.ErrNotExist) {
				e.a.bucket.missed.Store(true) // another aggregator may have deleted the pack
			}
			c.unread = nil
			return err
		}

		b.bytes += c.at.end
		if c.at.path == before.path {
			b.bytes -= before.end
		}
		if entry == nil {
			r.next = r.size
			break
		}
		r.next = entry.ID.Seq + 1
		b.entries = append(b.entries, *entry)
	}
	return nil
}

// deliver retries a batch until the receiver accepts it, and then saves the runs' read positions.
func (e *Exporter) deliver(ctx context.Context, batch []Entry, read []*exportedRun) error {
	retry := wait.Backoff{First: exportPause, Max: time.Minute}
	for first := true; len(batch) > 0; first = false {
		e.progress.attempt(first)
		if e.known == nil {
			e.known = slices.Clone(batch[len(batch)-1:])
		}
		err := e.sendBatch(ctx, batch)
		if err == nil {
			break
		}
		e.failed(ctx, err)
		if err := wait.Sleep(ctx, retry.Next()); err != nil {
			return err
		}
	}

	if len(read) == 0 {
		return nil
	}
	e.mu.Lock()
	for _, r := range read {
		at := r.log.cursor.at
		e.taken[r.key.String()] = exportPosition{filepath.Base(at.path), at.end, r.next}
	}
	e.mu.Unlock()

	if err := atomicfile.WriteJSON(e.path, e.taken); err != nil {
		return fault.New(fault.Unavailable, "save the export position: %w", err)
	}
	return nil
}

// sendBatch sends records to the receiver. If the receiver refuses them, sendBatch bisects the batch down to
// a single record. That record is skipped only if the receiver is currently accepting other records.
// Otherwise the receiver is at fault, and all records wait.
func (e *Exporter) sendBatch(ctx context.Context, entries []Entry) error {
	rejected := 0
	err := e.send(CountRejections(ctx, &rejected), entries)
	switch half := len(entries) / 2; {
	case err == nil:
		e.refused.Add(float64(rejected))
		e.sent.Add(float64(len(entries) - rejected))
		e.known = slices.Clone(entries[len(entries)-1:])
		e.progress.accept(len(entries))
		return nil
	case !errors.Is(err, ErrRefused):
		return err
	case half > 0:
		if err := e.sendBatch(ctx, entries[:half]); err != nil {
			return err
		}
		return e.sendBatch(ctx, entries[half:])
	case !e.acceptsOther(ctx, entries[0]) || !errors.Is(e.send(ctx, entries), ErrRefused):
		return err
	}

	e.refused.Inc()
	e.a.cfg.Logger.Error("the export receiver rejected audit records; they were skipped",
		"export", e.name, "records", 1, "record", entries[0].ID.String(), "reason", err)
	return nil
}

// acceptsOther reports whether the receiver accepts any record other than the refused one. It first tries
// e.known. If that is refused too, the receiver may refuse all old records, as Loki does, so acceptsOther
// tries one record from each later batch, and the last record. Each is tried once, oldest first, because a
// receiver may also refuse records that are much older than its newest record.
func (e *Exporter) acceptsOther(ctx context.Context, refused Entry) bool {
	err := ErrRefused
	try := func(other Entry) {
		if other.ID == refused.ID {
			return
		}
		if err = e.send(ctx, []Entry{other}); err == nil {
			e.known = []Entry{other}
		}
	}

	try(e.known[0])
	if !errors.Is(err, ErrRefused) {
		return err == nil
	}

	later := Filter{From: e.searched, To: e.a.cfg.Now()} // a node can write arbitrary timestamps
	if at := refused.Record.Time; at.After(later.From) && at.Before(later.To) {
		later.From = at
	}

	var last Entry
	passed := 0
	for other, unreadable := range e.a.Records(ctx, later) {
		if unreadable != nil {
			break
		}
		if last, passed = other, passed+1; passed == exportBatch {
			try(last)
			if !errors.Is(err, ErrRefused) {
				return err == nil
			}
			e.searched, passed = last.Record.Time, 0
		}
	}

	if passed > 0 {
		try(last)
		if errors.Is(err, ErrRefused) {
			e.searched = last.Record.Time
		}
	}
	return err == nil
}

// waiting returns the number of stored records that the receiver has not accepted yet.
func (e *Exporter) waiting() float64 {
	e.a.mu.Lock()
	open := maps.Clone(e.a.runs)
	e.a.mu.Unlock()
	maps.DeleteFunc(open, func(k runKey, _ *runLog) bool { return k.lane != firstHand })

	e.mu.Lock()
	defer e.mu.Unlock()
	var sum uint64
	add := func(k runKey, segments []segment, size uint64) {
		if len(segments) > 0 {
			sum += size - min(size, max(firstOf(segments[0].path), e.taken[k.String()].Next))
		}
	}

	for k, l := range open {
		segments, size := l.extent()
		add(k, segments, size)
	}
	for k, r := range e.runs {
		if open[k] == nil {
			add(k, r.segments, r.size)
		}
	}
	return float64(sum)
}

func (k runKey) String() string { return k.node + "/" + k.run.String() }
