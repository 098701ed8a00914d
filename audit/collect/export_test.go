package collect

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
)

// VerifyStore verifies a store's directory, or a copy of it. The error says that it could not be read: what
// is wrong with the audit log is in the report.
func VerifyStore(dir string, v *audit.Verifier) (audit.Report, error) {
	cfg := Config{Dir: dir}
	cfg.fill()
	a := newAggregator(cfg, func() error { return nil }) // an aggregator may have it open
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

// Selects returns the definition of what a filter selects, without any shortcut.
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

// Pass exports what is stored now, and returns what Run would log.
func (e *Exporter) Pass(ctx context.Context) error {
	_, err := e.pass(ctx)
	return err
}

// WrapArchive puts something between the aggregator and its packs and index files.
func (a *Aggregator) WrapArchive(wrap func(objects.Store) objects.Store) {
	a.archive.objects = wrap(a.archive.objects)
}

// ScrubRate is how many bytes a pass reads in one tick.
const ScrubRate = scrubRate * int64(scrubTick/time.Second)

// Tick does what Run does each tick.
func (s *Scrubber) Tick(ctx context.Context) error { return s.tick(ctx) }

// Mend does what Run does when a reader wakes it, and reports whether one has.
func (s *Scrubber) Mend(ctx context.Context) (woken bool, err error) {
	select {
	case <-s.a.archive.damage.wake:
		return true, s.repairNew(ctx)
	default:
		return false, nil
	}
}

// CheckSegments reads all segments as a pass does, but at once.
func (a *Aggregator) CheckSegments(ctx context.Context) error { return a.checkSegments(ctx) }

// CheckIndexFiles does the same with the index, and returns its size.
func (s *Scrubber) CheckIndexFiles(ctx context.Context) (size int64, err error) {
	for _, f := range s.a.archive.indexFiles() {
		size, err = size+f.Size, errors.Join(err, s.checkIndex(ctx, f))
	}
	return size, err
}

// Compare does one round with each peer, as Run would.
func (c *Copier) Compare(ctx context.Context) {
	for _, name := range c.cfg.Peers() {
		p := &copyPeer{Copier: c, name: name, postponed: map[runKey]*postponed{}}
		c.peers[name] = p
		client, _, err := c.cfg.Connect(name)
		if err == nil {
			_, err = p.round(ctx, client)
		}
		p.report(c.a.cfg.Now(), false, err)
	}
}

// FileCost is what a pass adds to the size of each file.
const FileCost = fileCost
