package configcmd

import (
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/node/resource"
)

var (
	yamlName = lazy.MustCompile(`(?i)\.ya?ml$`)
	// configurationName matches files that were probably meant as configuration, such as the mesh.yaml.txt that
	// Notepad creates.
	configurationName = lazy.MustCompile(`(?i)\.ya?ml|\.(json|cedar)$`)
)

// yamlFiles recursively lists the YAML files in a directory, without duplicates. It also returns, and warns
// about, the skipped paths that may have been meant as configuration.
func yamlFiles(c *cli.Context, dir string) (files, skipped []string, err error) {
	skip := func(path, why string) {
		skipped = append(skipped, path)
		c.Note("warning: skipped %s: %s", path, why)
	}

	var hidden []string
	listed := map[string]bool{}
	root := dir + string(filepath.Separator) // the trailing separator makes WalkDir follow a symlink
	err = filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		below, _ := filepath.Rel(dir, path) // cannot fail: the walk started at dir
		switch {
		case below != "." && strings.Contains("/"+filepath.ToSlash(below), "/."):
			if err == nil && d.Type().IsRegular() && yamlName.MatchString(path) {
				hidden = append(hidden, path)
			}
		case err != nil || d.IsDir():
			return err
		case isFolder(path):
			skip(path, "it is a symlink to a directory; to read it, add -f "+path)
		case yamlName.MatchString(path):
			if target := linkTarget(path); !listed[target] {
				files, listed[target] = append(files, path), true
			}
		case configurationName.MatchString(d.Name()):
			skip(path, "its name does not end with .yaml or .yml")
		}
		return nil
	})
	if err != nil {
		return nil, nil, fault.New(fault.Invalid, "read %s: %w", dir, err)
	}

	for _, path := range hidden {
		if !listed[linkTarget(path)] && hasResources(path) {
			skip(path, "it is hidden; to read it, add -f "+path)
		}
	}
	if len(files) == 0 {
		return nil, nil, fault.New(fault.Invalid, "%s: contains no .yaml or .yml files", dir)
	}
	return files, skipped, nil
}

func isFolder(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// linkTarget resolves path, so that all links to one file give the same result. A broken link is returned
// unchanged, and is reported when it is opened.
func linkTarget(path string) string {
	absolute, _ := filepath.Abs(path)
	if target, err := filepath.EvalSymlinks(absolute); err == nil {
		return target
	}
	return path
}

func hasResources(path string) bool {
	data, err := usertext.ReadFile(path)
	if err == nil {
		_, err = resource.Parse(path, data)
	}
	return err == nil
}
