package hostcmd

import (
	"errors"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
)

// missingKeyFiles returns the key files that saving a snapshot in dir would create.
func missingKeyFiles(dir string, providers []string) (paths []string) {
	for _, provider := range providers {
		u, err := url.Parse(provider)
		if err != nil || u.Scheme != "file" {
			continue
		}

		path := filepath.FromSlash(u.Host + u.Path)
		if !filepath.IsAbs(path) {
			path = filepath.Join(dir, path)
		}
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			paths = append(paths, path)
		}
	}
	return paths
}
