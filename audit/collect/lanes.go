package collect

import (
	"bytes"
	"cmp"
	"errors"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// A run is stored in lanes. Each lane is a runLog, which is append-only but may skip records. The first-hand
// lane holds the records that the node sent to this aggregator. The other lanes hold copies and are stored in
// its subdirectories. Lanes may overlap.
const (
	firstHand  = ""
	copyPrefix = "copy-"
)

// runKey identifies a lane of a run.
type runKey struct {
	node string
	run  audit.Run
	lane string
}

func (k runKey) dir(store string) string { return filepath.Join(store, k.node, k.run.String(), k.lane) }

func (k runKey) compare(o runKey) int {
	return cmp.Or(cmp.Compare(k.node, o.node), cmp.Compare(k.run, o.run), cmp.Compare(k.lane, o.lane))
}

// storedLanes lists the lanes that have a directory.
func storedLanes(dir string) ([]runKey, error) {
	names, err := nodes(dir)
	if err != nil {
		return nil, err
	}

	var keys []runKey
	for _, node := range names {
		runs, err := runsOf(dir, node)
		if err != nil {
			return nil, err
		}
		for _, run := range runs {
			k := runKey{node, run, firstHand}
			entries, err := os.ReadDir(k.dir(dir))
			if err != nil {
				return nil, fault.New(fault.Unavailable, "list audit store: %w", err)
			}
			keys = append(keys, k)
			for _, e := range entries {
				if e.IsDir() && strings.HasPrefix(e.Name(), copyPrefix) {
					keys = append(keys, runKey{node, run, e.Name()})
				}
			}
		}
	}
	return keys, nil
}

// laneKeys returns the lanes of the given node, or of all nodes if the name is empty, sorted by node, run and
// lane.
func (a *Aggregator) laneKeys(only string) ([]runKey, error) {
	if only != "" {
		if err := audit.CheckName(only); err != nil {
			return nil, err
		}
	}
	if err := a.bucket.waitLoaded(); err != nil {
		return nil, err
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.listed {
		keys, err := storedLanes(a.cfg.Dir)
		if err != nil {
			return nil, err
		}
		for _, k := range keys {
			a.known[k] = true
		}
		a.listed = true
	}
	return slices.DeleteFunc(slices.SortedFunc(maps.Keys(a.known), runKey.compare),
		func(k runKey) bool { return only != "" && k.node != only }), nil
}

// storedRuns returns the lanes of the given node, or of all nodes if the name is empty. The lanes are grouped
// by run, and sorted by node and run.
func (a *Aggregator) storedRuns(only string) ([][]*runLog, error) {
	keys, err := a.laneKeys(only)
	if err != nil {
		return nil, err
	}
	var runs [][]*runLog
	for i, k := range keys {
		l, err := a.lane(k)
		if err != nil {
			return nil, err
		}
		if i == 0 || k.node != keys[i-1].node || k.run != keys[i-1].run {
			runs = append(runs, nil)
		}
		runs[len(runs)-1] = append(runs[len(runs)-1], l)
	}
	return runs, nil
}

// has reports whether a segment is in the lane. It waits for any deletion in progress.
func (l *runLog) has(path string) bool {
	segments, _ := l.extent()
	_, found := slices.BinarySearchFunc(segments, path, comparePath)
	return found
}

// stretch is a segment and its record range [first, next).
type stretch struct {
	segment
	first, next uint64
}

// stretches returns the lane's durable segments with their record ranges. A marker has an empty range.
func (l *runLog) stretches() ([]stretch, error) { return l.stretchesIf(true) }

// stretchesIf is like stretches, but if exact is false, the end of a record range may be overestimated.
func (l *runLog) stretchesIf(exact bool) ([]stretch, error) {
	segments, size := l.extent()
	all := make([]stretch, len(segments))
	for i, s := range segments {
		all[i] = stretch{s, firstOf(s.path), size}
		if isMarkerPath(s.path) {
			all[i].next = all[i].first
		} else if p := s.packed(); p != nil {
			all[i].next = p.next
		} else if exact && i < len(segments)-1 {
			var err error
			if all[i].next, err = l.nextAfter(s); err != nil {
				return nil, err
			}
		}
	}
	return all, nil
}

// nextAfter returns the sequence number after the last record of a closed segment. The following segment's
// name cannot be used for this, because the lane may skip records.
func (l *runLog) nextAfter(s segment) (uint64, error) {
	if next, known := l.nexts.Load(s.path); known {
		return next.(uint64), nil
	}
	if d := l.archive.damage.of(s.path); d.State != "" {
		return d.Records.next, nil
	}
	if edge, ok := s.lastEdge(); ok {
		l.nexts.Store(s.path, edge.Seq)
		return edge.Seq, nil
	}

	c := cursor{run: l.run, segments: []segment{s}}
	defer c.close()
	for next := firstOf(s.path); ; {
		f, err := c.next()
		switch {
		case errors.Is(err, io.EOF):
			l.nexts.Store(s.path, next)
			return next, nil
		case err != nil:
			return 0, err
		case f.Kind == audit.RecordFrame:
			next = max(next, f.Seq+1)
		}
	}
}

// merged reads the lanes of a run as a single stream of frames. A record that is in several lanes is returned
// once. If the copies differ, each is returned, so that verification detects the difference.
type merged struct {
	cursors []*cursor
	heads   []audit.Frame // the next frame of each cursor; a nil Body means it has not been read yet
}

// merge returns a merged reader over the given lists of segments, one list per lane.
func merge(run audit.Run, lanes ...[]segment) *merged {
	m := &merged{heads: make([]audit.Frame, len(lanes))}
	for _, segments := range lanes {
		m.cursors = append(m.cursors, &cursor{run: run, segments: segments, verifies: true})
	}
	return m
}

// next returns the next frame, or io.EOF. The frame's Body is valid until the next call.
func (m *merged) next() (audit.Frame, error) {
	first := -1
	for i, c := range m.cursors {
		if m.heads[i].Body == nil {
			f, err := c.next()
			if errors.Is(err, io.EOF) {
				continue
			}
			if err != nil {
				return audit.Frame{}, err
			}
			m.heads[i] = f
		}
		if first < 0 || verify.CompareFrames(m.heads[i], m.heads[first]) < 0 {
			first = i
		}
	}
	if first < 0 {
		return audit.Frame{}, io.EOF
	}

	f := m.heads[first]
	for i, other := range m.heads {
		if i == first || f.Kind == audit.RecordFrame && verify.CompareFrames(other, f) == 0 &&
			bytes.Equal(other.Body, f.Body) {
			m.heads[i] = audit.Frame{}
		}
	}
	return f, nil
}

func (m *merged) close() {
	for _, c := range m.cursors {
		c.close()
	}
}
