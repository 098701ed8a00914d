package hostcmd

import (
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestStartCommandLetsOwnerBindLowPorts(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("setpriv"); err != nil || os.Geteuid() != 0 {
		t.Skip("requires root and setpriv")
	}

	for _, uid := range []int{1, 54321} { // daemon, and a user without an account
		dir := t.TempDir()
		must.Do(t, os.Chown(dir, uid, uid))
		start := startCommand(&setup.Plan{DataDir: dir, ConfigDir: filepath.Join(dir, "my config")}, "owner")

		prefix, run, _ := strings.Cut(start, "iapmesh run ")
		out, err := exec.CommandContext(t.Context(), "sh", "-c", prefix+"cat /proc/self/status").CombinedOutput()
		const onlyBindService = "CapEff:\t0000000000000400"
		if err != nil || !strings.Contains(string(out), "Uid:\t"+strconv.Itoa(uid)+"\t") ||
			!strings.Contains(string(out), onlyBindService) || !strings.HasSuffix(run, "my config/node.yaml'") {
			t.Errorf("%s: error %v, want it to run as user %d with CAP_NET_BIND_SERVICE:\n%s", start, err, uid, out)
		}
	}
}
