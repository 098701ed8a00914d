package nodetest

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
)

// CopyDisk copies a stopped node's data directory, like a machine snapshot. It returns a function that rolls
// the directory back to that copy.
func (r *Region) CopyDisk() (putBack func()) {
	m := r.mesh
	m.t.Helper()
	saved := r.config.DataDir + ".copy"
	out, err := exec.Command("cp", "-a", r.config.DataDir, saved).CombinedOutput()
	m.must("copy the disk of "+r.Name+": "+string(out), err)
	return func() {
		m.t.Helper()
		m.must("wipe "+r.Name, os.RemoveAll(r.config.DataDir))
		m.must("put back the disk of "+r.Name, os.Rename(saved, r.config.DataDir))
	}
}

// hang simulates a disk on which writes block.
type hang struct {
	dirs     []string
	repaired chan struct{}
}

// HangDisk blocks a running node's writes to the given subdirectories of its data directory, or to all of
// them if none is given. It affects only the writes that the node monitors: its disk probes, the Raft log,
// the copy of the state, and the spool. Call repair or StopWithHangingDisk before the test ends.
func (r *Region) HangDisk(folders ...string) (repair func()) {
	h := &hang{repaired: make(chan struct{})}
	for _, folder := range folders {
		h.dirs = append(h.dirs, filepath.Join(r.config.DataDir, folder))
	}
	r.hang.Store(h)
	return func() { close(h.repaired) }
}

func (r *Region) beforeWrite(dir string) {
	if h := r.hang.Load(); h != nil && (len(h.dirs) == 0 || slices.Contains(h.dirs, dir)) {
		<-h.repaired
	}
}

// StopWithHangingDisk stops the node, unless it has already exited, and returns its error.
func (r *Region) StopWithHangingDisk() error {
	r.mesh.t.Helper()
	return r.TryStop()
}

// ShowDiskAsFilled sets the disk usage that the node measures, in percent. Writes still succeed.
func (r *Region) ShowDiskAsFilled(percent uint64) { r.filled.Store(percent) }

// diskSpace reports a fake disk size, so that the test machine's real disk usage causes no warnings.
func (r *Region) diskSpace(string) (free, total uint64, err error) {
	const onePercent = 100 << 20
	return (100 - r.filled.Load()) * onePercent, 100 * onePercent, nil
}
