package nodetest

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"strings"
)

// Copy simulates cloning this node's machine. It copies the data directory of this node, which must be
// stopped, and returns the clone as a region with the given name. Call Start to run the clone.
func (r *Region) Copy(name string) *Region {
	m := r.mesh
	m.t.Helper()
	c := &Region{mesh: m, Name: name, config: m.config(name, len(m.order))}
	c.config.Name, c.config.Region, c.config.Roles, c.config.Join = r.config.Name, r.config.Region,
		r.config.Roles, r.config.Join

	m.must("copy "+r.Name, os.CopyFS(c.config.DataDir, os.DirFS(r.config.DataDir)))
	m.must("keep the modes of "+r.Name, filepath.WalkDir(c.config.DataDir,
		func(path string, d os.DirEntry, err error) error {
			switch {
			case err != nil:
				return err
			case d.IsDir():
				return os.Chmod(path, 0o700)
			}
			return os.Chmod(path, 0o600)
		}))

	m.regions[name] = c
	m.order = append(m.order, name)
	m.services.addRegion(c)
	return c
}

// Unready returns the reasons why the node is not ready for traffic, or "" if it is ready or does not
// respond.
func (r *Region) Unready() string {
	resp, err := http.Get("http://" + r.config.Listen.Ops + "/readyz")
	if err != nil {
		return ""
	}
	defer resp.Body.Close()
	var readiness struct{ Reasons []string }
	if err := json.NewDecoder(resp.Body).Decode(&readiness); err != nil {
		return ""
	}
	return strings.Join(readiness.Reasons, "; ")
}
