package seal

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"gocloud.dev/secrets/localsecrets"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Wrap is the status of one wrapped copy of a directory's data key.
type Wrap struct {
	URL string // key provider's URL, with any embedded key removed
	Err error  // why unwrapping failed, or nil if it succeeded
}

// Wraps tries to unwrap each copy of the directory's data key and returns the results. It returns NotFound if
// the directory is not sealed.
func (d Directory) Wraps(ctx context.Context) ([]Wrap, error) {
	f, err := readFile(d.Path)
	if err != nil {
		return nil, err
	}
	var wraps []Wrap
	for _, w := range d.locate(ctx, f).Wraps {
		_, err := d.unwrap(ctx, w)
		wraps = append(wraps, Wrap{w.URL, err})
	}
	return wraps, nil
}

// Rotated describes the result of a seal rotation.
type Rotated struct {
	Opened   string   `json:"opened_by"`                    // the key provider that unwrapped the data key
	Wraps    []string `json:"wraps"`                        // the key providers that now wrap the data key
	Dropped  []string `json:"dropped,omitempty"`            // the key providers that were removed
	Replaced []string `json:"replaced_key_files,omitempty"` // key files that now hold a new key
	Removed  []string `json:"removed_key_files,omitempty"`  // key files that were deleted
	// Left lists the key files outside the directory that no longer unseal it. They are not deleted, because
	// other directories may still use them.
	Left []string `json:"left_key_files,omitempty"`
}

// Rotate rewraps the data key with exactly the key providers in to. If to is empty, it uses d.URLs, or
// failing that, the providers in seal.json. A key file that currently unseals the directory gets a new key, a
// missing key file is generated, and any other key file is used as is. The data key does not change, so a
// running node is unaffected.
//
// Rotate is crash-safe. It first writes the new wraps to seal.json alongside the old ones, then replaces each
// key file with an atomic rename, then drops the old wraps, and finally deletes unreferenced key files. At
// every step, at least one wrap can be decrypted with the key files on disk. On error, the old wraps stay in
// place.
//
// It returns Conflict if another rotation is in progress, and Unavailable if a key provider is unreachable.
func (d Directory) Rotate(ctx context.Context, to []string) (*Rotated, error) {
	var err error
	if d.Path, err = filepath.Abs(d.Path); err != nil {
		return nil, fault.New(fault.Invalid, "data directory: %w", err)
	}

	unlock, err := d.lock()
	if err != nil {
		return nil, err
	}
	defer unlock()

	f, err := readFile(d.Path)
	if err != nil {
		return nil, err
	}
	f = d.locate(ctx, f)

	r := &rotation{Directory: d, inUse: map[string]bool{}}
	if err := r.open(ctx, f); err != nil {
		return nil, err
	}
	if r.to, err = d.targets(to, f); err != nil {
		return nil, err
	}

	if err := r.removeTempFiles(); err != nil {
		return nil, err
	}
	if err := r.prepare(ctx); err != nil {
		r.undo()
		return nil, err
	}
	r.at("prepared")

	if err := r.swap(ctx); err != nil {
		return nil, err
	}

	if err := r.write(r.fresh); err != nil {
		return nil, err
	}
	r.at("wraps dropped")
	return r.finish(f)
}

type rotation struct {
	Directory
	key    []byte
	opened string
	kept   []fileWrap      // the old wraps, except those known to be undecryptable
	inUse  map[string]bool // paths of the key files that unsealed the directory before this rotation
	to     []string
	fresh  []fileWrap
	swaps  []keySwap
	made   []string // key files created by this rotation
}

// keySwap is a key file's path and the new key to write to it.
type keySwap struct {
	path string
	key  []byte
}

// lock prevents concurrent rotations. It locks the directory itself, so there is no lock file, and the lock
// is released when the process exits.
func (d Directory) lock() (unlock func(), err error) {
	release, err := atomicfile.Lock(os.Open(d.Path))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fault.New(fault.NotFound, "data directory %s does not exist", d.Path)
	case fault.Is(err, fault.Conflict):
		return nil, fault.New(fault.Conflict, "data directory %s: another rotation of its seal is running", d.Path)
	case err != nil:
		return nil, fault.New(fault.Invalid, "data directory: %w", err)
	}
	return func() { _ = release() }, nil // nothing was written, so the error does not matter
}

// open unwraps the data key, and records which wraps to keep and which key files are in use.
func (r *rotation) open(ctx context.Context, f file) error {
	var problems []error
	for _, w := range f.Wraps {
		path := r.pathOf(w.URL)
		key, err := r.unwrap(ctx, w)
		switch {
		case err == nil:
			if r.key == nil {
				r.key, r.opened = key, w.URL
			}
			if path != "" {
				r.inUse[path] = true
			}
		case path != "" && fault.Is(err, fault.Invalid) && errors.Is(err, errWrongKey):
			continue // stale wrap from an interrupted rotation; the key file holds a different key
		default:
			problems = append(problems, err)
		}
		r.kept = append(r.kept, w)
	}

	if r.key == nil {
		return r.unsealError(append(problems, errWrongKey))
	}
	return nil
}

// targets returns the validated URLs of the key providers that will wrap the data key.
func (d Directory) targets(to []string, f file) ([]string, error) {
	if len(to) == 0 {
		to = d.URLs
	}
	if len(to) == 0 {
		for _, w := range f.Wraps {
			if !slices.Contains(to, w.URL) {
				to = append(to, w.URL)
			}
		}
	}

	if len(to) > MaxURLs {
		return nil, fault.New(fault.Invalid, "seal: got %d URLs, expected 1 to %d", len(to), MaxURLs)
	}

	for i, raw := range to {
		if err := d.ValidURL(raw); err != nil {
			return nil, err
		}
		same := func(other string) bool {
			return other == raw || d.pathOf(raw) != "" && d.pathOf(raw) == d.pathOf(other)
		}
		if slices.ContainsFunc(to[:i], same) {
			return nil, fault.New(fault.Invalid, "seal: duplicate URL %s", redactURL(raw))
		}
	}
	return to, nil
}

