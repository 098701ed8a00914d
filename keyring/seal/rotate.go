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

// Wrap is one wrap of a directory's data key.
type Wrap struct {
	URL string // without any key
	Err error  // why it does not open now; nil: it opens
}

// Wraps tries every wrap of the directory. NotFound: it is not sealed.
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

// Rotated is what a rotation did.
type Rotated struct {
	Opened   string   `json:"opened_by"`                    // the key provider that opened the data key
	Wraps    []string `json:"wraps"`                        // the key providers that wrap it now
	Dropped  []string `json:"dropped,omitempty"`            // those that do so no longer
	Replaced []string `json:"replaced_key_files,omitempty"` // key files that hold a new key now
	Removed  []string `json:"removed_key_files,omitempty"`  // key files that are gone
	// Key files outside of the directory that no longer open it; others may need them, so they stay.
	Left []string `json:"left_key_files,omitempty"`
}

// Rotate wraps the data key anew, by exactly these key providers; none: those of d.URLs, or else of
// seal.json. A key file that opens the directory until now gets a new key; one that is not there is made; any
// other is used as it is. The data key stays: a node that runs goes on.
//
// It survives being killed anywhere: seal.json first holds the new wraps beside the old ones; only then do
// new key files take the place of old ones, each by one rename; only then are the old wraps dropped, and
// after them the key files that nobody names any more. Whichever key files are there, one wrap opens. An
// error leaves the wraps of before in place. Conflict: another rotation runs. Unavailable: a key provider
// does not answer now.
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
	r := &rotation{Directory: d, ours: map[string]bool{}}
	if err := r.open(ctx, f); err != nil {
		return nil, err
	}
	if r.to, err = d.targets(to, f); err != nil {
		return nil, err
	}
	if err := r.sweep(); err != nil {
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

// rotation is one under way.
type rotation struct {
	Directory
	key    []byte
	opened string
	kept   []fileWrap      // the old wraps, without those that certainly open nothing
	ours   map[string]bool // paths of key files that opened the directory until now
	to     []string
	fresh  []fileWrap
	swaps  []keySwap
	made   []string // key files that were not there
}

// keySwap is a key file and its next content.
type keySwap struct {
	path string
	key  []byte
}

// lock keeps rotations apart. It is the directory's own, so it leaves no file, and ends with the process.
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
	return func() { _ = release() }, nil // it was only read
}

// open finds the data key, and what each wrap is worth.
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
				r.ours[path] = true
			}
		case path != "" && fault.Is(err, fault.Invalid) && errors.Is(err, errWrongKey):
			continue // a rotation that ended early left it: that key file has another key
		default:
			problems = append(problems, err)
		}
		r.kept = append(r.kept, w)
	}
	if r.key == nil {
		return r.closed(append(problems, errWrongKey))
	}
	return nil
}

// targets are the key providers to wrap by.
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
			return nil, fault.New(fault.Invalid, "seal: duplicate URL %s", shown(raw))
		}
	}
	return to, nil
}

// pathOf is the key file of a file:// URL; of any other it is empty.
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

// sweep removes what writers that were killed left behind: nothing but a writer ever reads it.
func (r *rotation) sweep() error {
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

// prepare makes what key files are missing, and the new wraps, and proves that each opens.
func (r *rotation) prepare(ctx context.Context) error {
	for _, raw := range r.to {
		by := raw
		switch path := r.pathOf(raw); {
		case path == "":
		case r.ours[path]:
			next := keySwap{path, make([]byte, keySize)}
			rand.Read(next.key)
			r.swaps = append(r.swaps, next)
			by = localsecrets.Scheme + "://" + base64.URLEncoding.EncodeToString(next.key)
		default:
			made, err := makeKeyFile(path)
			if err != nil {
				return err
			}
			if made {
				r.made = append(r.made, path)
				r.at("made " + filepath.Base(path))
			}
		}
		wrapped, err := r.wrap(ctx, by, r.key)
		if err == nil {
			err = r.verify(ctx, by, wrapped, r.key)
		}
		if err != nil {
			return err
		}
		r.fresh = append(r.fresh, fileWrap{URL: shown(raw), Wrapped: wrapped})
	}
	return nil
}

// undo removes what prepare made: nothing needs it.
func (r *rotation) undo() {
	for _, path := range r.made {
		_ = os.Remove(path)
	}
}

// swap puts new keys into key files, while seal.json holds the wraps by the old and the new ones.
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
		if r.ours[r.pathOf(w.URL)] { // as it lies on the disk now
			if err := r.verify(ctx, w.URL, w.Wrapped, r.key); err != nil {
				return err
			}
		}
	}
	return nil
}

// write replaces seal.json, durably and at once.
func (r *rotation) write(wraps []fileWrap) error {
	content, err := file{Version: 1, Wraps: wraps}.encode()
	if err != nil {
		return err
	}
	return replaceFile(filepath.Join(r.Path, FileName), content)
}

// finish removes key files that no wrap names any more, now that the wraps are on the disk.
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
		case !r.ours[path]:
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

// at is where a test may end the process.
func (d Directory) at(step string) {
	if d.step != nil {
		d.step(step)
	}
}
