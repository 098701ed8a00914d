// Package fileformat distinguishes a file written by a newer iapmesh from a corrupt file. A reader may repair
// or replace a corrupt file, but it must leave a newer file untouched and stop.
//
// A JSON file declares its format in the "version" field. A file without this field has format 1.
package fileformat

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// ErrNewer is wrapped by every error that this package returns.
var ErrNewer = errors.New("written by a newer iapmesh")

// Check returns an error if version is greater than newest, the highest format that the caller can read.
func Check(version, newest uint64) error {
	if version <= newest {
		return nil
	}
	return fault.New(fault.Invalid, "%w (format %d; this program reads up to format %d): upgrade iapmesh",
		ErrNewer, version, newest)
}

// CheckJSON calls [Check] on the "version" field of data. Call it before decoding the other fields, because a
// newer format may change their types. It leaves any other problem in data for the caller's decoder to
// report.
func CheckJSON(data []byte, newest uint64) error {
	var head struct {
		Version uint64 `json:"version"`
	}
	if json.Unmarshal(data, &head) != nil {
		return nil //nolint:nilerr // damaged, not newer
	}
	return Check(head.Version, newest)
}

// maxFile is a read limit, in bytes, that exceeds the size of any of the JSON files.
const maxFile = 4 << 20

// CheckFile calls [CheckJSON] on a file that is about to be used or replaced. It returns nil if the file is
// missing or unreadable.
func CheckFile(path string, newest uint64) error {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return nil //nolint:nilerr // the caller reports it, if it needs the file
	}
	f, err := os.Open(path)
	if err != nil {
		return nil //nolint:nilerr // as above
	}
	defer f.Close()
	data, _ := io.ReadAll(io.LimitReader(f, maxFile)) // truncated JSON is ignored by CheckJSON
	if err := CheckJSON(data, newest); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}
