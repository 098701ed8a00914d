package collect

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/index"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/audit/internal/pack"
)

// archiveDir is the directory of the store that has packs and index files. No node has this name.
const archiveDir = "archive"

// archive is the catalogue of the packs and the index files. The names of the objects say all that it needs
// to know of a pack, so there is no list that could differ from what is stored.
type archive struct {
	objects objects.Store
	dir     string          // of the aggregator's store
	ctx     context.Context //nolint:containedctx // readers of segments have none; it ends with the aggregator
	damage  *damageList     // nil: nobody is told what readers meet

	mu      sync.RWMutex
	packs   map[string]map[string]*packed // by the directory of the lane, and the path of the segment
	files   map[*indexFile]bool
	parts   map[string][]indexPart // by the name of the pack
	dropped map[string]droppedCopy // by path
}

// packed is a pack. Its name is day=<written>/<owner>/<node>_<run>_<lane>_<first>_<next>_<size>_<written>
// and .parquet.
type packed struct {
	objects.Object
	runKey
	owner       string // the aggregator that made it
	ownersLane  string // lane, unless it is in another one here
	first, next uint64 // its records
	size        int64  // of the segment
	written     time.Time
}

const (
	packPrefix    = "day="
	packSuffix    = ".parquet"
	firstHandName = "own"
)

func (p *packed) name() string {
	return fmt.Sprintf("%s%s/%s/%s_%s_%s_%d_%d_%d_%d%s", packPrefix, p.written.UTC().Format(time.DateOnly),
		p.owner, p.node, p.run, cmp.Or(p.lane, firstHandName), p.first, p.next, p.size, p.written.UnixMilli(),
		packSuffix)
}

// parsePack returns nil for an object that is no pack.
func parsePack(o objects.Object) *packed {
	path := strings.Split(strings.TrimSuffix(o.Name, packSuffix), "/")
	fields := strings.Split(path[len(path)-1], "_")
	if len(path) != 3 || len(fields) < 7 {
		return nil
	}
	node, fields := strings.Join(fields[:len(fields)-6], "_"), fields[len(fields)-6:]
	number := func(text string) uint64 {
		n, _ := strconv.ParseUint(text, 10, 63) // else the name differs below
		return n
	}
	run, err := audit.ParseRun(fields[0])
	p := &packed{Object: o, runKey: runKey{node, run, fields[1]}, owner: path[1], first: number(fields[2]),
		next: number(fields[3]), size: int64(number(fields[4])), written: time.UnixMilli(int64(number(fields[5])))}
	if p.lane == firstHandName {
		p.lane = firstHand
	}
	if err != nil || audit.CheckName(node) != nil || p.name() != o.Name || p.first >= p.next ||
		p.lane != firstHand && !strings.HasPrefix(p.lane, copyPrefix) {
		return nil
	}
	p.ownersLane = p.lane
	return p
}

func (ar *archive) pathOf(p *packed) string {
	if p.isMarker() {
		return markerPath(p.dir(ar.dir), p.next)
	}
	return segmentPath(p.dir(ar.dir), p.first)
}

// indexFile is a file of the index. Its name is index/<owner>/<random>.index.
type indexFile struct {
	objects.Object
	*index.File
	made time.Time // zero: not by this process
}

const indexPrefix = "index/"

// indexPart is the index of a pack.
type indexPart struct {
	file *indexFile
	part int
}

func newArchive(ctx context.Context, store objects.Store, dir string) *archive {
	return &archive{objects: store, dir: dir, ctx: ctx, packs: map[string]map[string]*packed{},
		files: map[*indexFile]bool{}, parts: map[string][]indexPart{}, dropped: map[string]droppedCopy{}}
}

// loadPacks lists the packs, and returns their lanes.
func (ar *archive) loadPacks() (lanes []runKey, err error) {
	listed, err := ar.objects.List(ar.ctx, packPrefix)
	if err != nil {
		return nil, err
	}
	var all []*packed
	for _, o := range listed {
		if p := parsePack(o); p != nil {
			all = append(all, p)
		}
	}
	slices.SortFunc(all, func(a, b *packed) int {
		return cmp.Or(a.compare(b.runKey), cmp.Compare(a.first, b.first), cmp.Compare(b.next, a.next))
	})
	reached := map[runKey]uint64{}
	for _, p := range all {
		info, err := os.Stat(ar.pathOf(p))
		switch {
		case err == nil && info.Size() == p.size:
			continue // a process ended before it had checked the pack: the segment is converted again
		case err != nil && !errors.Is(err, fs.ErrNotExist):
			return nil, err
		case err == nil || p.first < reached[p.runKey]:
			// Files from different times were put together, as by restoring a backup. Both count.
			sum := sha256.Sum256([]byte(p.Name))
			p.lane = fmt.Sprintf("%s%x", copyPrefix, sum[:8])
		}
		reached[p.runKey] = p.next
		ar.add(p)
	}
	return slices.Collect(maps.Keys(reached)), nil
}

