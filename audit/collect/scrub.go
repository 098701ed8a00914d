package collect

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The scrub pace is measured in ticks, so clock jumps do not affect it.
const (
	scrubTick = 2 * time.Second
	// scrubRate is the read rate in bytes per second. A pack counts with the size of its original segment.
	// docs/performance.md derives the rate from BenchmarkScrub.
	scrubRate = 128 << 10
	fileCost  = 64 << 10 // fixed overhead in bytes charged for each file

	// After a pass, the Scrubber pauses for restFactor times the pass's duration, clamped to minRest and
	// maxRest. A small store therefore costs almost nothing.
	restFactor = 10
	minRest    = time.Minute
	maxRest    = 24 * time.Hour
	// Bucket requests cost money, so only one pass per bucketPassEvery reads the bucket.
	bucketPassEvery = 7 * 24 * time.Hour

	retryTicks       = 5    // minimum ticks between attempts to repair a segment
	bucketRetryTicks = 1800 // like retryTicks for a segment in the bucket, which each attempt rereads
	gapCheckTicks    = 5    // ticks between checks for gaps in a small store
	saveTicks        = 30

	scrubFile = ".scrub"
)

// ScrubConfig provides the information about the mesh that a Scrubber needs. All functions except Unfinished
// are required.
type ScrubConfig struct {
	// Whole reports whether this aggregator should have the complete log, because it replicates from the others
	// or is the only aggregator.
	Whole func() bool
	// Acknowledged returns the ID of each node's first record that no aggregator has acknowledged. It omits the
	// nodes for which the mesh does not have this information.
	Acknowledged func() []audit.ID
	// Accepted returns all losses that owners have accepted.
	Accepted func(context.Context) ([]*iapmeshv1.AcceptedLoss, error)
	// Unfinished returns the nodes that have left the mesh permanently without reporting a clean shutdown with
	// all their records stored.
	Unfinished func() []*iapmeshv1.Node
}

// Scrubber continuously rereads an aggregator's files at a limited rate, and repairs the damaged ones. It
// also detects lost records. See the package documentation for details.
type Scrubber struct {
	a       *Aggregator
	copier  *Copier
	cfg     ScrubConfig
	quiet   *slog.Logger // limits repeated failures
	trouble atomic.Pointer[Trouble]

	// The following fields are used only by Run.
	state        scrubState
	queue        []scrubItem // the files remaining in this pass; nil until they are listed
	budget       int64       // bytes that the pass may currently read
	ticks        int
	gapCheckAt   int                // tick of the next check for gaps
	attempts     map[string]attempt // by the damaged segment's path
	retryAt      int                // tick before which no damaged segment is reread
	gaps         gaps
	accepted     map[string][]audit.Loss // accepted losses by node, cached for one tick; nil if not loaded
	evidence     []string                // names of the tampered files in keptDir
	storeReadErr error                   // set if the store cannot be read at all

	unfinished  map[string]unfinishedLog // by node, as of the last check
	unknownEnds []string                 // node names
}

// scrubState is the content of scrubFile.
type scrubState struct {
	Rest     time.Duration `json:"rest"`     // time until the next pass
	Position string        `json:"position"` // the last file that this pass has read
	Bytes    int64         `json:"bytes"`    // bytes read in this pass
	Skipped  bool          `json:"skipped"`  // true if this pass was unable to check a file
	Bucket   bool          `json:"bucket"`   // true if this pass also reads the bucket

	Ended       time.Time `json:"ended,omitzero"`        // end of the last pass that skipped nothing
	BucketBegan time.Time `json:"bucket_began,omitzero"` // start of the last pass that read the bucket

	Lost      []audit.Loss `json:"lost,omitempty"`
	LostSince time.Time    `json:"lost_since,omitzero"`
}

// scrubItem is a segment or an index file.
type scrubItem struct {
	name  string // a pass visits items in order of name
	lane  runKey
	index *indexFile // nil for a segment
}

// attempt is the result of the last attempt to repair a segment.
type attempt struct {
	next     int // tick at which the segment will be reread
	obstacle error
	accepted bool // true if the segment's loss had already been accepted
}

