package collect

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/bits"
	"os"
	"time"

	"github.com/iapmesh/iapmesh/audit/internal/index"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
)

// Index files of similar size are merged, so that their number grows slowly as the log grows.
const (
	mergeBatch = 8
	largeIndex = 64 << 20 // files of at least this size are not merged with others
	// purgeEvery is how often an index file is rewritten to remove the entries of packs that retention has
	// deleted. Those entries must not linger, because they contain user names.
	purgeEvery = 24 * time.Hour
	// retireFor is how long a retired index file is kept for searches in progress.
	retireFor = time.Minute
)

// putIndex stores an index file and adds it to the catalog.
func (a *Aggregator) putIndex(ctx context.Context, content io.ReaderAt, size int64) error {
	o := objects.Object{Name: indexPrefix + a.cfg.Node + "/" + rand.Text() + ".index", Size: size}
	if err := a.archive.objects.Put(ctx, o, content); err != nil {
		return fmt.Errorf("%w: %w", errNotStored, err)
	}
	if err := a.archive.addIndex(o, a.cfg.Now()); err != nil {
		return errors.Join(err, a.archive.objects.Delete(ctx, o.Name))
	}
	return nil
}

// discardIndex stops using an index file that is corrupt or missing. Its packs will be reindexed.
func (a *Aggregator) discardIndex(f *indexFile, why error) {
	if a.bucket != nil && errors.Is(why, fs.ErrNotExist) && ownerOf(f.Name) != a.cfg.Node {
		a.archive.dropIndex(f) // the file's owner has merged it into another file
		a.bucket.stale.Store(true)
	} else if a.retire(f) {
		a.cfg.Logger.Warn("cannot use an audit index file; rebuilding it, and searches are slower until then",
			"file", f.Name, "error", why)
	}
}

// retire stops using an index file and schedules its deletion. It reports whether the file was in use.
func (a *Aggregator) retire(f *indexFile) bool {
	if !a.archive.dropIndex(f) {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.retired[f.Name] = a.cfg.Now()
	return true
}

// usedParts returns, for each index file, the parts that searches use.
func (a *Aggregator) usedParts() map[*indexFile]map[int]*packed {
	used, knowledge := map[*indexFile]map[int]*packed{}, map[string]string{}
	for _, p := range a.archive.allPacks() {
		if knowledge[p.node] == "" {
			knowledge[p.node] = new(a.recordReader(p.node)).fingerprint()
		}
		if found := a.archive.indexOf(p, knowledge[p.node]); found.file != nil {
			if used[found.file] == nil {
				used[found.file] = map[int]*packed{}
			}
			used[found.file][found.part] = p
		}
	}
	return used
}

// tendIndex merges index files and purges the entries of deleted packs from them.
func (a *Aggregator) tendIndex(ctx context.Context) error {
	for merged := true; merged; {
		var err error
		if merged, err = a.mergeNext(ctx); err != nil {
			return errors.Join(fmt.Errorf("merge index files: %w", err), a.deleteRetired(ctx))
		}
	}
	return a.deleteRetired(ctx)
}

func (a *Aggregator) mergeNext(ctx context.Context) (merged bool, err error) {
	a.upkeep.Lock()
	defer a.upkeep.Unlock()
	if a.isClosed() {
		return false, nil
	}

	used, tiers := a.usedParts(), map[int][]*indexFile{}
	for _, f := range a.archive.indexFiles() {
		tier := bits.Len64(uint64(f.Size)>>14) / 3 // each tier holds files 8 times as large as the previous tier
		switch {
		case !a.bucket.tends(f.Name):
		case used[f] == nil:
			a.retire(f)
		case len(used[f]) < len(f.Parts) && a.cfg.Now().Sub(f.made) >= purgeEvery:
			return true, a.merge(ctx, []*indexFile{f}, used)
		case f.Size < largeIndex:
			tiers[tier] = append(tiers[tier], f)
			if len(tiers[tier]) == mergeBatch {
				return true, a.merge(ctx, tiers[tier], used)
			}
		}
	}
	return false, nil
}

// merge replaces index files with a single file that contains only the parts still in use.
func (a *Aggregator) merge(
	ctx context.Context, files []*indexFile, used map[*indexFile]map[int]*packed,
) error {
	out, err := os.CreateTemp(a.cfg.Dir, ".merge-")
	if err != nil {
		return err
	}
	defer out.Close()
	if err := os.Remove(out.Name()); err != nil { // unlink now so that a crash leaves nothing behind
		return err
	}

	var readers []*index.Reader
	for _, f := range files {
		source, err := a.archive.objects.Open(ctx, f.Object)
		if err != nil {
			return a.discardDamaged(ctx, files, err)
		}
		defer source.Close()
		readers = append(readers, f.Reader(ctxReader{ctx, source}))
	}

	keep := func(file, part int) bool { return used[files[file]][part] != nil }
	if err := index.Merge(out, readers, keep); err != nil {
		return a.discardDamaged(ctx, files, err)
	}

	size, err := out.Seek(0, io.SeekCurrent)
	if err == nil {
		err = a.putIndex(ctx, out, size)
	}
	if err != nil {
		return err
	}

	for _, f := range files {
		a.retire(f)
	}
	return nil
}

// ctxReader is an io.ReaderAt that fails once its context is canceled.
type ctxReader struct {
	ctx    context.Context //nolint:containedctx // ReadAt has none
	source io.ReaderAt
}

func (s ctxReader) ReadAt(p []byte, offset int64) (int, error) {
	if err := s.ctx.Err(); err != nil {
		return 0, err
	}
	return s.source.ReadAt(p, offset)
}

func lostIndex(err error) bool {
	return errors.Is(err, index.ErrDamaged) || errors.Is(err, fs.ErrNotExist) || unreadable(err)
}

// discardDamaged finds and discards the corrupt file that caused a merge to fail. If no file is corrupt, it
// returns the original failure.
func (a *Aggregator) discardDamaged(ctx context.Context, files []*indexFile, failure error) error {
	if !lostIndex(failure) {
		return failure
	}
	for _, f := range files {
		if _, err := a.digests(ctx, f); lostIndex(err) {
			a.discardIndex(f, err)
			return nil
		}
	}
	return failure
}

func (a *Aggregator) digests(ctx context.Context, f *indexFile) ([]index.Digest, error) {
	source, err := a.archive.objects.Open(ctx, f.Object)
	if err != nil {
		return nil, err
	}
	defer source.Close()
	return f.Reader(ctxReader{ctx, source}).Digests()
}

func (a *Aggregator) deleteRetired(ctx context.Context) error {
	var due []string
	a.mu.Lock()
	for name, since := range a.retired {
		if a.unlock != nil && a.cfg.Now().Sub(since).Abs() >= retireFor {
			due = append(due, name)
		}
	}
	a.mu.Unlock()
	for _, name := range due {
		if err := a.archive.objects.Delete(ctx, name); err != nil {
			return fmt.Errorf("delete an index file: %w", err)
		}
		a.mu.Lock()
		delete(a.retired, name)
		a.mu.Unlock()
	}
	return nil
}
