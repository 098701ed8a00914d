package collect

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"os"
	"path/filepath"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
)

// ReadStore is like Aggregator.Records for a store that no process has open. It does not modify the store:
// records that no checkpoint covers are skipped but left in place.
//
// It yields Conflict if an aggregator has the store open, Invalid if the store has a newer format, and
// Unavailable if it cannot be read. If a pack is corrupt or the store uses a bucket, it yields the readable
// records and then Unavailable.
func ReadStore(ctx context.Context, dir string, f Filter) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		a, err := openOffline(dir)
		if err != nil {
			yield(Entry{}, err)
			return
		}
		defer a.Close()

		f.Follow = false
		for e, err := range a.Records(ctx, f) {
			if !yield(e, err) || err != nil {
				return
			}
		}

		if use, err := readBucketUse(dir); err != nil {
			yield(Entry{}, err)
		} else if use.URL != "" {
			yield(Entry{}, fault.New(fault.Unavailable, "read audit store: only its newest records are on this "+
				"disk; the others are in the bucket %s, which only a running aggregator reads", use.URL))
		}
	}
}

// openOffline opens a store read-only, and locks out aggregators while it is open. It does not use the index,
// which depends on what the mesh knows about its nodes.
func openOffline(dir string) (*Aggregator, error) {
	unlock, err := atomicfile.LockShared(os.Open(filepath.Join(dir, ".lock")))
	if errors.Is(err, fs.ErrNotExist) { // the store has never been opened
		unlock, err = func() error { return nil }, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read audit store: %w", err)
	}

	cfg := Config{Dir: dir}
	cfg.fill()
	a := newAggregator(cfg, unlock)
	a.offline = true

	if err := fileformat.CheckFile(filepath.Join(dir, formatFile), formatPacks); err != nil {
		return nil, errors.Join(fmt.Errorf("read audit store: %w", err), a.Close())
	}
	if err := a.loadPacks(); err != nil {
		return nil, errors.Join(fault.New(fault.Unavailable, "read audit store: %w", err), a.Close())
	}
	return a, nil
}