// NewScrubber returns a Scrubber for the copier's aggregator, which must have at most one. Call Run to start
// scrubbing.
func (c *Copier) NewScrubber(cfg ScrubConfig) *Scrubber {
	s := &Scrubber{a: c.a, copier: c, cfg: cfg, attempts: map[string]attempt{},
		gaps: gaps{previous: map[runKey]audit.ID{}}, quiet: retrylog.Limit(c.a.cfg.Logger)}
	if atomicfile.ReadJSON(filepath.Join(s.a.cfg.Dir, scrubFile), &s.state) != nil {
		s.state = scrubState{}
	}
	s.findEvidence()
	s.publish()
	return s
}

// Run scrubs until ctx is canceled. Call it only after the mesh's state is known.
func (s *Scrubber) Run(ctx context.Context) error {
	ticker := time.NewTicker(scrubTick)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			s.save()
			return nil
		case <-s.a.archive.damage.wake:
			s.log(ctx, s.repairNew(ctx))
		case <-ticker.C:
			s.log(ctx, s.tick(ctx))
		}
	}
}

// log logs at most one failure per minute.
func (s *Scrubber) log(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil {
		s.quiet.Warn("cannot check all files of the audit log; trying again later", "error", err)
	}
}

func (s *Scrubber) tick(ctx context.Context) error {
	s.ticks++
	s.accepted = nil
	errs := []error{s.continuePass(ctx), s.retry(ctx), s.repairNew(ctx), s.forgetVanished(ctx)}

	gapCheckDue := s.ticks >= s.gapCheckAt
	if gapCheckDue {
		s.gapCheckAt = s.ticks + gapCheckTicks*int(s.a.archiveInterval()/archivePause)
		_, err := s.a.storedRuns("")
		s.storeReadErr = nil
		if unreadable(err) {
			s.storeReadErr = err
		}
		s.findUnfinishedLogs()
		errs = append(errs, s.findLosses(ctx))
		s.findEvidence()
	} else if open, err := s.unaccepted(ctx, s.state.Lost); err == nil {
		s.noteLost(open)
	}

	if gapCheckDue || len(s.unknownEnds) > 0 {
		errs = append(errs, s.findUnknownEnds(ctx))
	}

	if s.ticks%saveTicks == 0 {
		s.save()
	}
	s.publish()
	return errors.Join(errs...)
}

func (s *Scrubber) save() {
	if s.a.isClosed() {
		return
	}
	if err := atomicfile.WriteJSON(filepath.Join(s.a.cfg.Dir, scrubFile), s.state); err != nil {
		s.a.cfg.Logger.Warn("cannot save the progress of the audit log integrity check", "error", err)
	}
}

// continuePass checks as many files as one tick's budget allows. A large file is read in one go and charged
// to the following ticks.
func (s *Scrubber) continuePass(ctx context.Context) error {
	const perTick = scrubRate * int64(scrubTick/time.Second)
	s.budget = min(s.budget+perTick, perTick)
	if s.state.Rest > 0 {
		s.state.Rest -= scrubTick
		return nil
	}

	if s.queue == nil {
		if err := s.list(); err != nil {
			return err
		}
	}

	var errs []error
	for s.budget > 0 && len(s.queue) > 0 {
		item := s.queue[0]
		read, err := s.check(ctx, item)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err != nil {
			s.state.Skipped, errs = true, append(errs, fmt.Errorf("%s: %w", item.name, err))
		}
		s.budget -= read + fileCost
		s.state.Bytes += read + fileCost
		s.state.Position, s.queue = item.name, s.queue[1:]
	}

	if len(s.queue) == 0 {
		errs = append(errs, s.endPass())
	}
	return errors.Join(errs...)
}

