package deploy_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestReleaseGrowsAWSControlDisk runs the part of a control node's start script that mounts the disk. It
// does so twice, as a machine and its replacement would, and enlarges the disk in between.
func TestReleaseGrowsAWSControlDisk(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform", "losetup", "resize2fs", "unshare")
	control := applyAWSRegions(t, "..", "", map[string]string{"region": ""})["region"].control
	script := string(must.Get(os.ReadFile(control.file(t, "/usr/local/sbin/iapmesh-start"))))
	_, mounts, _ := strings.Cut(script, "${VOLUME/-/}\n")
	mounts, _, found := strings.Cut(mounts, "\nfi\n")
	if !found {
		t.Fatalf("the start script does not mount a disk:\n%s", script)
	}
	mounts = strings.NewReplacer("/etc/fstab", "fstab", "mount ", "mount --fstab fstab ").Replace(mounts)

	dir := t.TempDir()
	image := filepath.Join(dir, "image")
	boot := func(size, then string) (megabytes int) {
		must.Do(t, harness.Exec("truncate", "--size", size, image))
		attached := must.Get(exec.Command("losetup", "--find", "--show", image).Output())
		device := strings.TrimSpace(string(attached))
		defer func() { must.Do(t, harness.Exec("losetup", "--detach", device)) }()

		// The mount disappears when its mount namespace exits.
		cmd := exec.CommandContext(t.Context(), "unshare", "--mount", "bash", "-euc",
			mounts+"\n"+then+"\ndf -m --output=size data | tail -n 1")
		cmd.Dir, cmd.Env = dir, append(os.Environ(), "disk="+device, "data="+filepath.Join(dir, "data"))
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("mount the disk with the start script: %v: %s", err, out)
		}

		words := strings.Fields(string(out))
		return must.Get(strconv.Atoi(words[len(words)-1]))
	}

	before := boot("1G", "echo state >data/raft")
	if after := boot("4G", "grep -q state data/raft"); after < 3*before {
		t.Errorf("the file system has %d MB on a 1 GB disk and %d MB on a 4 GB disk, want it to grow at least threefold",
			before, after)
	}
}
