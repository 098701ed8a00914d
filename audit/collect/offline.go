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

// ReadStore yields the records of a store that no process has open, as Aggregator.Records would, and changes
// nothing: what no checkpoint proves stays where it is, and is left out. Errors: Conflict if an aggregator
// has it open, Invalid if it has a newer format, Unavailable if it cannot be read. If a pack is damaged,
// or the store uses a bucket, an error of kind Unavailable follows the records that could be read.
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

// openOffline opens a store to read it, and keeps aggregators out meanwhile. It uses no index: that depends
// on what the mesh knows of its nodes.
func openOffline(dir string) (*Aggregator, error) {
	unlock, err := atomicfile.LockShared(os.Open(filepath.Join(dir, ".lock")))
	if errors.Is(err, fs.ErrNotExist) { // it was never opened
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