// list queues the files that the pass has not read yet. In a bucket, each aggregator reads only the objects
// that it is responsible for.
func (s *Scrubber) list() error {
	a := s.a
	runs, err := a.storedRuns("")
	if err != nil {
		return err
	}

	if now := a.cfg.Now(); s.state.Position == "" && now.Sub(s.state.BucketBegan).Abs() >= bucketPassEvery {
		s.state.Bucket, s.state.BucketBegan = true, now.UTC()
	}
	wanted := func(object string) bool { return s.state.Bucket && a.bucket.tends(object) || !a.inBucket(object) }

	s.queue = []scrubItem{}
	for _, l := range slices.Concat(runs...) {
		segments, _ := l.extent()
		for _, segment := range segments {
			if p := segment.packed(); p == nil || wanted(p.Name) {
				s.queue = append(s.queue, scrubItem{name: segment.path[len(a.cfg.Dir)+1:], lane: l.runKey})
			}
		}
	}
	for _, f := range a.archive.indexFiles() {
		if wanted(f.Name) {
			s.queue = append(s.queue, scrubItem{name: f.Name, index: f})
		}
	}

	s.queue = slices.DeleteFunc(s.queue, func(item scrubItem) bool { return item.name <= s.state.Position })
	slices.SortFunc(s.queue, func(x, y scrubItem) int { return cmp.Compare(x.name, y.name) })
	return nil
}

func (s *Scrubber) check(ctx context.Context, item scrubItem) (read int64, err error) {
	if item.index != nil {
		return item.index.Size, s.checkIndex(ctx, item.index)
	}
	path := filepath.Join(s.a.cfg.Dir, item.name)
	read, err = s.a.checkSegment(ctx, item.lane, path)
	if d := s.a.archive.damage.of(path); err == nil && d.State == damageAccepted {
		err = s.repair(ctx, d) // a copy may have become available
	}
	return read, err
}

// checkIndex verifies an index file, and discards it for rebuilding if it is corrupt or missing.
func (s *Scrubber) checkIndex(ctx context.Context, f *indexFile) error {
	source, err := s.a.uncached().Open(ctx, f.Object)
	if err == nil {
		defer source.Close()
		err = f.Check(ctxReader{ctx, source})
	}
	if lostIndex(err) {
		s.a.discardIndex(f, err)
		return nil
	}
	return err
}

func (s *Scrubber) endPass() error {
	passDuration := time.Duration(s.state.Bytes/scrubRate) * time.Second
	if !s.state.Skipped {
		s.state.Ended = s.a.cfg.Now().UTC()
	} else if s.state.Bucket {
		s.state.BucketBegan = time.Time{} // make the next pass read the bucket again
	}
	s.state.Rest = min(max(restFactor*passDuration, minRest), maxRest)
	s.state.Position, s.state.Bytes, s.state.Skipped, s.state.Bucket, s.queue = "", 0, false, false, nil
	s.save()
	return s.forgetDeleted()
}

