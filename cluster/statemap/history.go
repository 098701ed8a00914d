package statemap

import (
	"sort"

	"github.com/iapmesh/iapmesh/cluster/store"
)

// maxHistoryBytes limits the memory that the history retains. Limiting only the number of changes is not
// enough, because each of a thousand changes can be a megabyte.
const maxHistoryBytes = 32 << 20

// history holds the recent changes from which watches can resume: all changes after floor, with no gaps. It
// is not safe for concurrent use.
type history struct {
	limit   int
	floor   store.Revision // the oldest revision from which a watch can resume
	changes []store.Change // oldest first
	bytes   int
}

// restart discards all changes, so that watches can resume only from floor.
func (h *history) restart(floor store.Revision) {
	h.floor, h.changes, h.bytes = floor, nil, 0
}

func (h *history) append(c store.Change) {
	h.changes = append(h.changes, c)
	h.bytes += changeSize(c)
	for len(h.changes) > h.limit || h.bytes > maxHistoryBytes && len(h.changes) > 1 {
		h.floor = h.changes[0].Revision
		h.bytes -= changeSize(h.changes[0])
		h.changes[0] = store.Change{} // let the garbage collector free the entries
		h.changes = h.changes[1:]
	}
}

// after returns the changes after revision r. It returns false if some of those changes have been evicted, or
// if r is not in this history because it belongs to another epoch or to commits that the mesh has lost. The
// caller must not modify the slice.
func (h *history) after(r store.Revision) ([]store.Change, bool) {
	if r.Before(h.floor) || r.Epoch != h.floor.Epoch {
		return nil, false
	}
	i := sort.Search(len(h.changes), func(i int) bool { return r.Before(h.changes[i].Revision) })
	last := h.floor
	if i > 0 {
		last = h.changes[i-1].Revision
	}
	if !r.Same(last) {
		return nil, false
	}
	return h.changes[i:len(h.changes):len(h.changes)], true
}

func changeSize(c store.Change) int {
	n := 64
	for _, e := range c.Entries {
		n += len(e.Key) + len(e.Value) + 64
	}
	return n
}
