package objects

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
)

// Dir is a Store backed by the named directory. Put creates the directory if necessary.
type Dir string

func (d Dir) path(name string) string { return filepath.Join(string(d), filepath.FromSlash(name)) }

// Put implements Store.
func (d Dir) Put(_ context.Context, o Object, content io.ReaderAt) error {
	path := d.path(o.Name)
	if err := makeDir(filepath.Dir(path)); err != nil {
		return err
	}
	f, err := atomicfile.Create(path)
	if err != nil {
		return err
	}
	defer f.Discard()
	if _, err := io.CopyN(f, io.NewSectionReader(content, 0, o.Size), o.Size); err != nil {
		return err
	}
	return f.Replace()
}

// makeDir is like os.MkdirAll, but syncs new directories so that they survive a power failure.
func makeDir(path string) error {
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := makeDir(filepath.Dir(path)); err != nil {
		return err
	}
	if err := os.Mkdir(path, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(path))
}

// Open implements Store.
func (d Dir) Open(_ context.Context, o Object) (Reader, error) {
	f, err := os.Open(d.path(o.Name))
	if err != nil {
		return nil, err
	}
	return f, nil
}

// List implements Store.
func (d Dir) List(_ context.Context, prefix string) ([]Object, error) {
	var all []Object
	err := d.walk(func(o Object, unfinished bool) {
		if !unfinished && strings.HasPrefix(o.Name, prefix) {
			all = append(all, o)
		}
	})
	slices.SortFunc(all, func(a, b Object) int { return cmp.Compare(a.Name, b.Name) })
	return all, err
}

// Tidy removes temporary files left behind by a process that exited during Put. It must not run concurrently
// with Put.
func (d Dir) Tidy() error {
	return d.walk(func(o Object, unfinished bool) {
		if unfinished {
			_ = os.Remove(d.path(o.Name)) // best effort; a leftover file only wastes space
		}
	})
}

func (d Dir) walk(visit func(o Object, unfinished bool)) error {
	return fs.WalkDir(os.DirFS(string(d)), ".", func(name string, entry fs.DirEntry, err error) error {
		var info fs.FileInfo
		if err == nil && !entry.IsDir() {
			if info, err = entry.Info(); err == nil {
				visit(Object{name, info.Size()}, strings.HasPrefix(entry.Name(), "."))
			}
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	})
}

// Delete implements Store.
func (d Dir) Delete(_ context.Context, name string) error {
	path := d.path(name)
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
