package cli

import (
	"os"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// NewProfilePath returns the path for a new profile, and fails if the profile exists.
func (c *Context) NewProfilePath(ref string) (string, error) {
	path, err := profile.Path(ref)
	if err != nil {
		return "", err
	}
	if _, err := os.Lstat(path); err == nil {
		return "", Hint(fault.New(fault.Conflict, "profile %s already exists", path),
			"Choose a different --profile-out. The existing profile may be the only one for its mesh.")
	}

	if ref == "-" {
		c.Note("warning: \"-\" is treated as a profile name here, not standard output. The profile will be "+
			"written to %s", path)
	}
	return path, nil
}
