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

// file is a file that setup will write.
type file struct {
	path    string
	content []byte
	forNode bool // readable by the node's user, not only by the current user
	ofNode  bool // owned by the node's user, and unreadable by others
}

// journal lists what install is about to do, so that undo can roll it back, even after a crash.
type journal struct {
	Files  []written `json:"files"`
	Sample string    `json:"sample,omitempty"` // node.yaml, if the package's sample must be moved aside
	Aside  string    `json:"aside,omitempty"`  // the sample's new path
}

type written struct {
	Path   string `json:"path"`
	SHA256 string `json:"sha256"`
}

func (p *Plan) journalFile() string { return filepath.Join(p.ConfigDir, ".setup-unfinished") }

// install moves the staged data directory into place and writes the files. It returns the sample's new path,
// if it moved the sample.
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
	return p.runSteps(ctx, j, steps)
}

// runSteps writes the journal and runs the steps. If a step fails, it rolls back all of them.
func (p *Plan) runSteps(ctx context.Context, j *journal, steps []func() error) (backupPath string, err error) {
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

// installSteps returns the journal and the steps of an installation without changing anything. No step
// overwrites a file, or follows a symlink out of the data directory, because the directory's owner could
// create such a link at any time to gain ownership of its target.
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
				return errors.Join(data.MkdirAll(name, 0o700), o.chown(data, name),
					atomicfile.SyncDir(filepath.Dir(to)))
			})
		default:
			var sum string
			sum, err = hashFile(filepath.Join(p.DataDir, from))
			j.Files = append(j.Files, written{to, sum})
			steps = append(steps, func() error {
				return errors.Join(o.chown(data, from), data.Link(from, name), atomicfile.SyncDir(filepath.Dir(to)))
			})
		}
		return err
	})

	return j, append(steps, p.fileSteps(j, files, o)...), err
}

// fileSteps returns the steps that move the package's sample aside and write the files, and records them in
// j.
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

// undo rolls back an install that was killed. It keeps all files if the install had finished, or if a file
// has changed since, because a node may have run with it.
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

// remove deletes the files that install has written, and restores the sample node.yaml.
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
