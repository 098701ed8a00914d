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

// archiveDir is the store's subdirectory for packs and index files. No node can have this name.
const archiveDir = "archive"

// archive is the in-memory catalog of packs and index files. All metadata about a pack is encoded in its
// object name, so there is no separate manifest that could disagree with what is stored.
type archive struct {
	objects objects.Store
	dir     string          // the store's root directory
	ctx     context.Context //nolint:containedctx // readers of segments have none; it ends with the aggregator
	damage  *damageList     // receives reports of corruption from readers; may be nil

	mu      sync.RWMutex
	packs   map[string]map[string]*packed // by lane directory, then by segment path
	files   map[*indexFile]bool
	parts   map[string][]indexPart // by pack name
	dropped map[string]droppedCopy // by path
}

// packed is the catalog entry for a pack. The pack's object name has this form:
//
//	day=<written>/<owner>/<node>_<run>_<lane>_<first>_<next>_<size>_<written>.parquet
type packed struct {
	objects.Object
	runKey
	owner       string // the aggregator that created the pack
	ownersLane  string // the pack's lane on its owner, which may differ from its lane here
	first, next uint64 // the pack holds the records [first, next)
	size        int64  // size of the original segment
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

// parsePack parses a pack's object name. It returns nil if the object is not a pack.
func parsePack(o objects.Object) *packed {
	path := strings.Split(strings.TrimSuffix(o.Name, packSuffix), "/")
	fields := strings.Split(path[len(path)-1], "_")
	if len(path) != 3 || len(fields) < 7 {
		return nil
	}

	node, fields := strings.Join(fields[:len(fields)-6], "_"), fields[len(fields)-6:]
	number := func(text string) uint64 {
		n, _ := strconv.ParseUint(text, 10, 63) // an invalid number fails the name comparison below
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

// indexFile is a stored index file, named index/<owner>/<random>.index.
type indexFile struct {
	objects.Object
	*index.File
	made time.Time // when this process added the file; zero if it was loaded at startup
}

const indexPrefix = "index/"

// indexPart locates the index of one pack within an index file.
type indexPart struct {
	file *indexFile
	part int
}

func newArchive(ctx context.Context, store objects.Store, dir string) *archive {
	return &archive{objects: store, dir: dir, ctx: ctx, packs: map[string]map[string]*packed{},
		files: map[*indexFile]bool{}, parts: map[string][]indexPart{}, dropped: map[string]droppedCopy{}}
}

// loadPacks adds the stored packs to the catalog and returns their lanes.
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
			continue // a crash occurred before the pack was verified, so the segment will be converted again
		case err != nil && !errors.Is(err, fs.ErrNotExist):
			return nil, err
		case err == nil || p.first < reached[p.runKey]:
			// Files from different times were mixed, for example by restoring a backup. Keep both by giving the
			// pack its own lane.
			sum := sha256.Sum256([]byte(p.Name))
			p.lane = fmt.Sprintf("%s%x", copyPrefix, sum[:8])
		}
		reached[p.runKey] = p.next
		ar.add(p)
	}
	return slices.Collect(maps.Keys(reached)), nil
}

// loadIndex reads the footers of all index files, and returns the files that are corrupt.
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

// pathsIn returns the paths of the packed segments in a lane's directory.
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
		_ = file.Close() // read-only, so the error is irrelevant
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

// addIndex reads the footer of a stored index file and adds the file to the catalog.
func (ar *archive) addIndex(o objects.Object, created time.Time) error {
	source, err := ar.objects.Open(ar.ctx, o)
	if err != nil {
		return err
	}
	defer source.Close()
	footer, err := index.Open(source, o.Size)
	if err != nil {
		return fmt.Errorf("%s: %w", o.Name, err)
	}

	f := &indexFile{o, footer, created}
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
		ar.parts[part.Name] = left
		if len(left) == 0 {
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

// compareIndexFiles orders index files by size, then by name. The order must be total, or two aggregators
// could each choose the other's index of a pack and delete their own.
func compareIndexFiles(a, b *indexFile) int {
	return cmp.Or(cmp.Compare(a.Size, b.Size), cmp.Compare(a.Name, b.Name))
}

// indexOf returns an index of p that was built with the given writer fingerprint (see
// recordReader.fingerprint). If there are several, it returns the index in the largest file. If there is
// none, the result's file is nil.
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

// indexBytes estimates the size of a pack's index.
func (ar *archive) indexBytes(p *packed) int64 {
	ar.mu.RLock()
	defer ar.mu.RUnlock()
	if parts := ar.parts[p.Name]; len(parts) > 0 {
		return parts[0].file.Size / int64(len(parts[0].file.Parts))
	}
	return 0
}
