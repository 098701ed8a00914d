package setup

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// file is one to be written.
type file struct {
	path    string
	content []byte
	forNode bool // the node's user may read it; otherwise only this user
	ofNode  bool // it belongs to the node's user, and nobody else may read it
}

// journal lists what install is about to do, so that undo can take it back, also after a crash.
type journal struct {
	Files  []written `json:"files"`
	Sample string    `json:"sample,omitempty"` // node.yaml, if the package's sample must make room
	Aside  string    `json:"aside,omitempty"`  // where the sample goes
}

type written struct {
	Path   string `json:"path"`
	SHA256 string `json:"sha256"`
}

func (p *Plan) journalFile() string { return filepath.Join(p.ConfigDir, ".setup-unfinished") }

// install puts the staged data directory and the files in their places. It returns where the sample went.
func (p *Plan) install(ctx context.Context, files []file, o owner) (string, error) {
	data, err := os.OpenRoot(p.DataDir)
	if err != nil {
		return "", err
	}
	defer data.Close()
	j, steps, err := p.installSteps(data, files, o)
	if err != nil {
		return "", err
	}
	return p.carryOut(ctx, j, steps)
}

// carryOut takes all steps of a journal, or none.
func (p *Plan) carryOut(ctx context.Context, j *journal, steps []func() error) (aside string, err error) {
	if err := j.write(p.journalFile()); err != nil {
		return "", err
	}
	for _, step := range steps {
		if err = ctx.Err(); err == nil {
			err = step()
		}
		if err != nil {
			return "", errors.Join(err, j.remove(), os.Remove(p.journalFile()))
		}
	}
	return j.Aside, os.Remove(p.journalFile())
}

// installSteps changes nothing. No step replaces a file, or follows a link out of the data directory: its
// owner can make one at any time, and would get what it leads to.
func (p *Plan) installSteps(data *os.Root, files []file, o owner) (*journal, []func() error, error) {
	j := &journal{}
	var steps []func() error
	err := fs.WalkDir(data.FS(), stageDir, func(from string, entry fs.DirEntry, err error) error {
		name := filepath.Join(".", strings.TrimPrefix(from, stageDir))
		to := filepath.Join(p.DataDir, name)
		switch {
		case err != nil:
		case entry.IsDir():
			steps = append(steps, func() error {
				return errors.Join(data.MkdirAll(name, 0o700), o.give(data, name),
					atomicfile.SyncDir(filepath.Dir(to)))
			})
		default:
			var sum string
			sum, err = hashFile(filepath.Join(p.DataDir, from))
			j.Files = append(j.Files, written{to, sum})
			steps = append(steps, func() error {
				return errors.Join(o.give(data, from), data.Link(from, name), atomicfile.SyncDir(filepath.Dir(to)))
			})
		}
		return err
	})
	return j, append(steps, p.fileSteps(j, files, o)...), err
}

// fileSteps are those that write files, after the package's sample has made room. It adds them to a journal.
func (p *Plan) fileSteps(j *journal, files []file, o owner) (steps []func() error) {
	if isSample(p.NodeFile()) {
		j.Sample, j.Aside = p.NodeFile(), p.exampleFile()
		steps = append(steps, func() error { return os.Rename(j.Sample, j.Aside) })
	}
	for _, f := range files {
		sum := sha256.Sum256(f.content)
		j.Files = append(j.Files, written{f.path, hex.EncodeToString(sum[:])})
		steps = append(steps, func() error { return f.write(o) })
	}
	return steps
}

func (f file) write(o owner) error {
	if err := os.MkdirAll(filepath.Dir(f.path), 0o700); err != nil {
		return err
	}
	out, err := atomicfile.Create(f.path)
	if err != nil {
		return err
	}
	defer out.Discard()
	switch {
	case o.name == "":
	case f.ofNode:
		err = out.Chown(o.uid, o.gid)
	case f.forNode:
		err = errors.Join(out.Chown(-1, o.gid), out.Chmod(0o640))
	}
	if err == nil {
		_, err = out.Write(f.content)
	}
	if err != nil {
		return err
	}
	return out.Place()
}

func (j *journal) write(path string) error {
	data, err := json.Marshal(j)
	if err != nil {
		return err
	}
	return atomicfile.WriteNew(path, data, 0o600)
}

// undo takes back what a killed install has done. It leaves everything if the install came to its end, or if
// a file has changed since: a node may have run with it.
func undo(journalFile string) error {
	var j journal
	if err := atomicfile.ReadJSON(journalFile, &j); err != nil {
		return fault.New(fault.Invalid, "read %s from an interrupted setup: %w", journalFile, err)
	}
	missing, changed := false, false
	for _, f := range j.Files {
		switch got, err := hashFile(f.Path); {
		case errors.Is(err, fs.ErrNotExist), f.Path == j.Sample && isSample(f.Path):
			missing = true
		case got != f.SHA256:
			changed = true
		}
	}
	if missing && !changed {
		if err := j.remove(); err != nil {
			return fmt.Errorf("remove the files of an interrupted setup: %w", err)
		}
	}
	return os.Remove(journalFile)
}

// remove deletes the files that install has written, and puts the sample back.
func (j *journal) remove() error {
	var errs []error
	for _, f := range j.Files {
		if got, err := hashFile(f.Path); err == nil && got == f.SHA256 {
			errs = append(errs, os.Remove(f.Path))
		}
	}
	if _, err := os.Lstat(j.Sample); j.Sample != "" && errors.Is(err, fs.ErrNotExist) && isSample(j.Aside) {
		errs = append(errs, os.Rename(j.Aside, j.Sample))
	}
	return errors.Join(errs...)
}

func hashFile(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	h := sha256.New()
	_, err = io.Copy(h, f)
	return hex.EncodeToString(h.Sum(nil)), err
}
