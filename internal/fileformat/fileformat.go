// Package fileformat tells a file that a newer iapmesh wrote from one that is damaged. A reader may repair
// or replace a damaged file. It must leave a newer one as it is, and stop.
//
// A JSON file tells its format in the field "version". A file without this field has format 1.
package fileformat

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// ErrNewer is in every error of this package.
var ErrNewer = errors.New("written by a newer iapmesh")

// Check fails if version is above newest, the highest format that the caller reads.
func Check(version, newest uint64) error {
	if version <= newest {
		return nil
	}
	return fault.New(fault.Invalid, "%w (format %d; this program reads up to format %d): upgrade iapmesh",
		ErrNewer, version, newest)
}

// CheckJSON is Check for the field "version". Call it before you decode the other fields: a newer format may
// give them other types. It leaves other problems of the data to the caller's decoder.
func CheckJSON(data []byte, newest uint64) error {
	var head struct {
		Version uint64 `json:"version"`
	}
	if json.Unmarshal(data, &head) != nil {
		return nil //nolint:nilerr // damaged, not newer
	}
	return Check(head.Version, newest)
}

// maxFile is more than any of the JSON files has.
const maxFile = 4 << 20

// CheckFile is CheckJSON for a file that is about to be used or replaced. A file that is missing or cannot be
// read passes.
func CheckFile(path string, newest uint64) error {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return nil //nolint:nilerr // the caller reports it, if it needs the file
	}
	f, err := os.Open(path)
	if err != nil {
		return nil //nolint:nilerr // as above
	}
	defer f.Close()
	data, _ := io.ReadAll(io.LimitReader(f, maxFile)) // a part of a file is no JSON
	if err := CheckJSON(data, newest); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}
