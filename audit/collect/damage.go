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
	// damageFile lists the damaged segments. Like scrubFile, it has no format version, because any entries that
	// cannot be read are rediscovered.
	damageFile = ".damage"
	// keptDir holds damaged files that were removed from their lanes but may still be useful.
	keptDir = ".damaged"
	// changedSuffix marks a file in keptDir whose records do not match its checkpoints.
	changedSuffix = ".changed"
)

// damageState is the repair status of a damaged segment.
type damageState string

const (
	damageOpen damageState = "open"
	// damageAccepted means that an owner has accepted the loss, and the segment stays in its lane unchanged.
	damageAccepted damageState = "accepted"
	// damageReplaced means that the segment was removed from its lane and its records are in copy lanes. The
	// entry is kept so that exports can find the records there, or because the object is still in the bucket.
	damageReplaced damageState = "replaced"
)

// damage describes a segment whose contents differ from what was written.
type damage struct {
	Node    string    `json:"node"`
	Run     audit.Run `json:"run"`
	Lane    string    `json:"lane"`
	Segment string    `json:"segment"` // base name of the segment's path
	Name    string    `json:"name"`    // file name in the store, or object name in the bucket
	Remote  bool      `json:"remote"`  // true if the segment is in the bucket

	State   damageState `json:"state"`
	Since   time.Time   `json:"since"`
	Why     string      `json:"why"`
	Changed bool        `json:"changed"` // true if the checksums are valid but the Merkle hashes do not match
	// Readable is true if the segment has records and can be read without I/O errors.
	Readable bool        `json:"readable"`
	Records  recordRange `json:"records"` // the largest range that the segment may have held
	Bad      ranges      `json:"bad"`     // the records that can no longer be verified
	Bytes    int64       `json:"bytes"`   // size of the segment
}

func (d damage) lane() runKey { return runKey{d.Node, d.Run, d.Lane} }
func (d damage) run() runKey  { return runKey{d.Node, d.Run, firstHand} }

func (d damage) path(store string) string { return filepath.Join(d.lane().dir(store), d.Segment) }

// MarshalJSON encodes the range as the array [first, next].
func (r recordRange) MarshalJSON() ([]byte, error) { return json.Marshal([2]uint64{r.first, r.next}) }

// UnmarshalJSON decodes the array [first, next].
func (r *recordRange) UnmarshalJSON(data []byte) error {
	var pair [2]uint64
	err := json.Unmarshal(data, &pair)
	r.first, r.next = pair[0], pair[1]
	return err
}

// damageList is the state shared between readers and the Scrubber. Readers use it to report suspect segments
// and to look up damaged ones. Aggregator.upkeep must be held to change an entry.
type damageList struct {
	dir  string        // the store's root directory
	wake chan struct{} // signals that the Scrubber has work to do

	mu       sync.Mutex
	segments map[string]damage // by path
	suspects map[string]bool   // paths of the segments that need checking
	recent   []string          // names of the latest segments found damaged since a verification started
}

// maxRecent limits the length of damageList.recent.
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

// suspect asks the Scrubber to check a segment immediately.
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

// of returns the entry for a damaged segment that is still in its lane. If there is none, the result's State
// is empty.
func (list *damageList) of(path string) damage {
	list.mu.Lock()
	defer list.mu.Unlock()
	if d := list.segments[path]; d.State != damageReplaced {
		return d
	}
	return damage{}
}

// where returns the selected entries, sorted by run and first record.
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

// in returns the entries of one lane.
func (list *damageList) in(lane runKey) []damage {
	return list.where(func(d damage) bool { return d.lane() == lane })
}

// hides reports whether an object in the bucket has been replaced and must not be used again.
func (list *damageList) hides(object string) bool {
	return list.where(func(d damage) bool {
		return d.Remote && d.State == damageReplaced && d.Name == object
	}) != nil
}

// put adds or updates an entry, or removes it if d.State is empty. The change takes effect in memory even if
// it cannot be saved.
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

// takeRecent returns the names of the segments found damaged since the previous call.
func (list *damageList) takeRecent() (names []string) {
	list.mu.Lock()
	defer list.mu.Unlock()
	names, list.recent = list.recent, nil
	return names
}

// deleteKept deletes the files in keptDir that were last written no later than until. It keeps evidence of
// tampering.
func deleteKept(store string, until time.Time) error {
	dir := filepath.Join(store, keptDir)
	entries, _ := os.ReadDir(dir) // the directory usually does not exist
	var errs []error
	for _, e := range entries {
		info, err := e.Info()
		if err == nil && !info.ModTime().After(until) && filepath.Ext(e.Name()) != changedSuffix {
			errs = append(errs, os.Remove(filepath.Join(dir, e.Name())))
		}
	}
	return errors.Join(errs...)
}

// keptPath creates keptDir if necessary, and returns the path there to which a file of the store should be
// moved.
func keptPath(store, path string) (string, error) {
	dir := filepath.Join(store, keptDir)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	name := filepath.Base(path)
	if filepath.Ext(name) != packSuffix { // a pack's name already includes the node and the run
		for up := filepath.Dir(path); len(up) > len(store); up = filepath.Dir(up) {
			name = filepath.Base(up) + "_" + name
		}
	}
	return filepath.Join(dir, name+time.Now().UTC().Format(".20060102T150405.000")), atomicfile.SyncDir(store)
}

// unreadable reports whether an error was caused by a file on the local disk, rather than by the process or
// the bucket.
func unreadable(err error) bool {
	var ofFile *fs.PathError
	return errors.As(err, &ofFile) && !errors.Is(err, syscall.EMFILE) && !errors.Is(err, syscall.ENFILE) &&
		!errors.Is(err, syscall.ENOMEM) && !errors.Is(err, fs.ErrClosed)
}
