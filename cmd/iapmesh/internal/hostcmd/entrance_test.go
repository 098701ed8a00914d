package hostcmd

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestLeaveReadsTunnelEndpointOnlyFromMatchingNodeConfig(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "node.yaml")
	yaml := "name: plant-1\nregion: plant\ndata_dir: /srv/plant\ndial_out: true\nentrance: sites.example.com\n"
	if err := os.WriteFile(file, []byte(yaml), 0o600); err != nil {
		t.Fatal(err)
	}

	c := cli.New(nil, nil, io.Discard)
	for _, row := range []struct{ dataDir, file, want string }{
		{"/srv/plant/", file, "sites.example.com"}, {"/srv/other", file, ""}, {"/srv/plant", file + ".none", ""},
	} {
		if got := entranceOf(c, row.dataDir, row.file); got != row.want {
			t.Errorf("entranceOf(%+v) = %q, want %q", row, got, row.want)
		}
	}
}

func TestFailedJoinDryRunHintDependsOnTunnelEndpointAndCause(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ entrance, cause, want string }{
		{"", "connection refused", "setup --open HOST"},
		{"", "remote error: tls: no application protocol", "add --entrance"},
		{"sites.example.com", "connection refused", "HTTPS_PROXY"},
	} {
		err := explainDryRun(diag.InField("join", fault.New(fault.Unavailable, "%s", c.cause)), c.entrance)
		if got := cli.HintOf(err); !strings.Contains(got, c.want) {
			t.Errorf("hint for %+v = %q, want it to contain %q", c, got, c.want)
		}
	}
}
