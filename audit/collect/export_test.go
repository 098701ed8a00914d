package collect

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
)

// VerifyStore verifies a store's directory, or a copy of it. It returns an error only if the store cannot
// be read; problems with the audit log itself are in the report.
func VerifyStore(dir string, v *audit.Verifier) (audit.Report, error) {
	cfg := Config{Dir: dir}
	cfg.fill()
	a := newAggregator(cfg, func() error { return nil }) // takes no lock, because an aggregator may have the store open
	defer a.Close()
	if err := a.loadPacks(); err != nil {
		return audit.Report{}, err
	}

	keys, err := a.laneKeys("")
	for _, k := range keys {
		if k.lane == firstHand {
			err = errors.Join(err, verifyRun(a, k, v))
		}
	}
	return v.Report(), err
}

func verifyRun(a *Aggregator, k runKey, v *audit.Verifier) error {
	segments, err := listSegments(k.dir(a.cfg.Dir), a.archive)
	if err != nil {
		return err
	}

	c := cursor{run: k.run, segments: segments, damaged: func(text string) { v.Damaged(k.node, k.run, text) }}
	defer c.close()
	for {
		f, err := c.next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		v.Add(k.node, f)
	}
}

// Selects returns a reference predicate for the records that a filter selects, without any optimizations.
func Selects(f Filter) func(*audit.Record) bool {
	s := newSelector(f)
	return func(r *audit.Record) bool { return (f.Node == "" || r.Node == f.Node) && s.selects(r) }
}

// IndexedInMemory counts the segments whose index is in memory.
func (a *Aggregator) IndexedInMemory() (n int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, l := range a.runs {
		for range l.indexers.Range {
			n++
		}
	}
	return n
}

// Pass exports the records that are currently stored, and returns the error that Run would log.
func (e *Exporter) Pass(ctx context.Context) error {
	_, err := e.pass(ctx)
	return err
}

// WrapArchive wraps the object store that holds the aggregator's packs and index files.
func (a *Aggregator) WrapArchive(wrap func(objects.Store) objects.Store) {
	a.archive.objects = wrap(a.archive.objects)
}

// ScrubRate is the number of bytes that the scrubber reads in one tick.
const ScrubRate = scrubRate * int64(scrubTick/time.Second)

// Tick runs one tick of the scrubber, as Run does periodically.
func (s *Scrubber) Tick(ctx context.Context) error { return s.tick(ctx) }

// Mend repairs newly found damage, as Run does when a reader wakes it. It reports whether a reader had sent
// a wake-up.
func (s *Scrubber) Mend(ctx context.Context) (woken bool, err error) {
	select {
	case <-s.a.archive.damage.wake:
		return true, s.repairNew(ctx)
	default:
		return false, nil
	}
}

// CheckSegments reads all segments as a scrub pass does, but without the rate limit.
func (a *Aggregator) CheckSegments(ctx context.Context) error { return a.checkSegments(ctx) }

// CheckIndexFiles reads all index files as a scrub pass does, but without the rate limit. It returns their
// total size.
func (s *Scrubber) CheckIndexFiles(ctx context.Context) (size int64, err error) {
	for _, f := range s.a.archive.indexFiles() {
		size, err = size+f.Size, errors.Join(err, s.checkIndex(ctx, f))
	}
	return size, err
}

// Compare runs one copy round with each peer, as Run would.
func (c *Copier) Compare(ctx context.Context) {
	for _, name := range c.cfg.Peers() {
		p := &copyPeer{Copier: c, name: name, postponed: map[runKey]*postponed{}, quiet: c.a.cfg.Logger}
		c.peers[name] = p
		client, _, err := c.cfg.Connect(name)
		if err == nil {
			_, err = p.round(ctx, client)
		}
		p.report(c.a.cfg.Now(), false, err)
	}
}

// FileCost is the fixed overhead that a scrub pass adds to the size of each file.
const FileCost = fileCost
