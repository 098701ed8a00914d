package collect

import (
	"cmp"
	"encoding/json"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	// damageFile lists the damaged segments. Like scrubFile it has no version: what cannot be read of it is
	// found again.
	damageFile = ".damage"
	// keptDir has damaged files that were taken out of their lanes, and may still be of use to somebody.
	keptDir = ".damaged"
	// changedSuffix ends the name of such a file whose records are not those that its checkpoints cover.
	changedSuffix = ".changed"
)

// damageState says what has become of a damaged segment.
type damageState string

const (
	damageOpen damageState = "open"
	// It stays in its lane as it is: an owner has accepted what it has lost.
	damageAccepted damageState = "accepted"
	// It is out of its lane, and copy lanes have its records. It stays on the list for exports, which must
	// find them there, or because it is still in the bucket.
	damageReplaced damageState = "replaced"
)

// damage is a segment that does not read as it was written.
type damage struct {
	Node    string    `json:"node"`
	Run     audit.Run `json:"run"`
	Lane    string    `json:"lane"`
	Segment string    `json:"segment"` // the last part of its path
	Name    string    `json:"name"`    // of its file in the store, or of its object in the bucket
	Remote  bool      `json:"remote"`  // it is in the bucket

	State   damageState `json:"state"`
	Since   time.Time   `json:"since"`
	Why     string      `json:"why"`
	Changed bool        `json:"changed"` // its checksums are right, and its hashes are not
	// It has records, and no read of it fails.
	Readable bool        `json:"readable"`
	Records  recordRange `json:"records"` // that it had, at most
	Bad      ranges      `json:"bad"`     // that it can no longer prove
	Bytes    int64       `json:"bytes"`   // of the segment
}

func (d damage) lane() runKey { return runKey{d.Node, d.Run, d.Lane} }
func (d damage) run() runKey  { return runKey{d.Node, d.Run, firstHand} }

func (d damage) path(store string) string { return filepath.Join(d.lane().dir(store), d.Segment) }

// MarshalJSON writes [first, next].
func (r recordRange) MarshalJSON() ([]byte, error) { return json.Marshal([2]uint64{r.first, r.next}) }

// UnmarshalJSON reads [first, next].
func (r *recordRange) UnmarshalJSON(data []byte) error {
	var pair [2]uint64
	err := json.Unmarshal(data, &pair)
	r.first, r.next = pair[0], pair[1]
	return err
}

// damageList is where readers and the Scrubber meet: readers suspect a segment, and learn which ones are
// damaged. Who changes an entry holds Aggregator.upkeep.
type damageList struct {
	dir  string        // of the store
	wake chan struct{} // there is something to do for the Scrubber

	mu       sync.Mutex
	segments map[string]damage // by path
	suspects map[string]bool   // paths
	recent   []string          // names of the last ones that were found since a verification began
}

// maxRecent bounds damageList.recent.
const maxRecent = 100

func loadDamage(dir string) *damageList {
	list := &damageList{dir: dir, wake: make(chan struct{}, 1), segments: map[string]damage{},
		suspects: map[string]bool{}}
	var saved []damage
	if atomicfile.ReadJSON(filepath.Join(dir, damageFile), &saved) == nil {
		for _, d := range saved {
			list.segments[d.path(dir)] = d
		}
	}
	return list
}

// suspect asks the Scrubber to read a segment at once.
func (list *damageList) suspect(path string) {
	list.mu.Lock()
	defer list.mu.Unlock()
	if _, known := list.segments[path]; !known {
		list.suspects[path] = true
		wait.Signal(list.wake)
	}
}

func (list *damageList) takeSuspects() []string {
	list.mu.Lock()
	defer list.mu.Unlock()
	defer clear(list.suspects)
	return slices.Sorted(maps.Keys(list.suspects))
}

// of returns the damage of a segment that is in its lane. Its State is empty if it has none.
func (list *damageList) of(path string) damage {
	list.mu.Lock()
	defer list.mu.Unlock()
	if d := list.segments[path]; d.State != damageReplaced {
		return d
	}
	return damage{}
}

// where lists entries by run and first record.
func (list *damageList) where(selected func(damage) bool) (found []damage) {
	list.mu.Lock()
	defer list.mu.Unlock()
	for _, d := range list.segments {
		if selected(d) {
			found = append(found, d)
		}
	}
	slices.SortFunc(found, func(x, y damage) int {
		return cmp.Or(x.run().compare(y.run()), cmp.Compare(x.Segment, y.Segment), cmp.Compare(x.Lane, y.Lane))
	})
	return found
}

func (list *damageList) open() []damage {
	return list.where(func(d damage) bool { return d.State == damageOpen })
}

// in lists the entries of one lane.
func (list *damageList) in(lane runKey) []damage {
	return list.where(func(d damage) bool { return d.lane() == lane })
}

// hides reports whether an object of the bucket was replaced, and is not to be used again.
func (list *damageList) hides(object string) bool {
	return list.where(func(d damage) bool {
		return d.Remote && d.State == damageReplaced && d.Name == object
	}) != nil
}

// put adds or changes an entry; without a State, it removes it. It holds also if it cannot be saved.
func (list *damageList) put(d damage) error {
	path := d.path(list.dir)
	list.mu.Lock()
	if d.State == damageOpen && list.segments[path].State != damageOpen {
		list.recent = append(list.recent[max(0, len(list.recent)+1-maxRecent):], d.Name)
		wait.Signal(list.wake)
	}
	list.segments[path] = d
	if d.State == "" {
		delete(list.segments, path)
	}
	list.mu.Unlock()
	all := list.where(func(damage) bool { return true })
	return atomicfile.WriteJSON(filepath.Join(list.dir, damageFile), all)
}

// takeRecent returns the names of the segments that were found damaged since it was last called.
func (list *damageList) takeRecent() (names []string) {
	list.mu.Lock()
	defer list.mu.Unlock()
	names, list.recent = list.recent, nil
	return names
}

// deleteKept deletes the files of keptDir that were last written by a time, apart from evidence.
func deleteKept(store string, until time.Time) error {
	dir := filepath.Join(store, keptDir)
	entries, _ := os.ReadDir(dir) // mostly there is none
	var errs []error
	for _, e := range entries {
		info, err := e.Info()
		if err == nil && !info.ModTime().After(until) && filepath.Ext(e.Name()) != changedSuffix {
			errs = append(errs, os.Remove(filepath.Join(dir, e.Name())))
		}
	}
	return errors.Join(errs...)
}

// keptPath makes room in keptDir for a file of the store, and returns the path that it gets there.
func keptPath(store, path string) (string, error) {
	dir := filepath.Join(store, keptDir)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	name := filepath.Base(path)
	if filepath.Ext(name) != packSuffix { // the name of a pack has the node and the run
		for up := filepath.Dir(path); len(up) > len(store); up = filepath.Dir(up) {
			name = filepath.Base(up) + "_" + name
		}
	}
	return filepath.Join(dir, name+time.Now().UTC().Format(".20060102T150405.000")), atomicfile.SyncDir(store)
}

// unreadable reports whether an error is the fault of a file on this disk, and not of the process or the
// bucket.
func unreadable(err error) bool {
	var ofFile *fs.PathError
	return errors.As(err, &ofFile) && !errors.Is(err, syscall.EMFILE) && !errors.Is(err, syscall.ENFILE) &&
		!errors.Is(err, syscall.ENOMEM) && !errors.Is(err, fs.ErrClosed)
}