// forgetDeleted removes replaced and accepted segments from the damage list once retention has deleted their
// records.
func (s *Scrubber) forgetDeleted() error {
	a := s.a
	for _, d := range a.archive.damage.where(func(d damage) bool { return d.State != damageOpen }) {
		h, err := a.holding(d.run())
		if err == nil && h.expired >= d.Records.next && !isMarkerPath(d.Segment) {
			err = (&repair{Scrubber: s, damage: d}).setState("")
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// repairNew checks the segments that readers have flagged as suspect, and makes the first attempt to repair
// each damaged segment.
func (s *Scrubber) repairNew(ctx context.Context) error {
	var errs []error
	for _, path := range s.a.archive.damage.takeSuspects() {
		if lane, ok := laneOf(s.a.cfg.Dir, path); ok {
			read, err := s.a.checkSegment(ctx, lane, path)
			s.budget, errs = s.budget-read, append(errs, err)
		}
	}

	attempts := map[string]attempt{}
	for _, d := range s.a.archive.damage.open() {
		path := d.path(s.a.cfg.Dir)
		last, tried := s.attempts[path]
		if !tried {
			s.publish() // publish first, because a peer may be slow to respond
			last = s.attempt(ctx, d)
		}
		if last.obstacle != nil {
			attempts[path] = last
		}
	}

	s.attempts = attempts
	s.publish()
	return errors.Join(errs...)
}

func (s *Scrubber) attempt(ctx context.Context, d damage) attempt {
	pause := retryTicks
	if d.Remote {
		pause = bucketRetryTicks
	}
	return attempt{next: s.ticks + pause, obstacle: s.repair(ctx, d)}
}

// retry makes another attempt to repair the segment that has waited longest, since the file may have been
// restored from a backup or a peer may be reachable again. Retries read at a quarter of the rate of a pass.
// Newly accepted losses are handled without reading the segment.
func (s *Scrubber) retry(ctx context.Context) error {
	var due *damage
	first := s.ticks + 1
	for _, d := range s.a.archive.damage.open() {
		path := d.path(s.a.cfg.Dir)
		last, tried := s.attempts[path]
		open, err := s.unaccepted(ctx, inventory{d.run(): d.Bad}.without(nil))
		switch {
		case !tried:
		case err == nil && len(open) == 0 && len(d.Bad) > 0 && !last.accepted:
			last = s.attempt(ctx, d)
			last.accepted = true
			s.attempts[path] = last
		case last.next < first && s.ticks >= s.retryAt:
			due, first = &d, last.next
		}
	}

	if due == nil {
		return nil
	}

	path := due.path(s.a.cfg.Dir)
	s.retryAt = s.ticks + int(4*due.Bytes/scrubRate/int64(scrubTick/time.Second))
	_, err := s.a.checkSegment(ctx, due.lane(), path)
	if d := s.a.archive.damage.of(path); d.State == damageOpen {
		next := s.attempt(ctx, d)
		next.accepted = s.attempts[path].accepted
		s.attempts[path] = next
	}
	return err
}

// laneOf returns the lane of a segment's path. It is the inverse of runKey.dir.
func laneOf(store, path string) (lane runKey, ok bool) {
	names := strings.Split(path[len(store)+1:], string(filepath.Separator))
	if len(names) < 3 {
		return lane, false
	}
	lane, err := parseRunKey(names[0], names[1])
	if len(names) > 3 {
		lane.lane = names[2]
	}
	return lane, err == nil
}

// findEvidence lists the tampered files in keptDir.
func (s *Scrubber) findEvidence() {
	entries, _ := os.ReadDir(filepath.Join(s.a.cfg.Dir, keptDir)) // the directory usually does not exist
	s.evidence = nil
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), changedSuffix) {
			s.evidence = append(s.evidence, e.Name())
		}
	}
}

// Trouble describes a problem with an aggregator's stored records.
type Trouble struct {
	Text  string
	Since time.Time // zero if unknown
}

// Trouble returns the current problem, or nil if there are no known damaged files or lost records other than
// accepted losses. It does not block.
func (s *Scrubber) Trouble() *Trouble { return s.trouble.Load() }

// publish updates the metrics and the result of Trouble.
func (s *Scrubber) publish() {
	if ended := s.state.Ended; !ended.IsZero() {
		s.a.metrics.scrubbed.Set(float64(ended.Unix()))
	}

	var t Trouble
	texts := s.lossTexts()
	if len(s.state.Lost) > 0 {
		t.Since = s.state.LostSince
	}
	if len(s.evidence) > 0 {
		texts = append(texts, fmt.Sprintf("audit records were tampered with and have been repaired: examine and "+
			"then remove %s/%s", keptDir, s.evidence[0]))
	}
	if open := s.a.archive.damage.open(); len(open) > 0 {
		d := slices.MinFunc(open, func(x, y damage) int { return x.Since.Compare(y.Since) })
		t.Since = cmp.Or(t.Since, d.Since)
		texts = append(texts, damageText(d, len(open), s.attempts[d.path(s.a.cfg.Dir)].obstacle))
	}
	if s.storeReadErr != nil {
		texts = append(texts, "the audit log cannot be read: "+s.storeReadErr.Error())
	}

	if len(texts) == 0 {
		s.trouble.Store(nil)
		return
	}
	t.Text = strings.Join(texts, "; ")
	s.trouble.Store(&t)
}

func damageText(d damage, files int, obstacle error) string {
	text := "audit log file " + d.Name
	if d.Remote {
		text = "audit log object " + d.Name
	}
	switch {
	case files > 1:
		text += fmt.Sprintf(" and %d more are damaged", files-1)
	case d.Changed:
		text += " was changed"
	default:
		text += " is damaged"
	}
	if obstacle == nil {
		return text + ": it is being repaired"
	}
	cause, _, _ := strings.Cut(obstacle.Error(), "\n")
	return text + ": " + cause
}
