package nodetest

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
)

// CopyDisk copies all that a stopped node has on disk, as a snapshot of its machine does, and returns what
// puts it back.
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

// hang is a disk that holds writes.
type hang struct {
	dirs     []string
	repaired chan struct{}
}

// HangDisk holds the writes of a node that runs: in these folders of its data directory or, without any, in
// all. It holds those that the node watches: its probes, the Raft log, the copy of the state, and the spool.
// Call repair or StopWithHangingDisk before the test ends.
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

// StopWithHangingDisk stops the node, unless it has ended by itself, and returns its error.
func (r *Region) StopWithHangingDisk() error {
	r.mesh.t.Helper()
	return r.TryStop()
}

// ShowDiskAsFilled sets how full the node finds its disk, in percent. It can write to it all the same.
func (r *Region) ShowDiskAsFilled(percent uint64) { r.filled.Store(percent) }

// diskSpace keeps the disk of the machine that runs the test out of the warnings.
func (r *Region) diskSpace(string) (free, total uint64, err error) {
	const onePercent = 100 << 20
	return (100 - r.filled.Load()) * onePercent, 100 * onePercent, nil
}