// loadIndex reads the footers of the index files, and returns those that are damaged.
func (ar *archive) loadIndex() (damaged []objects.Object, err error) {
	listed, err := ar.objects.List(ar.ctx, indexPrefix)
	if err != nil {
		return nil, err
	}
	for _, o := range listed {
		if err := ar.addIndex(o, time.Time{}); lostIndex(err) {
			damaged = append(damaged, o)
		} else if err != nil {
			return nil, err
		}
	}
	return damaged, nil
}

func (ar *archive) add(p *packed) {
	ar.mu.Lock()
	defer ar.mu.Unlock()
	dir := p.dir(ar.dir)
	if ar.packs[dir] == nil {
		ar.packs[dir] = map[string]*packed{}
	}
	ar.packs[dir][ar.pathOf(p)] = p
}

// find returns the pack of a segment, or nil.
func (ar *archive) find(path string) *packed {
	if ar == nil {
		return nil
	}
	ar.mu.RLock()
	defer ar.mu.RUnlock()
	return ar.packs[path[:max(0, strings.LastIndexByte(path, filepath.Separator))]][path]
}

// pathsIn lists the segments of a lane that are packs.
func (ar *archive) pathsIn(dir string) []string {
	if ar == nil {
		return nil
	}
	ar.mu.RLock()
	defer ar.mu.RUnlock()
	return slices.Collect(maps.Keys(ar.packs[dir]))
}

func (ar *archive) allPacks() (all []*packed) {
	ar.mu.RLock()
	defer ar.mu.RUnlock()
	for _, lane := range ar.packs {
		all = slices.AppendSeq(all, maps.Values(lane))
	}
	return all
}

func (ar *archive) open(p *packed) (objects.Reader, error) {
	if p.isMarker() {
		return ar.objects.Open(ar.ctx, p.Object)
	}
	r, err := ar.openPack(p)
	if err != nil {
		return nil, err
	}
	return r, nil
}

func (ar *archive) openPack(p *packed) (*packReader, error) {
	file, err := ar.objects.Open(ar.ctx, p.Object)
	if err != nil {
		return nil, err
	}
	r, err := pack.Open(file, p.Size)
	if err != nil {
		_ = file.Close() // it was only read
		return nil, fmt.Errorf("%s: %w", p.Name, err)
	}
	return &packReader{r, file}, nil
}

func (ar *archive) delete(p *packed) error {
	if err := ar.objects.Delete(ar.ctx, p.Name); err != nil {
		return err
	}
	ar.remove(p)
	return nil
}

func (ar *archive) remove(p *packed) {
	ar.mu.Lock()
	defer ar.mu.Unlock()
	delete(ar.packs[p.dir(ar.dir)], ar.pathOf(p))
}

// addIndex reads the footer of a stored index file, and uses the file from now on.
func (ar *archive) addIndex(o objects.Object, made time.Time) error {
	source, err := ar.objects.Open(ar.ctx, o)
	if err != nil {
		return err
	}
	defer source.Close()
	footer, err := index.Open(source, o.Size)
	if err != nil {
		return fmt.Errorf("%s: %w", o.Name, err)
	}
	f := &indexFile{o, footer, made}
	ar.mu.Lock()
	defer ar.mu.Unlock()
	ar.files[f] = true
	for i, part := range f.Parts {
		ar.parts[part.Name] = append(ar.parts[part.Name], indexPart{f, i})
	}
	return nil
}

// dropIndex stops using an index file, and reports whether it was in use.
func (ar *archive) dropIndex(f *indexFile) bool {
	ar.mu.Lock()
	defer ar.mu.Unlock()
	if !ar.files[f] {
		return false
	}
	delete(ar.files, f)
	for _, part := range f.Parts {
		left := slices.DeleteFunc(ar.parts[part.Name], func(p indexPart) bool { return p.file == f })
		if ar.parts[part.Name] = left; len(left) == 0 {
			delete(ar.parts, part.Name)
		}
	}
	return true
}

func (ar *archive) indexFiles() []*indexFile {
	ar.mu.RLock()
	defer ar.mu.RUnlock()
	return slices.SortedFunc(maps.Keys(ar.files), compareIndexFiles)
}

// compareIndexFiles has no ties: else two aggregators could each use the other's index of a pack, and delete
// their own.
func compareIndexFiles(a, b *indexFile) int {
	return cmp.Or(cmp.Compare(a.Size, b.Size), cmp.Compare(a.Name, b.Name))
}

// indexOf returns the index of a pack that was made with the same knowledge of its node: that in the largest
// file. Its file is nil if there is none.
func (ar *archive) indexOf(p *packed, writer string) (best indexPart) {
	ar.mu.RLock()
	defer ar.mu.RUnlock()
	for _, c := range ar.parts[p.Name] {
		if c.file.Parts[c.part].Writer == writer && (best.file == nil || compareIndexFiles(c.file, best.file) > 0) {
			best = c
		}
	}
	return best
}

// indexBytes is roughly what the index of a pack takes.
func (ar *archive) indexBytes(p *packed) int64 {
	ar.mu.RLock()
	defer ar.mu.RUnlock()
	if parts := ar.parts[p.Name]; len(parts) > 0 {
		return parts[0].file.Size / int64(len(parts[0].file.Parts))
	}
	return 0
}
