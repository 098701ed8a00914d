package spool

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
)

type osFile struct{ *os.File }

// Sync flushes the file's data and size. Segments are preallocated, so this does not involve the file
// system's journal.
func (f osFile) Sync() error { return atomicfile.SyncData(f.File) }

func openFile(path string, flag int) (File, error) {
	f, err := os.OpenFile(path, flag, 0o600)
	if err != nil {
		return nil, err
	}
	return osFile{f}, nil
}

// readJSON decodes a JSON file into v. If the file does not exist, v is left unchanged.
func readJSON(path string, v any) error {
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if err := json.Unmarshal(data, v); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}