// pathOf returns the key file path of a file:// URL, or "" for any other URL.
func (d Directory) pathOf(raw string) string {
	if !strings.HasPrefix(raw, keyFileScheme+"://") {
		return ""
	}
	u, err := url.Parse(raw)
	if err != nil {
		return ""
	}
	path, err := keyFilePath(d.Path, u)
	if err != nil {
		return ""
	}
	return filepath.Clean(path)
}

// removeTempFiles deletes temporary files left behind by interrupted writes. This is safe because only the
// writer ever reads them.
func (r *rotation) removeTempFiles() error {
	paths := []string{filepath.Join(r.Path, FileName)}
	for _, raw := range r.to {
		if path := r.pathOf(raw); path != "" {
			paths = append(paths, path)
		}
	}

	for _, path := range paths {
		dir := filepath.Dir(path)
		entries, err := os.ReadDir(dir)
		if err != nil {
			return fault.New(fault.Invalid, "seal: %w", err)
		}

		for _, e := range entries {
			if !atomicfile.Temporary(e.Name(), path) {
				continue
			}
			if err := os.Remove(filepath.Join(dir, e.Name())); err != nil {
				return fault.New(fault.Invalid, "seal: %w", err)
			}
		}
	}
	return nil
}

// prepare creates any missing key files and the new wraps, and verifies that each wrap can be decrypted.
func (r *rotation) prepare(ctx context.Context) error {
	for _, raw := range r.to {
		keyURL := raw
		switch path := r.pathOf(raw); {
		case path == "":
		case r.inUse[path]:
			next := keySwap{path, make([]byte, keySize)}
			rand.Read(next.key)
			r.swaps = append(r.swaps, next)
			keyURL = localsecrets.Scheme + "://" + base64.URLEncoding.EncodeToString(next.key)
		default:
			created, err := makeKeyFile(path)
			if err != nil {
				return err
			}
			if created {
				r.made = append(r.made, path)
				r.at("made " + filepath.Base(path))
			}
		}

		wrapped, err := r.wrap(ctx, keyURL, r.key)
		if err == nil {
			err = r.verify(ctx, keyURL, wrapped, r.key)
		}
		if err != nil {
			return err
		}
		r.fresh = append(r.fresh, fileWrap{URL: redactURL(raw), Wrapped: wrapped})
	}
	return nil
}

// undo deletes the key files that prepare created, which nothing refers to yet.
func (r *rotation) undo() {
	for _, path := range r.made {
		_ = os.Remove(path)
	}
}

// swap writes the new keys to the key files. It first updates seal.json to hold the wraps for both the old
// and the new keys.
func (r *rotation) swap(ctx context.Context) error {
	if len(r.swaps) == 0 {
		return nil
	}

	if err := r.write(append(slices.Clone(r.fresh), r.kept...)); err != nil {
		r.undo()
		return err
	}
	r.at("wraps of both")

	for _, next := range r.swaps {
		if err := replaceFile(next.path, next.key); err != nil {
			return fmt.Errorf("seal key file: %w: run the rotation again; until then, both the old and the new key "+
				"can unseal the directory", err)
		}
		r.at("replaced " + filepath.Base(next.path))
	}

	for _, w := range r.fresh {
		if r.inUse[r.pathOf(w.URL)] { // verify against the key file as written to disk
			if err := r.verify(ctx, w.URL, w.Wrapped, r.key); err != nil {
				return err
			}
		}
	}
	return nil
}

// write replaces seal.json atomically and durably.
func (r *rotation) write(wraps []fileWrap) error {
	content, err := file{Version: 1, Wraps: wraps}.encode()
	if err != nil {
		return err
	}
	return replaceFile(filepath.Join(r.Path, FileName), content)
}

// finish deletes the key files that are no longer referenced. It must run only after the new wraps are on
// disk.
func (r *rotation) finish(before file) (*Rotated, error) {
	out := &Rotated{Opened: r.opened}
	for _, next := range r.swaps {
		out.Replaced = append(out.Replaced, next.path)
	}

	var paths []string
	for _, w := range r.fresh {
		out.Wraps = append(out.Wraps, w.URL)
		paths = append(paths, r.pathOf(w.URL))
	}

	var errs []error
	for _, w := range before.Wraps {
		path := r.pathOf(w.URL)
		if slices.Contains(out.Wraps, w.URL) || slices.Contains(out.Dropped, w.URL) || path != "" &&
			slices.Contains(paths, path) {
			continue
		}

		out.Dropped = append(out.Dropped, w.URL)
		switch {
		case !r.inUse[path]:
		case filepath.Dir(path) != filepath.Clean(r.Path):
			out.Left = append(out.Left, path)
		default:
			if err := os.Remove(path); err != nil {
				errs = append(errs, fault.New(fault.Internal,
					"seal key file: the new seal is in force, but the old key cannot be deleted: %w", err))
				continue
			}
			r.at("removed " + filepath.Base(path))
			out.Removed = append(out.Removed, path)
		}
	}

	if err := atomicfile.SyncDir(r.Path); err != nil {
		errs = append(errs, fault.New(fault.Internal, "seal: %w", err))
	}
	return out, errors.Join(errs...)
}

// at calls the test hook, which may kill the process at the named step.
func (d Directory) at(step string) {
	if d.step != nil {
		d.step(step)
	}
}
